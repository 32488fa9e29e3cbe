"""Declares, parses, validates and formats the fields of a settings dataclass."""

import dataclasses
import functools
import inspect
import json
import math
import re
import types
import typing
from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from enum import StrEnum
from pathlib import Path
from typing import Any, Final, TypedDict, Unpack

import click

from decoupled_diloco.config import spellings
from decoupled_diloco.errors import Reason, UsageError
from decoupled_diloco.values.urls import Url, is_url

_DURATIONS: Final = re.compile(r"\w+_s|pace")
_ADDRESSES: Final = re.compile(r"(\w+_)?address|advertise|peers")
"""Settings are named by these conventions, which decide the spellings that they accept."""


class Group(StrEnum):
    """The sections of ``--help``, in their order."""

    COMMAND = "Your own command"
    TRAINER = "Shipped trainer"
    ROUNDS = "Rounds"
    MERGING = "Merging and outer optimizer"
    BANDWIDTH = "Bandwidth"
    DATA = "Data"
    FAULTS = "Fault tolerance"
    SAVING = "Checkpoints and snapshots"
    STANDBYS = "Standbys and Redis"
    SHARDS = "Large models"
    SECURITY = "Security"
    LIMITS = "Timeouts and limits"
    MONITORING = "Logs and monitoring"
    EXPERIMENTS = "Experiments"
    OTHER = "Other options"


class _Traits(TypedDict, total=False):
    """The optional parts of a declaration. See `Setting`."""

    bounds: tuple[float, float]
    alias: str
    secret: bool


@dataclass(frozen=True, slots=True, kw_only=True)
class Setting:
    """Describes one field of a settings dataclass.

    Attributes:
        name: the field's name, also the key in a file.
        kind: str, int, float, bool, Path or tuple (of strings).
        optional: True where None is allowed.
        default: the default value, ``dataclasses.MISSING`` where the setting is required.
        help: the text for ``--help``.
        group: its section in ``--help``. ``diloco run`` has flags only for settings with one.
        bounds: the lowest and the highest value of a number.
        choices: the values of a keyword besides its default; empty if other code checks them.
        secret: True where the value must not be shown or written.
        units: factor of each unit suffix, for a number that accepts units.
        is_choice: True where the value is a keyword, whose letter case does not matter.
        alias: a second, shorter flag; empty if there is none.
        allows_url: True where a path may also be a `Url` of object storage.
    """

    name: str
    kind: type
    optional: bool
    default: object
    help: str = ""
    group: Group | None = None
    bounds: tuple[float, float] = (-math.inf, math.inf)
    choices: tuple[str, ...] = ()
    secret: bool = False
    units: Mapping[str, float] | None = None
    is_choice: bool = False
    alias: str = ""
    allows_url: bool = False

    @property
    def is_duration(self) -> bool:
        """Whether the value is in seconds, and may be written as ``200ms`` or ``5min``."""
        return self.kind is float and bool(_DURATIONS.fullmatch(self.name))

    @property
    def flag(self) -> str:
        """The command-line option, for example ``--num-learners``."""
        return "--" + self.name.replace("_", "-")

    @property
    def expected(self) -> str:
        """Describes the accepted values, for error messages."""
        if self.units:
            number = "a whole number" if self.kind is int else "a number"
            return f"{number}, alone or with one of {', '.join(self.units)}"
        if self.is_duration:
            return "a number of seconds, or a duration such as 200ms or 5min"
        words = {
            str: "a string",
            int: "a whole number",
            float: "a number",
            bool: "true or false",
            Path: "a path or a URL" if self.allows_url else "a local path",
            tuple: "a list of strings",
        }
        return words[self.kind]

    @property
    def limits(self) -> str:
        """Describes the choices or bounds, as in ``at least 1``; empty if there are none."""
        if self.choices:
            return f"one of {', '.join(self.choices)}"
        least, most = self.bounds
        if most < math.inf:
            return f"between {least} and {most}"
        return f"at least {least}" if least > -math.inf else ""

    def allows(self, value: Any) -> bool:  # noqa: ANN401 - of the field's type
        """Whether a value is within the `limits`. NaN is outside of all bounds."""
        if value == self.default or not self.limits:
            return True
        return value in self.choices if self.choices else self.bounds[0] <= value <= self.bounds[1]


