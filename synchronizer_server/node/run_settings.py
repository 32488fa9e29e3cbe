"""Chooses the value of each run setting that a synchronizer's operator leaves out.

It is the leader's for a standby, or else the one in the store, or else the default.
"""

from __future__ import annotations

import logging
import re
from collections.abc import Callable, Iterator, Mapping
from dataclasses import asdict, dataclass, replace
from pathlib import Path
from typing import Any, Final

from decoupled_diloco.config.fields import FIRST_RELEASE, settings_of, toml_value
from decoupled_diloco.config.loading import Loaded
from decoupled_diloco.errors import DilocoError, UsageError
from decoupled_diloco.settings import RunSettings
from synchronizer_server.store.stored_settings import (
    ALWAYS_KEPT,
    check_settings,
    reached_lengths,
    stored_settings,
)

logger = logging.getLogger(__name__)

_DEFAULTS: Final = {x.name: x.default for x in settings_of(RunSettings)}
_IN_EVERY_LISTING: Final = frozenset(
    x.name for x in settings_of(RunSettings) if x.since == FIRST_RELEASE
) - {"strategy", "trainer_json"}
"""`diloco prepare` of every release writes these, and omits the others at their defaults."""

Load = Callable[[Mapping[str, Any]], Loaded[RunSettings]]
"""Reads the flags, the variables and the file, with other defaults by name."""


class SettingsAdopted(Exception):  # noqa: N818 - it is no error
    """Ends a standby's server, so that the process starts it again with its leader's settings."""

    def __init__(self, run: RunSettings) -> None:
        super().__init__("the standby takes its leader's settings")
        self.run = run


@dataclass(frozen=True, slots=True, kw_only=True)
class SettingsChoice:
    """The run settings with which a synchronizer starts.

    Attributes:
        run: their values.
        given: the names of those that the operator has decided.
        store: directory of the store.
        tape_dir: directory of the tape, where that is not within the store.
        notes: log lines with their levels, on the settings that are kept and on every change.
    """

    run: RunSettings
    given: frozenset[str]
    store: Path
    tape_dir: Path | None
    notes: tuple[tuple[int, str], ...]

    def log(self) -> None:
        """Logs the notes. Call it once the store has accepted the settings."""
        for level, text in self.notes:
            logger.log(level, "%s", text)

    def adopt(self, leader: RunSettings) -> None:
        """Takes a leader's values if they differ only in settings that were left out.

        Stores disagree if one is new, or if it missed a change of the settings or the run's end.
        Nothing happens if the leader's values would not be accepted at a start.

        Raises:
            SettingsAdopted: with the new settings.
        """
        if leader.unknown:
            return
        # Synchronizers agree on the strategy through the layout.
        theirs = asdict(leader) | {"strategy": self.run.strategy}
        changes = {name: x for name, x in theirs.items() if x != getattr(self.run, name)}
        if not changes or changes.keys() & self.given:
            return
        try:
            run = replace(self.run, **changes)
            check_settings(self.store, run, self.tape_dir)
        except DilocoError:
            return  # The standby goes on logging the difference.
        for name, value in changes.items():
            logger.info("%s, as at the leader", _change(name, getattr(self.run, name), value))
        raise SettingsAdopted(run)


def choose_settings(load: Load, store: Path, tape_dir: Path | None = None) -> SettingsChoice:
    """Returns the settings for a start.

    Raises:
        DilocoError: as ``load`` and `stored_settings`.
    """
    stored = stored_settings(store, tape_dir)
    dropped = dict.fromkeys(reached_lengths(store, stored), "the run has reached that length")
    while True:
        try:
            loaded = load({name: x for name, x in stored.items() if name not in dropped})
            break
        except UsageError as error:
            # A length in tokens replaces a stored one in steps, for example.
            named = set(re.findall(r"\w+", error.message)) & stored.keys()
            if not (yielding := named - {*ALWAYS_KEPT, *dropped}):
                raise
            dropped |= dict.fromkeys(yielding, "it conflicts with a given setting")
    given = frozenset(name for name, origin in loaded.origins.items() if origin != "default")
    if given >= _IN_EVERY_LISTING:
        # The chart and Compose list all settings, so a missing one was removed there.
        loaded = load({name: x for name, x in stored.items() if name in ALWAYS_KEPT})
        given = frozenset(_DEFAULTS)
    notes = tuple(_notes(stored, loaded.value, given, dropped))
    return SettingsChoice(
        run=loaded.value, given=given, store=store, tape_dir=tape_dir, notes=notes
    )


def _notes(
    stored: Mapping[str, Any], run: RunSettings, given: frozenset[str], dropped: Mapping[str, str]
) -> Iterator[tuple[int, str]]:
    kept = []
    for name, before in stored.items():
        now = getattr(run, name)
        if now != before and name in dropped and name not in given:
            why = f"it is left out, and {dropped[name]}"
            yield logging.WARNING, f"{_change(name, before, now)}: {why}"
        elif now != before:
            yield logging.INFO, _change(name, before, now)
        elif name not in given and now != _DEFAULTS[name]:
            default = _shown(name, _DEFAULTS[name])
            kept.append(f"{name} = {_shown(name, now)} (default {default})")
    if kept:
        yield logging.INFO, f"kept from the store: {', '.join(kept)}. Give a default to unset it"


def _change(name: str, before: object, now: object) -> str:
    if name == "trainer_json":
        return "the trainer's settings change"
    return f"{name} changes from {toml_value(before)} to {toml_value(now)}"


def _shown(name: str, value: object) -> str:
    return "{...}" if name == "trainer_json" and value else toml_value(value)
