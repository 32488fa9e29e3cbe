"""Finds the values in a batch or a sample, and gives each a cheap checksum."""

import contextlib
import dataclasses
import math
import zlib
from collections.abc import Iterator, Mapping
from typing import Any, Final

import numpy as np
import torch

MAX_VALUES: Final = 8
"""At most this many tensors, numbers or strings of a batch get a checksum."""
_MAX_ELEMENTS: Final = 4096
_MAX_DEPTH: Final = 4


def values_in(batch: object, depth: int = 0, *, as_arrays: bool = False) -> Iterator[object]:
    """Yields the tensors, arrays, numbers and strings in a batch's containers.

    With ``as_arrays``, a list of token ids is one value, and so is an image.
    """
    parts: Any = ()
    if isinstance(batch, torch.Tensor | np.ndarray | np.number | int | float | str | bytes):
        yield batch
    elif as_arrays and _is_array(batch):
        yield np.asarray(batch)
    elif isinstance(batch, tuple | list):
        parts = batch[:MAX_VALUES]
    elif isinstance(batch, Mapping):
        parts = batch.values()
    elif dataclasses.is_dataclass(batch):
        parts = (getattr(batch, field.name) for field in dataclasses.fields(batch))
    if depth < _MAX_DEPTH:
        for part in parts:
            yield from values_in(part, depth + 1, as_arrays=as_arrays)


def _is_array(value: object) -> bool:
    if isinstance(value, list):
        return all(type(x) is int for x in value)
    return hasattr(type(value), "__array_interface__")


def thin_out(tensor: torch.Tensor) -> torch.Tensor:
    """Returns a strided view of at most about 4,096 elements, the same in any memory format."""
    if tensor.numel() <= _MAX_ELEMENTS:
        return tensor
    per_dimension = _MAX_ELEMENTS ** (1 / tensor.dim())
    return tensor[tuple(slice(0, n, math.ceil(n / per_dimension)) for n in tensor.shape)]


def checksum(value: object) -> int:
    """Returns the CRC of a tensor or an array after `thin_out`, or else of the value's ``repr``."""
    with contextlib.suppress(TypeError, ValueError, RuntimeError):  # Sparse, or not numbers.
        if isinstance(value, torch.Tensor | np.ndarray):
            tensor = value.detach() if isinstance(value, torch.Tensor) else torch.tensor(value)
            flat = thin_out(tensor).cpu().contiguous().view(-1)
            return zlib.crc32(flat.view(torch.uint8).numpy().data)
    return zlib.crc32(repr(value).encode())