def setting(
    default: object, help_text: str, group: Group | None = None, **traits: Unpack[_Traits]
) -> Any:  # noqa: ANN401 - as dataclasses.field
    """Declares a field of a settings dataclass, whose ``__post_init__`` calls `check_limits`.

    Its flag, variable, key, checks, help, documentation and chart value follow from this.
    """
    return _field(default, help=help_text, group=group, **traits)


def choice(
    default: object,
    help_text: str,
    group: Group | None = None,
    *,
    of: Iterable[str] = (),
    **traits: Unpack[_Traits],
) -> Any:  # noqa: ANN401
    """A `setting` whose values are keywords in lower case, such as ``int8`` or ``on-failure``."""
    choices = tuple(map(str, of))
    return _field(default, help=help_text, group=group, is_choice=True, choices=choices, **traits)


def quantity(
    default: float, units: Mapping[str, float], help_text: str, **traits: Unpack[_Traits]
) -> Any:  # noqa: ANN401
    """A numeric `setting` that may be written with a unit, such as ``1y`` or ``2.4m``."""
    return _field(default, help=help_text, units=units, **traits)


def same_as(cls: type, name: str, *, default: object = dataclasses.MISSING, note: str = "") -> Any:  # noqa: ANN401
    """Repeats a setting of another dataclass, with its own default or a note in its help."""
    [field] = [x for x in dataclasses.fields(cls) if x.name == name]
    metadata = {**field.metadata, "help": "; ".join(filter(None, (field.metadata["help"], note)))}
    return _field(field.default if default is dataclasses.MISSING else default, **metadata)


def _field(default: object, **metadata: object) -> object:
    return dataclasses.field(default=default, metadata=metadata)


def settings_of(cls: type) -> tuple[Setting, ...]:
    """Returns the settings of a dataclass in field order, inherited fields last.

    Args:
        cls: a dataclass whose fields have the types listed under `Setting`.
    """
    return _settings_of(cls)


@functools.cache  # Every instance of a class is checked against them.
def _settings_of(cls: type) -> tuple[Setting, ...]:
    hints = typing.get_type_hints(cls)
    found = []
    own = inspect.get_annotations(cls)
    for field in sorted(dataclasses.fields(cls), key=lambda field: field.name not in own):
        kind, optional = _kind_of(hints[field.name])
        default = field.default
        if field.default_factory is not dataclasses.MISSING:
            default = field.default_factory()
        found.append(
            Setting(
                name=field.name,
                kind=kind,
                optional=optional,
                default=default,
                allows_url=Url in typing.get_args(hints[field.name]),
                **field.metadata,
            )
        )
    return tuple(found)


def check_limits(settings: object) -> None:
    """Raises UsageError (CONFIG_INVALID) for a value outside of its declared choices or bounds."""
    for declared in settings_of(type(settings)):
        value = getattr(settings, name := declared.name)
        try:
            remedy = "" if declared.allows(value) else declared.limits
        except TypeError:
            remedy = f"in Python, give a number that is {declared.limits}"
        if remedy:
            raise UsageError(Reason.CONFIG_INVALID, f"{name} is {value!r}; {remedy}", setting=name)


def _kind_of(hint: object) -> tuple[type, bool]:
    """Splits a type hint into its plain kind and whether None is allowed."""
    optional = False
    if isinstance(hint, types.UnionType):
        inner = [arg for arg in typing.get_args(hint) if arg not in (type(None), Url)]
        optional = type(None) in typing.get_args(hint)
        assert len(inner) == 1, f"a setting has one type, not {hint}"
        hint = inner[0]
    if typing.get_origin(hint) is tuple:
        assert typing.get_args(hint) == (str, ...), (
            f"only tuples of strings are settings, not {hint}"
        )
        return tuple, optional
    assert hint in (str, int, float, bool, Path), f"no setting can have the type {hint}"
    return typing.cast("type", hint), optional


