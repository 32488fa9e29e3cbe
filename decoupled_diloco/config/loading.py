"""Settings from four sources with one precedence: flag > environment > TOML file > default.

Settings are frozen dataclasses. A field's type is one of str, int, float, bool, Path,
``tuple[str, ...]`` or one of these ``| None``, and `fields.setting` declares the rest.

One file serves several dataclasses, with one section (table) each. An unknown name is refused with
the closest known name, so a typo is never silently ignored. The sections and variables of our other
programs are passed over, so that one file or one environment can serve a whole fleet.
"""

import difflib
import errno
import functools
import logging
import re
import sys
from collections.abc import Callable, Collection, Iterable, Mapping
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from types import MappingProxyType
from typing import Any, Final, Literal, NoReturn

import click

from decoupled_diloco.config.fields import (
    Setting,
    parse_text,
    parse_value,
    settings_of,
    toml_value,
    with_unit,
)
from decoupled_diloco.config.flags import INTEGER, SECONDS, GroupedOption
from decoupled_diloco.config.names import NAMES
from decoupled_diloco.config.text_files import parse_toml, read_text
from decoupled_diloco.errors import EXIT_USAGE, DilocoError, Reason, UsageError, invalid
from decoupled_diloco.fault_points import VARIABLE as FAULTS

Origin = Literal["flag", "env", "file", "default"]

_SERVICE_LINK: Final = re.compile(r"\w+_(SERVICE_(HOST|PORT)\w*|PORT_\d+_(TCP|UDP|SCTP)\w*)")
_SERVICE_URL: Final = re.compile(r"(tcp|udp|sctp)://.*")
"""Kubernetes sets such variables for every Service, whose name may well begin with ``diloco``."""

ENV_PREFIX: Final = "DILOCO_"
"""Prefix of the environment variables that carry settings: ``DILOCO_QUORUM`` sets ``quorum``."""

EXIT_INTERRUPTED: Final = 130
"""Exit code after Ctrl-C where the command did not drain by itself."""

logger = logging.getLogger(__name__)


@dataclass(frozen=True, slots=True, kw_only=True)
class Loaded[T]:
    """Resolved settings and where each of them came from.

    Attributes:
        value: the settings.
        origins: source of each setting, by name.
        section: section of the file that holds them.
    """

    value: T
    origins: Mapping[str, Origin]
    section: str = ""

    def describe(self) -> list[str]:
        """One line per setting that is not the default: ``section.name = value  (origin)``."""
        lines = []
        for setting in settings_of(type(self.value)):
            origin = self.origins[setting.name]
            if origin != "default":
                value = getattr(self.value, setting.name)
                text = "***" if setting.secret else toml_value(value)
                lines.append(f"{self.section}.{setting.name} = {text}  ({origin})")
        return lines

    def to_toml(self, *, without: Collection[str] = ()) -> str:
        """The resolved settings as a section of a TOML file, from which they load again.

        Secrets, optional settings that are not set, and those in ``without`` are left out.
        """
        lines = [f"[{self.section}]"]
        for setting in settings_of(type(self.value)):
            value = getattr(self.value, setting.name)
            if value is not None and not setting.secret and setting.name not in without:
                lines.append(f"{setting.name} = {toml_value(value)}")
        return "\n".join(lines) + "\n"


