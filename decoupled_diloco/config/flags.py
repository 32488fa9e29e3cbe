"""Lets click read flags as variables and files are read, and show them in named groups."""

from collections.abc import Callable, Sequence
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Any, Final

import click

from decoupled_diloco.config import spellings
from decoupled_diloco.config.fields import Group

CONTEXT_SETTINGS: Final[dict[str, Any]] = {
    "help_option_names": ["-h", "--help"],
    "show_default": True,
}
"""For the group of every program."""

config_option: Final = click.option(
    "--config", "config_file", type=click.Path(path_type=Path), help="TOML file with settings."
)

_MAIN: Final = "Main options"
_SHOWS_ALL: Final = "diloco.help_all"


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


class GroupedOption(click.Option):
    """An option that knows its section of ``--help``."""

    def __init__(self, *args: Any, group: Group | None = None, **options: Any) -> None:  # noqa: ANN401 - the arguments of click.Option
        super().__init__(*args, **options)
        self.group = group


class GroupedCommand(click.Command):
    """A command whose ``--help`` has one section per `Group` of options.

    Args:
        main_options: names of the parameters that most users need, which come first.
        is_brief: whether ``--help`` shows only those, and ``--help-all`` the rest.
    """

    def __init__(
        self,
        *args: Any,  # noqa: ANN401 - the arguments of click.Command
        main_options: Sequence[str],
        is_brief: bool = False,
        **options: Any,  # noqa: ANN401
    ) -> None:
        super().__init__(*args, **options)
        self._main_options = main_options
        self._is_brief = is_brief
        if is_brief:
            # In click 8.1, help_option would replace the callback.
            click.option(
                "--help-all",
                is_flag=True,
                is_eager=True,
                expose_value=False,
                callback=_show_all,
                help="Show all options and exit.",
            )(self)

    def format_options(self, ctx: click.Context, formatter: click.HelpFormatter) -> None:
        """Writes the sections; raises ``KeyError`` if a main option is unknown."""
        options = {x.name: x for x in self.get_params(ctx)}
        sections = {_MAIN: [options.pop(name) for name in self._main_options]}
        shows_all = not self._is_brief or ctx.meta.get(_SHOWS_ALL)
        for group in Group if shows_all else ():
            sections[group] = [
                x for x in options.values() if (getattr(x, "group", None) or Group.OTHER) is group
            ]
        for title, section in sections.items():
            if rows := [row for x in section if (row := x.get_help_record(ctx))]:
                with formatter.section(title):
                    formatter.write_dl(rows)
        if not shows_all:
            formatter.write_paragraph()
            formatter.write_text(f"To list all options, run: {ctx.command_path} --help-all")


def _show_all(ctx: click.Context, _option: click.Parameter, is_given: bool) -> None:
    if is_given and not ctx.resilient_parsing:
        ctx.meta[_SHOWS_ALL] = True
        click.echo(ctx.get_help())
        ctx.exit()


text_option: Final = partial(click.option, default="", show_default=False)
"""Like ``click.option``, for a text that is empty unless it is given."""
