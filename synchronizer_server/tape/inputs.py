"""Events and effects of the core as JSON, for tapes of level ``full``.

Each is an object whose only key is the name of its class. Names, fields and decisions may change
with any release, so a term's first input names the release that wrote it, and only that release
reads the others.
"""

import json
from collections.abc import Iterable
from dataclasses import dataclass
from typing import Final

import msgspec

from synchronizer_server.core import events
from synchronizer_server.core.effects import Effect
from synchronizer_server.core.state import Restored

_LAST_UNNAMED_RELEASE: Final = "0.8.0"
"""The last release whose tapes do not name it. It also reads the inputs of all earlier ones."""


@dataclass(frozen=True, slots=True)
class Start:
    """The first input of a term. Every later release must find ``release`` in its JSON."""

    release: str
    restored: Restored | None


_INPUTS: Final[dict[str, type[events.Event | Start]]] = {
    name: kind
    for name, kind in vars(events).items()
    if isinstance(kind, type) and issubclass(kind, events.Event)
} | {"Start": Start}


def input_to_json(given: events.Event | Start) -> str:
    """Returns an input as JSON. Floats keep every bit."""
    return _to_json(_named(given))


def effects_to_json(effects: Iterable[Effect]) -> str:
    """Returns effects as a JSON list."""
    return _to_json([_named(effect) for effect in effects])


def input_from_json(text: str) -> events.Event | Start:
    """Reads what `input_to_json` wrote.

    Raises:
        ValueError, KeyError, TypeError: the text is no input of this release.
    """
    [(name, fields)] = dict(json.loads(text)).items()
    return msgspec.convert(fields, _INPUTS[name])


def release_that_reads(first_input: str) -> str:
    """Returns the release that reads a term's inputs. Raises ``ValueError`` if it is no JSON."""
    match json.loads(first_input):
        case {"Start": {"release": str(release)}}:
            return release
    return _LAST_UNNAMED_RELEASE


def _named(value: object) -> dict[str, object]:
    return {type(value).__name__: msgspec.to_builtins(value)}


def _to_json(values: object) -> str:
    # msgspec would write null for a NaN, which a learner may report as its loss.
    return json.dumps(values, separators=(",", ":"))