def load_settings[T](
    cls: type[T],
    *,
    flags: Mapping[str, object],
    environ: Mapping[str, str],
    file: Path | None = None,
    section: str = "",
    others: Mapping[str, type[Any]] = MappingProxyType({}),
    prefix: str = ENV_PREFIX,
    defaults: Mapping[str, object] = MappingProxyType({}),
) -> Loaded[T]:
    """Resolves the settings of one dataclass.

    Args:
        cls: frozen dataclass to fill; it checks its own values in ``__post_init__``.
        flags: parameters of the command line by name. None and an empty tuple mean "not given";
            names that are no settings of ``cls`` are left to the caller.
        environ: the environment, usually ``os.environ``.
        file: TOML file, or None.
        section: table of the file that holds these settings.
        others: the file's sections with their dataclasses, whose keys are checked too.
        prefix: prefix of the environment variables.
        defaults: values by name that replace the defaults of ``cls``.

    Raises:
        UsageError: CONFIG_UNKNOWN_KEY for an unknown key or variable (with the closest name);
            CONFIG_INVALID for a wrong type or an unreadable file; or any error that ``cls`` raises.
    """
    in_file = read_section(file, section, cls, others) if file is not None else {}
    environ = given_variables(environ, prefix)
    check_environ(environ, [cls, *others.values()], prefix=prefix)
    values: dict[str, object] = {}
    origins: dict[str, Origin] = {}
    for setting in settings_of(cls):
        name = setting.name
        variable = prefix + name.upper()
        if (flag := flags.get(name)) is not None and flag != ():
            origins[name] = "flag"
            values[name] = parse_value(setting, flag, f"flag {setting.flag}")
        elif variable in environ:
            origins[name] = "env"
            values[name] = parse_text(setting, environ[variable], f"variable {variable}")
        elif name in in_file:
            origins[name] = "file"
            values[name] = parse_value(setting, in_file[name], f"{file}, [{section}] {name}")
        else:
            origins[name] = "default"
            values[name] = defaults.get(name, setting.default)
    decided = {k: v for k, v in values.items() if origins[k] != "default" or k in defaults}
    # Some defaults follow from the given settings, if the class has a ``defaults_given``.
    implied: dict[str, object] = getattr(cls, "defaults_given", lambda _: {})(decided)
    value = _construct(cls, values | implied | decided, origins, prefix)
    return Loaded(value=value, origins=MappingProxyType(origins), section=section)


def _construct[T](
    cls: type[T], values: Mapping[str, object], origins: Mapping[str, Origin], prefix: str
) -> T:
    """Builds the dataclass, adding the origin of each setting that an error names."""

    def source(name: str) -> str:
        flag = "--" + name.replace("_", "-")
        return {"flag": flag, "env": prefix + name.upper(), "file": "the file"}[origins[name]]

    try:
        return cls(**values)
    except UsageError as error:
        named = [
            f"{name} from {source(name)}"
            for name, origin in origins.items()
            if origin != "default" and re.search(rf"\b{re.escape(name)}\b", error.message)
        ]
        if not named:
            raise
        raise UsageError(
            error.reason, f"{error.message} ({', '.join(named)})", **error.details
        ) from error


def read_section(
    file: Path,
    section: str,
    cls: type[Any],
    others: Mapping[str, type[Any]] = MappingProxyType({}),
) -> dict[str, object]:
    """Reads one section of a TOML file and refuses unknown names.

    Raises:
        UsageError: CONFIG_INVALID for a file that cannot be read or parsed, CONFIG_UNKNOWN_KEY for
            an unknown section or key.
    """
    try:
        document = parse_toml(read_text(file))
    except ValueError as error:
        raise invalid(f"configuration file {file} cannot be read: {error}", path=file) from error
    classes = {section: cls, **others}
    names = {name: _names_of(x) for name, x in classes.items()}
    names |= {name: keys for name, keys in NAMES.items() if name not in names}
    tables = {key: x for key, x in document.items() if key in names and isinstance(x, dict)}
    top = [key for key in document if key not in tables]
    _refuse_misplaced(top, names, str(file))
    refuse_unknown(top, names, str(file), "section")
    for name in top:
        raise invalid(f"{file}: {name} must be a section: [{name}]")
    for name in (name for name in tables if name in classes):
        where = f"{file}, section [{name}]"
        _refuse_misplaced([key for key in tables[name] if key not in names[name]], names, where)
        refuse_unknown(tables[name], names[name], where, "key")
    values = tables.get(section, {})
    for setting in (x for x in settings_of(cls) if x.name in values):
        # An invalid value is reported only if no flag or variable overrides it.
        with suppress(UsageError):
            values[setting.name] = parse_value(setting, values[setting.name], "")
    return values


