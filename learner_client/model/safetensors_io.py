"""Writes and reads safetensors one tensor at a time.

The library's in-memory functions copy the whole payload while they hold the GIL. For a large
state that stops the learner's heartbeats for longer than their timeout.
"""

import contextlib
import json
import re
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from functools import cache, partial
from math import prod
from typing import Any, Final

import numpy as np
import numpy.typing as npt
import safetensors.torch
import torch

from decoupled_diloco.codecs.base import Payload
from decoupled_diloco.errors import DilocoError, Reason, invalid
from learner_client.model.handles import Handle

_LENGTH_BYTES: Final = 8
_MAX_HEADER_BYTES: Final = 100_000_000  # The library's limit.
_MAX_DIMENSIONS: Final = 64
_PLAIN_DTYPE: Final = re.compile(r"torch\.(bool|complex64|(u?int|b?float)(8|16|32|64)(_e\w+)?)")

Spec = tuple[str, Sequence[int], torch.dtype]
"""A tensor's name, shape and dtype."""


class NotedTensors(dict[str, torch.Tensor]):
    """Tensors by name, with notes in the metadata.

    Attributes:
        notes: a JSON object.
        is_disposable: whether the holder does not use the tensors again, so they need no copy.
        handle: stands for the tensors if they lie on an island's ranks instead.
    """

    handle: Handle[Any]
    notes: Mapping[str, Any] = {}
    is_disposable = False


def notes_of(tensors: Mapping[str, torch.Tensor]) -> Mapping[str, Any]:
    """Returns the notes of `NotedTensors`, and none for another mapping."""
    return tensors.notes if isinstance(tensors, NotedTensors) else {}


def noted(tensors: Mapping[str, torch.Tensor], notes: Mapping[str, Any]) -> NotedTensors:
    """Returns the same tensors with these notes."""
    result = NotedTensors(tensors)
    result.notes = notes
    return result


def metadata_for(notes: Mapping[str, Any]) -> dict[str, str]:
    """Returns the metadata that carries notes."""
    return {"notes": json.dumps(notes, separators=(",", ":"))} if notes else {}


def notes_in(metadata: Mapping[str, str]) -> dict[str, Any]:
    """Undoes `metadata_for`."""
    return dict(json.loads(metadata.get("notes", "{}")))


Allocate = Callable[[Sequence[Spec], NotedTensors], Iterator[npt.NDArray[np.uint8]]]
"""Yields the buffers for the data of tensors, each once the last is full, and fills the dict."""


@dataclass(frozen=True, slots=True)
class LazyTensor:
    """A tensor to be written; ``load`` returns its values on the CPU."""

    name: str
    shape: tuple[int, ...]
    dtype: torch.dtype
    load: Callable[[], torch.Tensor]

    @property
    def num_bytes(self) -> int:
        """Size of the values."""
        return prod(self.shape) * self.dtype.itemsize


def iter_file(tensors: Sequence[LazyTensor], metadata: Mapping[str, str]) -> Iterator[Payload]:
    """Yields the header of a safetensors file, then the bytes of each tensor.

    Raises:
        UsageError: ``CONFIG_INVALID`` if no reader would accept so long a header.
    """
    tensors = sorted(tensors, key=lambda tensor: -tensor.dtype.itemsize)  # Keeps each one aligned.
    yield header_of([(x.name, x.shape, x.dtype) for x in tensors], metadata)
    for tensor in tensors:
        if tensor.num_bytes:
            yield tensor.load().reshape(-1).view(torch.uint8).numpy().data


def header_of(specs: Sequence[Spec], metadata: Mapping[str, str]) -> bytes:
    """Returns the start of a safetensors file with tensors in this order. Raises as `iter_file`."""
    header: dict[str, object] = {"__metadata__": dict(metadata)} if metadata else {}
    start = 0
    for name, shape, dtype in specs:
        offsets = [start, start + prod(shape) * dtype.itemsize]
        header[name] = {"dtype": _dtype_code(dtype), "shape": shape, "data_offsets": offsets}
        start = offsets[1]
    text = json.dumps(header, separators=(",", ":")).encode()
    text += b" " * (-len(text) % 8)
    if len(text) > _MAX_HEADER_BYTES:
        raise invalid(
            f"listing {len(specs):,} tensors takes {len(text):,} bytes, and the limit of a "
            f"safetensors file is {_MAX_HEADER_BYTES:,}; shorten the parameters' names, or stack "
            "those of one shape into one parameter"
        )
    return len(text).to_bytes(_LENGTH_BYTES, "little") + text


def specs_of(header: bytes, data_bytes: int) -> tuple[list[Spec], dict[str, Any]]:
    """Returns the tensors and notes of an untrusted header that ``data_bytes`` follow.

    Raises:
        DilocoError: ``CORRUPT`` if the header is invalid.
    """
    specs: list[Spec] = []
    position = 0
    try:
        described = dict(json.loads(header[_LENGTH_BYTES:]).items())
        notes = notes_in(described.pop("__metadata__", None) or {})
        # In their stored order, the tensors must tile the data exactly.
        for name, fields in sorted(described.items(), key=lambda item: item[1]["data_offsets"]):
            shape = list(fields["shape"])
            dtype = _dtypes_by_code()[fields["dtype"]]
            if len(shape) > _MAX_DIMENSIONS or not all(type(n) is int and n >= 0 for n in shape):
                raise _corrupt(f"{name[:80]!r} has an invalid shape")
            end = position + prod(shape) * dtype.itemsize
            if fields["data_offsets"] != [position, end]:
                raise _corrupt(f"the offsets of {name[:80]!r} do not fit its shape and position")
            specs.append((name, shape, dtype))
            position = end
    except (ValueError, KeyError, TypeError, AttributeError, RecursionError) as error:
        raise _corrupt(f"its header is invalid ({repr(error)[:200]})") from None
    if position != data_bytes:
        raise _corrupt(f"its tensors do not add up to {data_bytes} bytes")
    return specs, notes