def _wrong(setting: Setting, value: object, where: str) -> UsageError:
    shown = "***" if setting.secret else repr(value)
    return UsageError(
        Reason.CONFIG_INVALID,
        f"{where}: {setting.name} is {shown}; expected {setting.expected}",
        key=setting.name,
    )


def check_native(setting: Setting, value: object, where: str) -> object:
    """Checks a value that a program wrote, and brings it to the field's type."""
    kind = setting.kind
    if kind is float and isinstance(value, int) and not isinstance(value, bool):
        return float(value)
    if kind is Path and setting.allows_url and is_url(value):
        return Url(str(value))
    if kind is Path and is_url(value):
        raise _wrong(setting, value, where)
    if kind is Path and isinstance(value, str | Path) and str(value):
        return Path(value)
    if kind is tuple and isinstance(value, list | tuple):
        if all(isinstance(item, str) for item in value):
            return tuple(value)
    elif isinstance(value, kind) and isinstance(value, bool) == (kind is bool):
        return value
    raise _wrong(setting, value, where)


def parse_value(setting: Setting, value: object, where: str) -> object:
    """Reads the value of a flag or a file, which may be text with a unit, as the field's type."""
    if setting.allows_url and is_url(value):
        return Url(str(value))  # Its own error says more, and does not repeat a password.
    try:
        return check_native(setting, _respelled(setting, value), where)
    except (ValueError, UsageError, click.BadParameter) as error:
        raise _wrong(setting, value, where) from error


def _respelled(setting: Setting, value: Any) -> object:  # noqa: ANN401 - any TOML value
    if setting.kind is bool:
        return click.BOOL(str(value))
    if setting.kind is int:
        return spellings.whole_number(value, setting.units)
    if setting.kind is float:
        return spellings.number(value, spellings.TIME if setting.is_duration else setting.units)
    items = value if isinstance(value, list | tuple) else [value]
    if setting.kind is tuple and setting.is_choice:
        return [spellings.keyword(part) for item in items for part in str(item).split(",")]
    if setting.kind is tuple and setting.name.endswith("_weights"):
        return [str(x) if type(x) in (int, float) else x for x in items]
    if setting.kind is tuple:
        return items
    if setting.is_choice and isinstance(value, str):
        return spellings.keyword(value)
    if _ADDRESSES.fullmatch(setting.name) and all(isinstance(item, str) for item in items):
        return spellings.addresses(",".join(items))
    if setting.kind is Path and isinstance(value, str | Path) and str(value).startswith("~/"):
        return Path(value).expanduser()
    return value


def parse_text(setting: Setting, text: str, where: str) -> object:
    """Reads the text of an environment variable as the field's type."""
    if setting.optional and text.lower() in {"", "none"}:
        return None
    if setting.kind is tuple:
        return parse_value(setting, [x.strip() for x in text.split(",") if x.strip()], where)
    return parse_value(setting, text, where)


def with_unit(value: float, units: Mapping[str, float]) -> str:
    """Formats a number to three digits in the largest unit that does not exceed it."""
    fitting = [x for x in units if units[x] <= value < math.inf]
    unit = max(fitting, key=units.__getitem__, default="")
    return f"{float(f'{value / units.get(unit, 1):.3g}'):g}{unit}"


def toml_value(value: object) -> str:
    """Formats a number, string, boolean or tuple of strings as TOML."""
    if value is None:
        return '"none"'
    if isinstance(value, bool):
        return "true" if value else "false"
    if isinstance(value, float):
        return repr(value) if math.isfinite(value) else str(value)
    if isinstance(value, int):
        return str(value)
    if isinstance(value, tuple):
        return f"[{', '.join(toml_value(item) for item in value)}]"
    return json.dumps(str(value), ensure_ascii=False).replace("\x7f", "\\u007f")
