"""Strict JSON: every key present, no other key, every type exact.

Everything that is read is validated as untrusted input. `convert` leaves lists to msgspec. Objects
have forms of our own, because msgspec accepts repeated, unknown and omitted keys, and would spell
incarnations, digests and numbers differently from the records that are stored.
"""

import json
import math
import re
from collections.abc import Callable, Mapping
from functools import cache
from types import UnionType
from typing import Annotated, Any, Final, NamedTuple, get_args, get_origin, get_type_hints

import msgspec

from decoupled_diloco.errors import DilocoError, Reason
from decoupled_diloco.values.versions import DIGEST_BYTES

_MAX_INTEGER: Final = 2**63 - 1
_DIGEST: Final = re.compile(f"[0-9a-f]{{{2 * DIGEST_BYTES}}}")

Count = Annotated[int, msgspec.Meta(ge=0, le=_MAX_INTEGER)]


def strict_json(text: str | bytes, where: str) -> object:
    """Parses JSON without the leniency of ``json``: no repeated keys, no NaN, no infinity.

    Raises:
        DilocoError: ``STORE_CORRUPT``, naming ``where``.
    """

    def refuse_repeats(pairs: list[tuple[str, object]]) -> dict[str, object]:
        result = dict(pairs)
        if len(result) != len(pairs):
            raise ValueError("a key appears twice")
        return result

    def refuse_constant(name: str) -> object:
        raise ValueError(f"{name} is not a number")

    try:
        return json.loads(text, object_pairs_hook=refuse_repeats, parse_constant=refuse_constant)
    except (ValueError, RecursionError) as error:
        raise corrupt(where, f"not valid JSON ({error})") from error


def corrupt(where: str, what: str) -> DilocoError:
    """Returns a ``STORE_CORRUPT`` error for the value at ``where``."""
    return DilocoError(Reason.STORE_CORRUPT, f"{where}: {what}", field=where)


def convert[T](value: object, kind: type[T], where: str) -> T:
    """Returns a JSON value as this type. Raises ``STORE_CORRUPT``, naming ``where``."""
    try:
        return msgspec.convert(value, kind)
    except msgspec.ValidationError as error:
        raise corrupt(where, str(error)) from error


def _unchanged(value: object) -> object:
    return value


class JsonForm(NamedTuple):
    """The conversions between the values of one type and JSON values.

    Attributes:
        read: takes a JSON value and its path, which a ``STORE_CORRUPT`` error names.
        write: returns the JSON value.
    """

    read: Callable[[Any, str], Any]
    write: Callable[[Any], Any] = _unchanged


@cache
def form_of(kind: object) -> JsonForm:
    """Derives the form of a type from its annotations.

    A dataclass or a named tuple is an object with one key per field. A field is another such class,
    a ``tuple[X, ...]``, a ``Mapping[str, X]``, an ``X | None``, or one of the `_SIMPLE` types. A
    class with the methods ``read_json`` and ``write_json`` has its own form.
    """
    origin = get_origin(kind)
    arguments = get_args(kind)
    if origin is tuple:
        return _list_of(form_of(arguments[0]))
    if origin is Mapping:
        return _mapping_of(form_of(arguments[1]))
    if origin is UnionType:
        return _optional(form_of(arguments[0]))
    assert isinstance(kind, type), f"{kind} has no JSON form"
    if hasattr(kind, "read_json") and hasattr(kind, "write_json"):
        return JsonForm(kind.read_json, kind.write_json)
    return _SIMPLE.get(kind) or form_of_fields(kind)


def take(left: dict[str, object], key: str, form: JsonForm, where: str) -> Any:  # noqa: ANN401
    """Removes a key from the object at ``where``, and reads its value."""
    if key not in left:
        raise corrupt(where, f"key {key!r} is missing")
    return form.read(left.pop(key), f"{where}.{key}")


def expect[T](value: object, kind: type[T], name: str, where: str) -> T:
    """Returns a value that has exactly this type, which the error calls ``name``."""
    if type(value) is not kind:
        raise corrupt(where, f"expected {name}, found {type(value).__name__}")
    return value


@cache
def form_of_fields(kind: type, *left_out: str) -> JsonForm:
    """Returns the form of a class as an object with one key per field that is not left out."""
    hints = get_type_hints(kind)
    forms = {key: form_of(hint) for key, hint in hints.items() if key not in left_out}
    writers = [(key, form.write) for key, form in forms.items()]

    def read(value: object, where: str) -> object:
        left = dict(expect(value, dict, "an object", where))
        fields = {key: take(left, key, form, where) for key, form in forms.items()}
        if left:
            raise corrupt(where, f"unknown key {min(left)!r}")
        return kind(**fields)

    def write(value: object) -> dict[str, object]:
        plain = {}
        for key, write_field in writers:
            field = getattr(value, key)
            plain[key] = field if write_field is _unchanged else write_field(field)
        return plain

    return JsonForm(read, write)


def _list_of(item: JsonForm) -> JsonForm:
    def read(value: object, where: str) -> tuple[object, ...]:
        items = expect(value, list, "a list", where)
        return tuple(item.read(one, f"{where}[{index}]") for index, one in enumerate(items))

    if item.write is _unchanged:
        return JsonForm(read, list)
    return JsonForm(read, lambda items: list(map(item.write, items)))


def _mapping_of(item: JsonForm) -> JsonForm:
    def read(value: object, where: str) -> dict[str, object]:
        items = expect(value, dict, "an object", where).items()
        return {key: item.read(one, f"{where}.{key}") for key, one in items}

    def write(items: Mapping[str, object]) -> dict[str, object]:
        return {key: item.write(one) for key, one in items.items()}

    return JsonForm(read, dict if item.write is _unchanged else write)


def _optional(form: JsonForm) -> JsonForm:
    return JsonForm(
        lambda value, where: None if value is None else form.read(value, where),
        lambda value: None if value is None else form.write(value),
    )


def _read_integer(value: object, where: str) -> int:
    number = expect(value, int, "an integer", where)
    if not 0 <= number <= _MAX_INTEGER:
        raise corrupt(where, "integer out of range")
    return number


def _read_number(value: object, where: str) -> float:
    number = value if type(value) is int else expect(value, float, "a number", where)
    if not math.isfinite(number) or number < 0:
        raise corrupt(where, f"{number} is not finite and at least 0")
    return float(number)


def _read_digest(value: object, where: str) -> bytes:
    digest = expect(value, str, "text", where)
    # bytes.fromhex accepts white space and capitals, but a digest has only one spelling.
    if not _DIGEST.fullmatch(digest):
        raise corrupt(where, f"expected {2 * DIGEST_BYTES} lower-case hex digits")
    return bytes.fromhex(digest)


_SIMPLE: Final[dict[type, JsonForm]] = {
    int: JsonForm(_read_integer),
    float: JsonForm(_read_number),
    bytes: JsonForm(_read_digest, bytes.hex),
    str: JsonForm(lambda value, where: expect(value, str, "text", where)),
    dict: JsonForm(lambda value, where: expect(value, dict, "an object", where)),
    bool: JsonForm(lambda value, where: expect(value, bool, "true or false", where)),
}
