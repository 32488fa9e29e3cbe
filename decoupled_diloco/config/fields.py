"""Declares, parses, validates and formats the fields of a settings dataclass."""

import dataclasses
import functools
import inspect
import json
import math
import re
import types
import typing
from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass
from enum import StrEnum
from pathlib import Path
from typing import Any, Final, TypedDict, Unpack

import click

from decoupled_diloco.config import spellings
from decoupled_diloco.errors import invalid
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
    is_choice: bool
    choices: tuple[str, ...]


@dataclass(frozen=True, slots=True, kw_only=True)
class Setting:
    """Describes one field of a settings dataclass.

    Attributes:
        name: the field's name, also the key in a file.
        kind: str, int, float, bool, Path or tuple (of strings).
        optional: True where None is allowed.
        default: the value unless one is given. Every setting has one.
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
    return dataclasses.field(
        default=default, metadata={"help": help_text, "group": group, **traits}
    )


def choice(
    default: object,
    help_text: str,
    group: Group | None = None,
    *,
    of: Iterable[str] = (),
    **traits: Unpack[_Traits],
) -> Any:  # noqa: ANN401
    """A `setting` whose values are keywords in lower case, such as ``int8`` or ``on-failure``."""
    traits |= {"is_choice": True, "choices": tuple(map(str, of))}
    return setting(default, help_text, group, **traits)


def quantity(
    default: float, units: Mapping[str, float], help_text: str, **traits: Unpack[_Traits]
) -> Any:  # noqa: ANN401
    """A numeric `setting` that may be written with a unit, such as ``1y`` or ``2.4m``."""
    return dataclasses.field(
        default=default, metadata={"help": help_text, "units": units, **traits}
    )


def same_as(cls: type, name: str, *, default: object = dataclasses.MISSING, note: str = "") -> Any:  # noqa: ANN401
    """Repeats a setting of another dataclass, with its own default or a note in its help."""
    [field] = [x for x in dataclasses.fields(cls) if x.name == name]
    metadata = {**field.metadata, "help": "; ".join(filter(None, (field.metadata["help"], note)))}
    default = field.default if default is dataclasses.MISSING else default
    return dataclasses.field(default=default, metadata=metadata)


@functools.cache  # Every instance of a class is checked against them.
def _settings_of(cls: type) -> tuple[Setting, ...]:
    hints = typing.get_type_hints(cls)
    own = inspect.get_annotations(cls)
    fields = sorted(dataclasses.fields(cls), key=lambda field: field.name not in own)
    return tuple(_describe(field, hints[field.name]) for field in fields)


settings_of: Final[Callable[[type], tuple[Setting, ...]]] = _settings_of
"""Returns the settings of a dataclass in field order, inherited fields last."""


def _describe(field: dataclasses.Field[object], hint: Any) -> Setting:  # noqa: ANN401 - a type
    members = set(typing.get_args(hint)) if isinstance(hint, types.UnionType) else {hint}
    [kind] = members - {types.NoneType, Url}
    assert kind in (str, int, float, bool, Path, tuple[str, ...]), f"{hint} suits no setting"
    assert field.default is not dataclasses.MISSING, f"{field.name} needs a default"
    return Setting(
        name=field.name,
        kind=typing.get_origin(kind) or kind,
        optional=types.NoneType in members,
        default=field.default,
        allows_url=Url in members,
        **field.metadata,
    )


def check_limits(settings: object) -> None:
    """Raises UsageError (CONFIG_INVALID) for a value outside of its declared choices or bounds."""
    for declared in settings_of(type(settings)):
        value = getattr(settings, name := declared.name)
        try:
            remedy = "" if declared.allows(value) else declared.limits
        except TypeError:
            remedy = f"in Python, give a number that is {declared.limits}"
        if remedy:
            raise invalid(f"{name} is {value!r}; {remedy}", setting=name)


def parse_value(setting: Setting, value: object, where: str) -> object:
    """Reads the value of a flag or a file, which may be text with a unit, as the field's type."""
    if setting.allows_url and is_url(value):
        return Url(str(value))  # Its own error says more, and does not repeat a password.
    try:
        return _convert(setting, value)
    except (ValueError, click.BadParameter) as error:
        shown = "***" if setting.secret else repr(value)
        message = f"{where}: {setting.name} is {shown}; expected {setting.expected}"
        raise invalid(message, key=setting.name) from error


def _convert(setting: Setting, value: object) -> object:
    if setting.kind is bool:
        return click.BOOL(str(value))
    if setting.kind is int:
        return spellings.whole_number(value, setting.units)
    if setting.kind is float:
        return spellings.number(value, spellings.TIME if setting.is_duration else setting.units)
    if setting.kind is Path:
        if not (isinstance(value, str | Path) and str(value)) or is_url(value):
            raise ValueError("it is no local path")
        return Path(value).expanduser() if str(value).startswith("~/") else Path(value)
    items = value if isinstance(value, list | tuple) else [value]
    if setting.kind is tuple and setting.is_choice:
        return tuple(spellings.keyword(part) for item in items for part in str(item).split(","))
    if setting.kind is tuple and setting.name.endswith("_weights"):
        items = [str(x) if type(x) in (int, float) else x for x in items]
    if setting.kind is tuple:
        return tuple(map(_text, items))
    if _ADDRESSES.fullmatch(setting.name):
        return spellings.addresses(",".join(map(_text, items)))
    return spellings.keyword(_text(value)) if setting.is_choice else _text(value)


def _text(value: object) -> str:
    if not isinstance(value, str):
        raise ValueError("it is no string")  # noqa: TRY004 - the user's value, not a caller's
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
    if isinstance(value, int | float):  # This includes booleans, NaN and infinity.
        return str(value).lower()
    if isinstance(value, tuple):
        return f"[{', '.join(toml_value(item) for item in value)}]"
    return json.dumps(str(value), ensure_ascii=False).replace("\x7f", "\\u007f")
