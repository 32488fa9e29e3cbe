"""Converts typed values to JSON values and back, as their annotations describe them.

JSON alone would hand the other ranks a list where rank 0 has a named tuple. All ranks run one
release and trust each other, so nothing is validated here.
"""

from __future__ import annotations

import base64
import dataclasses
import functools
import types
import typing
from collections.abc import Callable, Mapping, Sequence
from enum import Enum
from typing import Any, Literal, NamedTuple

from google.protobuf.message import Message

from decoupled_diloco.codecs import Payload

Convert = Callable[[Any, list[Payload]], Any]
"""Converts a value, given the list of payloads that travel beside the JSON."""


class JsonForm(NamedTuple):
    """The conversions of one type. A `Payload` is never copied: the JSON has only its index.

    Attributes:
        encode: returns the JSON value, and appends the value's payloads to the list.
        decode: undoes `encode`, given that list.
    """

    encode: Convert
    decode: Convert


def _set_aside(payload: Payload, payloads: list[Payload]) -> int:
    payloads.append(payload)
    return len(payloads) - 1


_UNCHANGED = JsonForm(lambda value, _: value, lambda value, _: value)
_BYTES = JsonForm(
    lambda data, _: base64.b64encode(data).decode(), lambda text, _: base64.b64decode(text)
)
_SIMPLE: dict[object, JsonForm] = {
    **dict.fromkeys((None, types.NoneType, bool, int, float, str), _UNCHANGED),
    bytes: _BYTES,
    Payload: JsonForm(_set_aside, lambda index, payloads: payloads[index]),
}


@functools.cache
def form_of(annotation: Any) -> JsonForm:  # noqa: ANN401 - any annotation
    """Returns the conversions for a type.

    Raises:
        TypeError: values of this type cannot travel between ranks.
    """
    origin = typing.get_origin(annotation)
    arguments = typing.get_args(annotation)
    if annotation in _SIMPLE or origin is Literal:
        return _SIMPLE.get(annotation, _UNCHANGED)
    if origin in {types.UnionType, typing.Union} and arguments[1:] == (types.NoneType,):
        return _optional_form(form_of(arguments[0]))
    if origin in {list, Sequence} or (origin is tuple and arguments[1:] == (...,)):
        return _sequence_form(form_of(arguments[0]), tuple if origin is tuple else list)
    if origin is tuple:
        return _row_form([form_of(item) for item in arguments])
    if origin in {dict, Mapping}:
        return _mapping_form(*map(form_of, arguments))
    return _class_form(annotation)


def _class_form(kind: Any) -> JsonForm:  # noqa: ANN401 - any annotation
    """Converts an enum, a protobuf message, a dataclass or a named tuple."""
    if isinstance(kind, type):
        if issubclass(kind, Enum):
            return JsonForm(lambda member, _: member.value, lambda value, _: kind(value))
        if issubclass(kind, Message):
            return JsonForm(
                lambda message, payloads: _BYTES.encode(message.SerializeToString(), payloads),
                lambda text, payloads: kind.FromString(_BYTES.decode(text, payloads)),
            )
        if dataclasses.is_dataclass(kind) or hasattr(kind, "_fields"):
            return _record_form(kind)
    raise TypeError(f"{kind} cannot travel between ranks; use a NamedTuple of plain values")


def _optional_form(form: JsonForm) -> JsonForm:
    return JsonForm(
        lambda value, payloads: None if value is None else form.encode(value, payloads),
        lambda value, payloads: None if value is None else form.decode(value, payloads),
    )


def _sequence_form(item_form: JsonForm, container: Callable[[Any], object]) -> JsonForm:
    if item_form is _UNCHANGED:
        return JsonForm(lambda items, _: list(items), lambda items, _: container(items))
    return JsonForm(
        lambda items, payloads: [item_form.encode(item, payloads) for item in items],
        lambda items, payloads: container([item_form.decode(item, payloads) for item in items]),
    )


def _row_form(forms: Sequence[JsonForm]) -> JsonForm:
    """Converts a tuple of fixed length."""

    def encode(row: Sequence[object], payloads: list[Payload]) -> list[object]:
        return [form.encode(item, payloads) for form, item in zip(forms, row, strict=True)]

    def decode(row: Sequence[object], payloads: list[Payload]) -> tuple[object, ...]:
        return tuple(form.decode(item, payloads) for form, item in zip(forms, row, strict=True))

    return JsonForm(encode, decode)


def _mapping_form(key: JsonForm, value: JsonForm) -> JsonForm:
    """Sends pairs, because the keys of a JSON object can only be strings."""
    pairs = _sequence_form(_row_form([key, value]), dict)
    return JsonForm(lambda mapping, payloads: pairs.encode(mapping.items(), payloads), pairs.decode)


def _record_form(kind: type) -> JsonForm:
    """Converts a named tuple or a dataclass."""
    fields = typing.get_type_hints(kind)
    row = _row_form([form_of(annotation) for annotation in fields.values()])
    return JsonForm(
        lambda record, payloads: row.encode([getattr(record, name) for name in fields], payloads),
        lambda items, payloads: kind(**dict(zip(fields, row.decode(items, payloads), strict=True))),
    )