def _names_of(cls: type[Any]) -> Collection[str]:
    return [setting.name for setting in settings_of(cls)]


def _refuse_misplaced(
    keys: Iterable[str], names: Mapping[str, Collection[str]], where: str
) -> None:
    """Refuses a key that is a setting of some section, and names that section."""
    for key in keys:
        if sections := [f"[{section}]" for section in names if key in names[section]]:
            raise UsageError(
                Reason.CONFIG_UNKNOWN_KEY,
                f"{where}: {key} belongs under {' or '.join(sections)}",
                key=key,
            )


def given_variables(environ: Mapping[str, str], prefix: str = ENV_PREFIX) -> dict[str, str]:
    """Returns the variables with the prefix, stripped, except empty ones and service links."""
    given = {name: text.strip() for name, text in environ.items() if name.startswith(prefix)}
    return {
        name: text
        for name, text in given.items()
        if text
        and not _SERVICE_LINK.fullmatch(name)
        and not (name.endswith("_PORT") and _SERVICE_URL.fullmatch(text))
    }


def variable_of(name: str) -> str:
    """Returns the variable of a setting, such as ``DILOCO_QUORUM``."""
    return ENV_PREFIX + name.upper()


def variables_for(cls: type[Any], environ: Mapping[str, str]) -> dict[str, str]:
    """Returns only the variables of a class's settings, since a script may define further ones."""
    return {x: environ[x] for x in map(variable_of, _names_of(cls)) if x in environ}


def check_environ(
    environ: Mapping[str, str], classes: Iterable[type[Any]], *, prefix: str = ENV_PREFIX
) -> None:
    """Refuses variables with our prefix that are no setting of the classes or of another program.

    Raises:
        UsageError: CONFIG_UNKNOWN_KEY with the nearest name.
    """
    names = [name for cls in classes for name in _names_of(cls)]
    if prefix == ENV_PREFIX:
        # The simulator's section has a prefix of its own.
        names += [name for section in NAMES.keys() - {"model"} for name in NAMES[section]]
    ours = [name for name in given_variables(environ, prefix) if name != FAULTS]
    refuse_unknown(ours, sorted({prefix + x.upper() for x in names}), "the environment", "variable")


def refuse_unknown(given: Iterable[str], known: Iterable[str], where: str, noun: str) -> None:
    """Refuses a given name that is not known. ``noun`` is its kind, such as "key".

    Raises:
        UsageError: CONFIG_UNKNOWN_KEY with the nearest name.
    """
    names = list(known)
    for name in given:
        if name not in names:
            lowered = {x.lower(): x for x in names}
            near = difflib.get_close_matches(name.lower(), lowered, n=1, cutoff=0.5)
            hint = f"did you mean {lowered[near[0]]}?" if near else f"known: {', '.join(names)}"
            raise UsageError(
                Reason.CONFIG_UNKNOWN_KEY, f"{where}: unknown {noun} {name}; {hint}", key=name
            )


def click_options[CommandT: Callable[..., Any]](
    cls: type[Any],
    *,
    include: Collection[str] | None = None,
    exclude: Collection[str] = (),
    shown_defaults: Mapping[str, str] | None = None,
) -> Callable[[CommandT], CommandT]:
    """Decorates a click command with one option per setting.

    The options default to None so that ``load_settings`` sees which of them were given; the true
    default appears in the help text. A list is given by repeating its option.

    Args:
        cls: the settings dataclass.
        include: names of the settings to offer; all where None.
        exclude: names of the settings to leave out.
        shown_defaults: by name, describes the defaults that the command takes from elsewhere.
    """

    def decorate(command: CommandT) -> CommandT:
        for setting in reversed(settings_of(cls)):
            if setting.name not in exclude and (include is None or setting.name in include):
                command = _option(setting, (shown_defaults or {}).get(setting.name))(command)
        return command

    return decorate


