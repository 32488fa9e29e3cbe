"""Fits the lists that name every tensor of a model into one message.

The names of a mixture of experts take more than a message holds, but compress about fiftyfold. Such
lists move into the message's field ``packed``. Each item there is a zstd frame of a message of the
same type that holds a part of them. Shorter lists stay where every release reads them.
"""

from collections.abc import Iterator
from typing import Any, Final

import zstandard
from google.protobuf.message import DecodeError, Message

from decoupled_diloco.layout.parts import check_num_tensors, impossible
from decoupled_diloco.rpc.channel import MAX_MESSAGE_BYTES
from decoupled_diloco.rpc.wire import malformed
from decoupled_diloco.v1.admin_pb2 import GetRunResponse
from decoupled_diloco.v1.synchronizer_pb2 import JoinRequest, JoinResponse

MAX_UNPACKED_BYTES: Final = 64 << 20
"""Limit on the lists of one message, which bounds the memory that a sender can claim."""

MAX_PLAIN_TENSORS: Final = 20_000
"""The most tensors that are listed without compression."""

_ROOM_BYTES: Final = MAX_MESSAGE_BYTES - (1 << 19)
"""For the lists, beside the settings and versions in the same message."""

_ITEMS_PER_FRAME: Final = 2048
_CHARACTERS_PER_FRAME: Final = 1 << 19
_TEXT: Final = "export_names_json"
"""A text that may name every tensor too, and is packed with the lists."""
_FIELDS: Final[dict[type[Message], tuple[str, ...]]] = {
    JoinRequest: ("tensors", "frozen"),
    JoinResponse: ("shared_frozen",),
    GetRunResponse: ("tensors", "unshared_parameters"),
}


def packed[Listing: (JoinRequest, JoinResponse, GetRunResponse)](message: Listing) -> Listing:
    """Returns a copy with compressed lists, or the message itself if they are short.

    Raises:
        UsageError: ``LAYOUT_IMPOSSIBLE``, naming the limit that the model exceeds.
    """
    kind = type(message)
    count = _num_items(message)
    check_num_tensors(count)
    if count <= MAX_PLAIN_TENSORS and message.ByteSize() <= MAX_MESSAGE_BYTES:
        return message
    result = kind()
    compressor = zstandard.ZstdCompressor()
    num_bytes = 0
    result.CopyFrom(message)
    for name, values in _parts_of(message):
        result.ClearField(name)  # type: ignore[arg-type]
        part = kind(**{name: values}).SerializeToString()
        num_bytes += len(part)
        result.packed.append(compressor.compress(part))
    if num_bytes > MAX_UNPACKED_BYTES or sum(map(len, result.packed)) > _ROOM_BYTES:
        raise impossible(
            f"the names and shapes of the model's {count:,} tensors exceed the limit of "
            f"{MAX_UNPACKED_BYTES >> 20} MiB, or {_ROOM_BYTES / 2**20:g} MiB compressed; give the "
            "parameters shorter names"
        )
    return result


def unpacked[Listing: (JoinRequest, JoinResponse, GetRunResponse)](message: Listing) -> Listing:
    """Undoes `packed` in place, and returns the message. It may come from an untrusted peer.

    Raises:
        DilocoError: ``MALFORMED``; ``LAYOUT_IMPOSSIBLE`` if it lists too many tensors.
    """
    kind = type(message)
    room = MAX_UNPACKED_BYTES
    texts = []
    for frame in message.packed:
        try:
            size = zstandard.get_frame_parameters(frame).content_size
            if not 0 < size <= min(room, MAX_MESSAGE_BYTES):
                raise malformed(
                    f"the list of tensors exceeds the limit of {MAX_UNPACKED_BYTES >> 20} MiB, or "
                    f"{MAX_MESSAGE_BYTES >> 20} MiB for one part; give the parameters shorter names"
                )
            part = kind.FromString(zstandard.ZstdDecompressor().decompress(frame))
        except (zstandard.ZstdError, DecodeError) as error:
            raise malformed(f"the list of tensors cannot be unpacked: {error}") from None
        room -= size
        check_num_tensors(_num_items(message) + _num_items(part))
        # Other fields are ignored, because access control has seen only the outer ones.
        for name in _FIELDS[kind]:
            getattr(message, name).extend(getattr(part, name))
        texts.append(getattr(part, _TEXT, ""))
    if text := "".join(texts):
        setattr(message, _TEXT, text)
    message.ClearField("packed")
    return message


def _parts_of(message: Message) -> Iterator[tuple[str, Any]]:
    """Yields the name of a field with each consecutive part of its value."""
    sizes = dict.fromkeys(_FIELDS[type(message)], _ITEMS_PER_FRAME)
    for name, size in (sizes | {_TEXT: _CHARACTERS_PER_FRAME}).items():
        values = getattr(message, name, "")
        for at in range(0, len(values), size):
            yield name, values[at : at + size]


def _num_items(message: Message) -> int:
    return sum(len(getattr(message, name)) for name in _FIELDS[type(message)])
