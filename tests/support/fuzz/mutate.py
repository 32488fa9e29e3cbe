"""Mutates valid messages field by field, using their descriptors, or byte by byte."""

import math
import random
from collections.abc import Callable, Iterator, Sequence
from typing import Any, Final

from google.protobuf.descriptor import Descriptor, FieldDescriptor
from google.protobuf.message import DecodeError, Message

MAX_BYTES: Final = 1 << 20
_LONGEST_LIST: Final = 20_001
"""One more than fragments or tensors there may be."""

_U32, _U64 = 2**32, 2**64
_INTEGERS: Final = (
    *(0, 1, 2, 3, 4, 7, 2**31 - 1, 2**31, _U32 - 1),
    *(2**53, 2**53 + 1, 2**63 - 1, 2**63, _U64 - 1),
)
_FLOATS: Final = (0.0, -0.0, 1.0, -1.0, 1e-320, 1e308, math.inf, -math.inf, math.nan)
_STRINGS: Final = (
    *("", " ", "a", "\x00", "\n", "a b", "%s%n", "{}", "null", "None", "NaN", "-1", "1.2"),
    *("../../etc/passwd", "\u202ea", "\N{COLLISION SYMBOL}", "\ufffe", "x" * 128, "x" * 129),
    "y" * 5000,
)
_BYTES: Final = (b"", b"\x00", bytes(31), bytes(32), bytes(33), b"\xff" * 32, bytes(4096))
_SIGNED: Final = {
    FieldDescriptor.TYPE_INT32, FieldDescriptor.TYPE_INT64, FieldDescriptor.TYPE_SINT32,
    FieldDescriptor.TYPE_SINT64, FieldDescriptor.TYPE_SFIXED32, FieldDescriptor.TYPE_SFIXED64,
    FieldDescriptor.TYPE_ENUM,
}  # fmt: skip
_BITS: Final = {
    FieldDescriptor.CPPTYPE_INT32: 32, FieldDescriptor.CPPTYPE_UINT32: 32,
    FieldDescriptor.CPPTYPE_ENUM: 32, FieldDescriptor.CPPTYPE_INT64: 64,
    FieldDescriptor.CPPTYPE_UINT64: 64,
}  # fmt: skip