def _option[CommandT: Callable[..., Any]](
    setting: Setting, shown_default: str | None
) -> Callable[[CommandT], CommandT]:
    click_types = {int: INTEGER, float: click.FLOAT, Path: click.Path(path_type=Path)}
    option = functools.partial(click.option, cls=GroupedOption, group=setting.group, default=None)
    help_text = f"{setting.help} [{setting.limits}]" if setting.choices else setting.help
    if setting.units and isinstance(setting.default, int | float):
        help_text += f" [default: {shown_default or with_unit(setting.default, setting.units)}]"
        return option(setting.flag, setting.name, metavar="QUANTITY", help=help_text)
    if setting.default not in (None, "", ()):
        help_text += f" [default: {shown_default or toml_value(setting.default).strip(chr(34))}]"
    negative = setting.flag.replace("--", "--no-", 1)
    if setting.kind is bool:
        return option(f"{setting.flag}/{negative}", setting.name, help=help_text)
    if setting.allows_url:
        return option(setting.flag, setting.name, metavar="PATH|URL", help=help_text)
    return option(
        *filter(None, (setting.flag, setting.alias, setting.name)),
        type=SECONDS if setting.is_duration else click_types.get(setting.kind, click.STRING),
        multiple=setting.kind is tuple,
        help=help_text,
    )


_LEARNER_PACKAGES: Final = ("matplotlib", "torch")
_NO_COMMAND: Final[Any] = getattr(click.exceptions, "NoArgsIsHelpError", ())
"""click 8.1 has no such error, and treats a missing command as ``--help``."""


def cli_errors[**P](main: Callable[P, object]) -> Callable[P, NoReturn]:
    """Decorates the entry point of a CLI: every failure becomes one line and an exit code.

    The entry point calls its click command with ``standalone_mode=False``. An int that it returns
    is the exit code; anything else means 0. A `DilocoError` prints ``error: REASON: message`` on
    stderr and exits with its code. Invalid arguments exit with 64, as does a command that needs
    a missing torch or matplotlib. An unexpected exception is logged with its traceback and exits
    with 70.
    """

    @functools.wraps(main)
    def wrapper(*args: P.args, **kwargs: P.kwargs) -> NoReturn:
        try:
            result = main(*args, **kwargs)
        except DilocoError as error:
            _fail(error.reason, error.message, error.exit_code)
        except click.exceptions.Exit as stop:
            sys.exit(stop.exit_code)
        except _NO_COMMAND as error:
            error.show()
            sys.exit(EXIT_USAGE)
        except click.ClickException as error:
            unknown = isinstance(error, click.NoSuchOption)
            reason = Reason.CONFIG_UNKNOWN_KEY if unknown else Reason.CONFIG_INVALID
            _fail(reason, error.format_message())
        except KeyboardInterrupt, click.Abort:
            sys.exit(EXIT_INTERRUPTED)
        except Exception as error:
            if isinstance(error, OSError) and error.errno in (errno.ENOSPC, errno.EDQUOT):
                _fail(Reason.DISK_FULL, f"{error}; free some space and start again")
            if isinstance(error, ModuleNotFoundError) and error.name in _LEARNER_PACKAGES:
                _fail(
                    Reason.CONFIG_INVALID,
                    f"this command needs the Python package {error.name}, which the synchronizer's "
                    f"image does not have; use the learner's image, or pip install {error.name}",
                )
            logger.exception("unexpected error")
            _fail(Reason.INTERNAL, f"{type(error).__name__}: {error}")
        sys.exit(result if isinstance(result, int) else 0)

    return wrapper


def _fail(reason: Reason, message: str, exit_code: int = 0) -> NoReturn:
    click.echo(f"error: {reason}: {' '.join(message.split())}", err=True)
    sys.exit(exit_code or reason.handling.exit_code)


def as_written(name: str, origin: Origin, section: str) -> str:
    """Returns a setting's name as the user wrote it."""
    spellings = {"flag": "--" + name.replace("_", "-"), "env": variable_of(name)}
    return spellings.get(origin, f"[{section}] {name}")
