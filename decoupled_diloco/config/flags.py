"""Types and context settings that make click accept the usual spellings of flags and values."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress
from typing import Any, Final

import click

from decoupled_diloco.config import spellings


def _normalized(name: str) -> str:
    # Single letters keep their case: -H and -h are different flags.
    return name.lower().replace("_", "-") if len(name) > 1 else name


CONTEXT_SETTINGS: Final[dict[str, Any]] = {
    "help_option_names": ["-h", "--help"],
    "token_normalize_func": _normalized,
}
"""For the group of every program. Commands, flags and choices then ignore case and underscores."""


class _Spelled(click.ParamType):  # type: ignore[type-arg]  # not generic in click 8.2
    """Reads the usual spellings first, and leaves ranges and error messages to click's type."""

    read: Callable[[Any], object]

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> Any:  # noqa: ANN401 - click's signature
        with suppress(ValueError):
            value = self.read(value)
        return super().convert(value, param, ctx)


class _Integer(_Spelled, click.types.IntParamType):
    read = staticmethod(spellings.whole_number)


class IntegerRange(_Spelled, click.IntRange):
    """Like ``click.IntRange``, and accepts ``1e4``."""

    read = staticmethod(spellings.whole_number)


class _Seconds(_Spelled, click.types.FloatParamType):
    name = "duration"
    read = staticmethod(lambda value: spellings.number(value, spellings.TIME))


class SecondsRange(_Spelled, click.FloatRange):
    """Like ``click.FloatRange``, and accepts ``200ms`` or ``5min``."""

    name = "duration"
    read = staticmethod(_Seconds.read)


class _Addresses(_Spelled, click.types.StringParamType):
    read = staticmethod(spellings.addresses)


class _Keyword(_Spelled, click.types.StringParamType):
    read = staticmethod(spellings.keyword)


INTEGER: Final = _Integer()
SECONDS: Final = _Seconds()
ADDRESSES: Final = _Addresses()
KEYWORD: Final = _Keyword()
