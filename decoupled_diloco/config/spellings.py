"""Reads numbers with units, such as ``20B`` or ``30s``, keywords and lists of addresses.

Flags, variables, configuration files and scenarios all go through these functions.
"""

import re
from collections.abc import Mapping
from decimal import Decimal
from typing import Final

DAY_S: Final = 86400.0
TIME: Final = {
    "ms": 1e-3,
    "s": 1.0,
    "min": 60.0,
    "m": 60.0,
    "h": 3600.0,
    "d": DAY_S,
    "y": 365 * DAY_S,
}
TOKENS: Final = {"k": 1e3, "M": 1e6, "B": 1e9, "T": 1e12}

_LARGEST_EXPONENT: Final = 18


def whole_number(value: object, units: Mapping[str, float] | None = None) -> int:
    """Reads ``10000``, ``10k``, or ``1e+04`` as Helm writes large numbers. Raises ValueError."""
    exact = _exact(value, units or {})
    # The integer of 1e999999999 would fill the memory.
    if not exact.is_finite() or exact.adjusted() > _LARGEST_EXPONENT or exact != int(exact):
        raise ValueError(f"{value!r} is not a whole number")
    return int(exact)


def number(value: object, units: Mapping[str, float] | None = None) -> float:
    """Reads a number, which may end in a unit. Raises ValueError."""
    return float(_exact(value, units or {}))


def _exact(value: object, units: Mapping[str, float]) -> Decimal:
    """A float would round a seed, and make ``700ms`` differ from ``0.7``."""
    with_unit = re.fullmatch(r"(.*[\d.]) *([A-Za-z]+) *", str(value))
    try:
        if with_unit:
            return Decimal(with_unit[1]) * Decimal(repr(units[with_unit[2]]))
        return Decimal(str(value))
    except (ArithmeticError, KeyError) as error:
        raise ValueError(f"{value!r} is not a number") from error


def keyword(text: str) -> str:
    """Returns a choice as the chart compares it: ``On_Failure`` gives ``on-failure``."""
    return text.strip().lower().replace("_", "-")


def addresses(text: str) -> str:
    """Removes spaces and empty entries from comma-separated addresses."""
    return ",".join(filter(None, map(str.strip, text.split(","))))
