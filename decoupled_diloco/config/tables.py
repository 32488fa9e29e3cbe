"""Combines tables of TOML, YAML or JSON, and builds dataclasses from them."""

import dataclasses
from collections.abc import Mapping
from typing import Any

import msgspec

from decoupled_diloco.config.loading import refuse_unknown
from decoupled_diloco.errors import UsageError, invalid


def from_table[T](cls: type[T], table: Mapping[str, object], where: str) -> T:
    """Returns an instance of ``cls``. Every message begins with ``where``.

    Raises:
        UsageError: CONFIG_UNKNOWN_KEY with the nearest name, CONFIG_INVALID for a missing key or a
            wrong type, or the error that ``cls`` raises.
    """
    # msgspec would pass over the unknown keys of a dataclass.
    refuse_unknown(table, [field.name for field in dataclasses.fields(cls)], where, "key")  # type: ignore[arg-type]
    try:
        return msgspec.convert(table, cls)
    except (msgspec.ValidationError, OverflowError) as error:
        if isinstance(own := error.__cause__, UsageError):
            raise UsageError(own.reason, f"{where}: {own.message}", **own.details) from error
        raise invalid(f"{where}: {error}") from error


def merged(base: Mapping[str, Any], changes: Mapping[str, Any]) -> dict[str, Any]:
    """Returns ``base`` with ``changes`` on top, also within the tables that both have."""
    result = dict(base)
    for key, value in changes.items():
        are_tables = isinstance(value, dict) and isinstance(base.get(key), dict)
        result[key] = merged(base[key], value) if are_tables else value
    return result
