"""Events and effects of the core as JSON, for tapes of level ``full``."""

from __future__ import annotations

import dataclasses
import json
from collections.abc import Mapping, Sequence
from typing import Any, Final

from decoupled_diloco.errors import Reason
from decoupled_diloco.values import versions
from synchronizer_server.core import events, records
from synchronizer_server.core.data import records as data_records
from synchronizer_server.core.data import source_record
from synchronizer_server.core.state import Restored

_VALUES: Final[dict[str, type]] = {
    name: value
    for module in (events, records, data_records, source_record, versions)
    for name, value in vars(module).items()
    if isinstance(value, type) and (dataclasses.is_dataclass(value) or issubclass(value, tuple))
} | {"Restored": Restored}
"""The only classes that `from_json` may construct."""

_SCALARS: Final = frozenset({int, float, str, bool, type(None)})


def to_json(value: object) -> str:
    """An event, a list of effects or a `Restored` as JSON; floats keep every bit."""
    return json.dumps(_plain(value), separators=(",", ":"))


def from_json(text: str) -> object:
    """Reads an event or a `Restored`.

    Raises:
        ValueError, KeyError, TypeError: if the text is neither.
    """
    return _value(json.loads(text))


def _plain(value: object) -> object:
    if type(value) in _SCALARS:  # Most values are, and checks against abstract classes are slow.
        return value
    if isinstance(value, Reason):
        return {"Reason": str(value)}
    if isinstance(value, bytes):
        return {"bytes": value.hex()}
    if isinstance(value, Mapping):
        return {"map": [[key, _plain(item)] for key, item in value.items()]}
    if isinstance(value, events.PushKey | versions.Incarnation | records.AccountRecord):
        return {type(value).__name__: {k: _plain(v) for k, v in value._asdict().items()}}
    if isinstance(value, Sequence) and not isinstance(value, str):
        return [_plain(item) for item in value]
    if dataclasses.is_dataclass(value):
        fields = {x.name: _plain(getattr(value, x.name)) for x in dataclasses.fields(value)}
        return {type(value).__name__: fields}
    return value


def _value(plain: Any) -> object:  # noqa: ANN401 - any JSON value
    if isinstance(plain, list):
        return tuple(_value(item) for item in plain)
    if not isinstance(plain, dict):
        return plain
    [(kind, content)] = plain.items()
    if kind == "Reason":
        return Reason(content)
    if kind == "bytes":
        return bytes.fromhex(content)
    fields = {key: _value(item) for key, item in dict(content).items()}
    return fields if kind == "map" else _VALUES[kind](**fields)
