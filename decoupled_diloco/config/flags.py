"""Types that let click read flags as variables and files are read."""

from collections.abc import Callable
from contextlib import suppress
from typing import Any, Final

import click

from decoupled_diloco.config import spellings

CONTEXT_SETTINGS: Final[dict[str, Any]] = {
    "help_option_names": ["-h", "--help"],
    "show_default": True,
}
"""For the group of every program."""


class _Spelled(click.ParamType):  # type: ignore[type-arg]  # not generic in click 8.2
    """Reads our spellings first, and leaves ranges and error messages to click's type."""

    read: Callable[[Any], object]

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> Any:  # noqa: ANN401 - click's signature
        with suppress(ValueError):
            value = self.read(value)
        return super().convert(value, param, ctx)


class _Integer(_Spelled, click.types.IntParamType):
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


INTEGER: Final = _Integer()
SECONDS: Final = _Seconds()
ADDRESSES: Final = _Addresses()