def make_lazy(tensors: Mapping[str, torch.Tensor], prefix: str = "") -> list[LazyTensor]:
    """Describes CPU tensors, each of which is looked up and made contiguous when it is written.

    The result thus keeps no tensor alive that the mapping has let go.
    """

    def load(name: str) -> torch.Tensor:
        return tensors[name].contiguous()

    return [
        LazyTensor(prefix + name, tuple(tensor.shape), tensor.dtype, partial(load, name))
        for name, tensor in tensors.items()
    ]


def iter_slices(
    tensors: Sequence[LazyTensor], metadata: Mapping[str, str], max_bytes: int
) -> Iterator[memoryview]:
    """Yields a safetensors file as views of its tensors, each at most ``max_bytes``."""
    for part in iter_file(tensors, metadata):
        view = memoryview(part)
        for start in range(0, len(view), max_bytes):
            yield view[start : start + max_bytes]


class Reader:
    """Reads an untrusted safetensors payload in pieces, straight into new CPU tensors.

    A tensor is allocated when its first byte arrives. Both methods raise ``CORRUPT`` if the payload
    is not valid safetensors.

    Args:
        num_bytes: size of the payload. It bounds the memory that the header can claim.
        allocate: provides the memory instead.
    """

    def __init__(self, num_bytes: int, allocate: Allocate | None = None) -> None:
        self._tensors = NotedTensors()
        # The generator does not refer to this object, so dropping it frees the tensors at once.
        self._buffers = _buffers_to_fill(num_bytes, self._tensors, allocate or _allocate)
        self._unfilled = np.empty(0, np.uint8)

    def feed(self, data: Payload) -> None:
        """Takes the next bytes."""
        rest = np.frombuffer(data, np.uint8)
        while len(rest):
            if not self._has_room():
                raise _corrupt("bytes follow the last tensor")
            size = min(len(rest), len(self._unfilled))
            self._unfilled[:size] = rest[:size]
            self._unfilled, rest = self._unfilled[size:], rest[size:]

    def finish(self) -> NotedTensors:
        """Returns the tensors by name, once the payload is complete."""
        if self._has_room():
            raise _corrupt("it ends early")
        return self._tensors

    def _has_room(self) -> bool:
        """Moves on to the next buffer that is not full; returns False after the last."""
        while not len(self._unfilled):
            if (buffer := next(self._buffers, None)) is None:
                return False
            self._unfilled = buffer
        return True


def _buffers_to_fill(
    num_bytes: int, tensors: NotedTensors, allocate: Allocate
) -> Iterator[npt.NDArray[np.uint8]]:
    """Yields the buffers for a payload in order. Each must be full before the next is taken."""
    yield (length := np.empty(_LENGTH_BYTES, np.uint8))
    header_bytes = int.from_bytes(length.tobytes(), "little")
    if header_bytes > min(num_bytes - _LENGTH_BYTES, _MAX_HEADER_BYTES):
        raise _corrupt(f"its header claims {header_bytes} of its {num_bytes} bytes")
    yield (header := np.empty(header_bytes, np.uint8))
    start = length.tobytes() + header.tobytes()
    specs, tensors.notes = specs_of(start, num_bytes - len(start))
    yield from allocate(specs, tensors)


def _allocate(
    specs: Sequence[Spec], tensors: dict[str, torch.Tensor]
) -> Iterator[npt.NDArray[np.uint8]]:
    for name, shape, dtype in specs:
        try:
            tensors[name] = tensor = torch.empty(shape, dtype=dtype, device="cpu")
        except (RuntimeError, TypeError) as error:
            raise _corrupt(f"{name[:80]!r} cannot be allocated: {error}") from None
        if tensor.numel():
            yield tensor.view(-1).view(torch.uint8).numpy()


def _corrupt(why: str) -> DilocoError:
    return DilocoError(Reason.CORRUPT, f"the inner state is not safetensors: {why}")


@cache
def _dtypes_by_code() -> dict[str, torch.dtype]:
    """Returns the dtypes that both PyTorch and the installed safetensors support."""
    found = {}
    for dtype in {x for x in vars(torch).values() if isinstance(x, torch.dtype)}:
        if _PLAIN_DTYPE.fullmatch(str(dtype)):
            with contextlib.suppress(KeyError, ValueError, safetensors.SafetensorError):
                found[_dtype_code(dtype)] = dtype
    return found


@cache
def _dtype_code(dtype: torch.dtype) -> str:
    """Returns the name that safetensors has for a dtype, such as ``BF16``."""
    sample = safetensors.torch.save({"sample": torch.empty(1, dtype=dtype, device="cpu")})
    return str(json.loads(sample[8 : -dtype.itemsize])["sample"]["dtype"])
