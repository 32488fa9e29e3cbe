"""Reads numbers, durations, switches, keywords and addresses as people write them.

Flags, variables, configuration files and scenarios all go through these functions.
"""

from __future__ import annotations

import re
from collections.abc import Mapping
from contextlib import suppress
from decimal import Decimal
from typing import Final

DAY_S: Final = 86400.0
TIME: Final = {"ms": 1e-3, "s": 1.0, "min": 60.0, "h": 3600.0, "d": DAY_S, "y": 365 * DAY_S}
TOKENS: Final = {"k": 1e3, "M": 1e6, "B": 1e9, "T": 1e12}

_LONG_UNITS: Final = {
    **dict.fromkeys(("sec", "secs", "second", "seconds"), "s"),
    **dict.fromkeys(("m", "mins", "minute", "minutes"), "min"),
    **dict.fromkeys(("hr", "hour", "hours"), "h"),
    **dict.fromkeys(("day", "days"), "d"),
}
_SWITCHES: Final = {
    **dict.fromkeys(("1", "true", "yes", "y", "on"), True),
    **dict.fromkeys(("0", "false", "no", "n", "off"), False),
}
_DTYPES: Final = {"bfloat16": "bf16", "float32": "fp32"}
_DURATION_PART: Final = r"[\d.]+ ?(?![eE])[A-Za-z]+ ?"
_WITH_UNIT: Final = r"(.*[\d.])\s*([A-Za-z]+)"
_LARGEST_EXPONENT: Final = 18
_DIGITS: Final = "[0-9][0-9_]*"
_DECIMAL: Final = rf"({_DIGITS}(\.[0-9_]*)?|\.{_DIGITS})"
_EXPONENT: Final = "e[+-]?[0-9]+"


def whole_number(value: object, units: Mapping[str, float] | None = None) -> int:
    """Reads ``10000``, ``10_000``, ``1e4``, ``10000.0`` or ``10k``. Raises ValueError."""
    text = _bare(value)
    with suppress(ValueError):
        return int(text)
    if units and (match := re.fullmatch(_WITH_UNIT, text)):
        with suppress(ArithmeticError):
            text = str(_decimal(match[1]) * Decimal(repr(_factor(match[2], units))))
    number = _decimal(text)
    if not number.is_finite() or number.adjusted() > _LARGEST_EXPONENT or number != int(number):
        raise ValueError(f"{value!r} is not a whole number")
    return int(number)


def number(value: object, units: Mapping[str, float] | None = None) -> float:
    """Reads a number, which may end in a unit, or a sum such as ``1m30s``. Raises ValueError."""
    if isinstance(value, float):
        return value
    text = _bare(value)
    if units is TIME and re.fullmatch(f"(?:{_DURATION_PART}){{2,}}", text):
        return sum(number(part, units) for part in re.findall(_DURATION_PART, text))
    if units and (match := re.fullmatch(_WITH_UNIT, text)):
        factor = _factor(match[2], units)
        with suppress(ArithmeticError):
            return float(_decimal(match[1]) * Decimal(repr(factor)))
    return float(text)


def number_pattern(units: Mapping[str, float] | None = None, *, is_whole: bool = False) -> str:
    """Returns a regular expression for the unsigned texts that `number` or `whole_number` reads.

    It serves checks outside Python, such as the chart's schema. It cannot tell whether a fraction
    with an exponent or a unit, such as ``1.5k``, is whole.
    """
    forms = [rf"{_DIGITS}(\.0*)?|{_DECIMAL}{_EXPONENT}"]
    if not is_whole:
        forms = [f"{_DECIMAL}({_EXPONENT})?"]
    if units:
        names = [*units, *(name for name, unit in _LONG_UNITS.items() if unit in units)]
        with_unit = f"{_DECIMAL}({_EXPONENT})? *({'|'.join(names)})"
        forms.append(f"({with_unit} ?)+" if units is TIME else with_unit)
    return f"(?i)^({'|'.join(forms)}) *$"


def _factor(unit: str, units: Mapping[str, float]) -> float:
    ignoring_case = {name.lower(): factor for name, factor in units.items()}
    factor = units.get(unit) or ignoring_case.get(unit.lower())
    factor = factor or units.get(_LONG_UNITS.get(unit.lower(), ""))
    if factor is None:
        raise ValueError(f"{unit!r} is not one of {', '.join(units)}")
    return factor


def switch(value: object) -> bool:
    """Reads ``true``, ``Yes``, ``on``, ``1`` and their opposites. Raises ValueError."""
    found = _SWITCHES.get(_bare(value).lower())
    if found is None:
        raise ValueError(f"{value!r} is neither true nor false")
    return found


def keyword(value: object) -> str:
    """Returns the usual spelling of a choice: ``On_Failure`` gives ``on-failure``."""
    if isinstance(value, bool):
        return "on" if value else "off"
    text = " ".join(_bare(value).lower().split()).replace("_", "-")
    return "+".join(_DTYPES.get(part.strip(), part.strip()) for part in text.split("+"))


def addresses(text: str) -> str:
    """Removes spaces and URL schemes from comma-separated addresses.

    ``https://`` stays and is refused later, because only certificates turn TLS on.
    """
    parts = (
        re.sub(r"(?i)^(?:grpc|http|tcp)://(.*?)/?$", r"\1", x.strip()) for x in text.split(",")
    )
    return ",".join(part for part in parts if part)


def _bare(value: object) -> str:
    """Removes spaces, and the quotes that ``docker --env-file`` leaves in a value."""
    if not isinstance(value, str | int | float):
        raise ValueError(f"{value!r} is not a single value")  # noqa: TRY004 - bad input, not a bug
    return re.sub(r"""^(["'])(.*)\1$""", r"\2", str(value).strip())


def _decimal(text: str) -> Decimal:
    try:
        return Decimal(text)
    except ArithmeticError as error:
        raise ValueError(f"{text!r} is not a number") from error