class Mutator:
    """Draws mutations.

    Args:
        rng: the random generator, which determines the mutations.

    Attributes:
        words: strings that the receiver recognizes, such as known ids.
        digests: digests that it recognizes.
        numbers: numbers that it recognizes.
    """

    def __init__(self, rng: random.Random) -> None:
        self._rng = rng
        self.words: Sequence[str] = ()
        self.digests: Sequence[bytes] = ()
        self.numbers: Sequence[int] = ()

    # -- sequences -------------------------------------------------------------------------------

    def sequence(self, messages: Sequence[Message]) -> list[bytes]:
        """A sequence of messages with at least one of them, or their order, changed."""
        rng = self._rng
        due = list(messages)
        if rng.random() < 0.2:
            due = self._reordered(due)
        if not due:
            return []
        chosen = {rng.randrange(len(due))} | {i for i in range(len(due)) if rng.random() < 0.2}
        return [
            self.message(x) if i in chosen else x.SerializeToString() for i, x in enumerate(due)
        ]

    def _reordered(self, messages: list[Message]) -> list[Message]:
        rng = self._rng
        at = rng.randrange(len(messages))
        match rng.randrange(5):
            case 0:
                return messages[:at] + messages[at + 1 :]
            case 1:
                return messages[:at] + [messages[at]] * 2 + messages[at + 1 :]
            case 2:
                return rng.sample(messages, len(messages))
            case 3:
                return messages[: at + 1]
            case _:
                return messages + messages

    # -- one message -----------------------------------------------------------------------------

    def message(self, message: Message) -> bytes:
        """A message, changed in one way or in several."""
        rng = self._rng
        share = rng.random()
        data = message.SerializeToString()
        if share < 0.75:
            changed = type(message)()
            changed.CopyFrom(message)
            for _ in range(rng.choice((1, 1, 1, 2, 3))):
                self._change(changed)
            data = changed.SerializeToString()
        if share > 0.65:
            for _ in range(rng.choice((1, 1, 2, 4))):
                data = self._change_bytes(data)
        return data[:MAX_BYTES]

    def _change(self, message: Message) -> None:
        """Changes one field, at any depth; deep ones as often as others."""
        places = list(places_of(message))
        if not places:
            return
        where, field = self._rng.choice(places)
        self._change_field(where, field)

    def _change_field(self, message: Message, field: FieldDescriptor) -> None:
        if _is_map(field):
            self._change_map(message, field)
        elif field.is_repeated:
            self._change_list(message, field)
        elif self._rng.random() < 0.15:
            message.ClearField(field.name)
        elif field.cpp_type == FieldDescriptor.CPPTYPE_MESSAGE:
            inner = getattr(message, field.name)
            inner.SetInParent()
            self._change(inner)
        else:
            setattr(message, field.name, self._value(field, getattr(message, field.name)))

    def _change_map(self, message: Message, field: FieldDescriptor) -> None:
        rng, entries = self._rng, getattr(message, field.name)
        key, value = (field.message_type.fields_by_name[x] for x in ("key", "value"))
        if rng.random() < 0.2:
            message.ClearField(field.name)
        for _ in range(rng.choice((1, 2, 40))):
            entries[self._value(key, key.default_value)] = self._value(value, value.default_value)

    def _change_list(self, message: Message, field: FieldDescriptor) -> None:
        rng, items = self._rng, getattr(message, field.name)
        kept = list(items)
        match rng.randrange(5):
            case 0:
                kept = []
            case 1 if kept:
                kept.pop(rng.randrange(len(kept)))
            case 2 if kept:
                kept = kept * rng.choice((2, 2, 10))
            case 3 if kept:
                rng.shuffle(kept)
            case _:
                is_message = field.cpp_type == FieldDescriptor.CPPTYPE_MESSAGE
                if is_message:
                    self._change(items.add() if not items else rng.choice(items))
                    return
                number = rng.choice((1, 1, 1, 5, 100))
                if rng.random() < 0.01:
                    number = _LONGEST_LIST
                kept += [self._value(field, 0)] * number
        copies = [_copy(x) for x in kept]
        message.ClearField(field.name)
        getattr(message, field.name).extend(copies)

    def _value(self, field: FieldDescriptor, now: Any) -> Any:
        rng = self._rng
        match field.cpp_type:
            case FieldDescriptor.CPPTYPE_STRING if field.type == FieldDescriptor.TYPE_BYTES:
                return self._bytes(now or b"")
            case FieldDescriptor.CPPTYPE_STRING:
                return self._string(now or "")
            case FieldDescriptor.CPPTYPE_BOOL:
                return rng.random() < 0.5
            case FieldDescriptor.CPPTYPE_DOUBLE:
                return rng.choice(_FLOATS)
            case FieldDescriptor.CPPTYPE_FLOAT:
                return rng.choice((0.0, 1.0, math.inf, -math.inf, math.nan))
        bits = _BITS[field.cpp_type]
        numbers = (*_INTEGERS, *self.numbers, *self.numbers, now - 1, now + 1)
        number = rng.choice((*numbers, rng.getrandbits(bits))) % 2**bits
        return number - 2**bits if field.type in _SIGNED and number >= 2 ** (bits - 1) else number

    def _string(self, now: str) -> str:
        rng = self._rng
        match rng.randrange(4):
            case 0 if self.words:
                return rng.choice(self.words)
            case 1 if now:
                at = rng.randrange(len(now))
                return now[:at] + rng.choice("\x00 \n/:{é9") + now[at + 1 :]
        return rng.choice(_STRINGS)

    def _bytes(self, now: bytes) -> bytes:
        rng = self._rng
        match rng.randrange(4):
            case 0 if self.digests:
                return rng.choice(self.digests)
            case 1:
                return self._change_bytes(now)
            case 2:
                return rng.randbytes(rng.choice((1, 16, 32, 32, 64)))
        return rng.choice(_BYTES)

    # -- bytes -----------------------------------------------------------------------------------

    def _change_bytes(self, data: bytes) -> bytes:
        rng = self._rng
        at = rng.randrange(len(data) + 1)
        end = min(at + rng.choice((1, 2, 4, 16, 64)), len(data))
        changes: tuple[Callable[[], bytes], ...] = (
            lambda: data[:at],
            lambda: data[at:],
            lambda: data[:at] + data[end:],
            lambda: data[:end] + data[at:],
            lambda: data[:at] + rng.randbytes(end - at) + data[end:],
            lambda: data[:at] + rng.randbytes(rng.choice((1, 2, 8))) + data[at:],
            lambda: (
                data[:at] + bytes([(data[at] ^ 1 << rng.randrange(8))]) + data[at + 1 :]
                if at < len(data)
                else data + b"\x80"
            ),
            lambda: data + data,
            # A varint that never ends, a group, an unknown field, a length beyond the end, depth.
            lambda: data[:at] + b"\xff" * 11 + data[at:],
            lambda: data + rng.choice((b"\x0b", b"\x0c", b"\x0b\x0c", b"\x00")),
            lambda: data + b"\xfa\x3f\x03abc",
            lambda: data + b"\x0a\xff\xff\xff\xff\x0f",
            lambda: data + _nested(rng.choice((10, 99, 101, 2000))),
        )
        return rng.choice(changes)()


def places_of(message: Message) -> Iterator[tuple[Message, FieldDescriptor]]:
    """Every field of a message, set or not, and every field of the messages in it."""
    for field in message.DESCRIPTOR.fields:
        yield message, field
        if field.cpp_type != FieldDescriptor.CPPTYPE_MESSAGE or _is_map(field):
            continue
        if field.is_repeated:
            for item in list(getattr(message, field.name))[:3]:
                yield from places_of(item)
        elif message.HasField(field.name):
            yield from places_of(getattr(message, field.name))


def decoded(kind: type[Message], data: bytes) -> Message | None:
    """Decodes bytes, or returns None if they are not a valid message."""
    try:
        return kind.FromString(data)
    except DecodeError:
        return None


def _is_map(field: FieldDescriptor) -> bool:
    kind: Descriptor | None = field.message_type
    return kind is not None and bool(kind.GetOptions().map_entry)


def _copy(item: Any) -> Any:
    if not isinstance(item, Message):
        return item
    made = type(item)()
    made.CopyFrom(item)
    return made


def _nested(depth: int) -> bytes:
    """A field of fields of fields."""
    data = b""
    for _ in range(depth):
        length = len(data)
        size = bytes([length]) if length < 128 else bytes([length & 127 | 128, length >> 7])
        data = b"\x0a" + size + data
    return data
