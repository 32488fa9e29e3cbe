"""Writes and reads safetensors one tensor at a time.

The library's in-memory functions copy the whole payload while they hold the GIL. For a large
state that stops the learner's heartbeats for longer than their timeout.
"""

from __future__ import annotations

import json
import os
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from functools import cache
from math import prod

import numpy as np
import safetensors.torch
import torch

from decoupled_diloco.codecs.base import Payload


@dataclass(frozen=True, slots=True)
class Entry:
    """A tensor to be written; ``load`` returns its values on the CPU."""

    name: str
    shape: tuple[int, ...]
    dtype: torch.dtype
    load: Callable[[], torch.Tensor]

    @property
    def num_bytes(self) -> int:
        """Size of the values."""
        return prod(self.shape) * self.dtype.itemsize


def iter_file(entries: Sequence[Entry], metadata: Mapping[str, str]) -> Iterator[Payload]:
    """Yields the header of a safetensors file, then the bytes of each tensor."""
    entries = sorted(entries, key=lambda entry: -entry.dtype.itemsize)  # Keeps each one aligned.
    header: dict[str, object] = {"__metadata__": dict(metadata)} if metadata else {}
    start = 0
    for entry in entries:
        offsets = [start, start + entry.num_bytes]
        header[entry.name] = {
            "dtype": _dtype_code(entry.dtype),
            "shape": entry.shape,
            "data_offsets": offsets,
        }
        start = offsets[1]
    text = json.dumps(header, separators=(",", ":")).encode()
    text += b" " * (-len(text) % 8)
    yield len(text).to_bytes(8, "little") + text
    for entry in entries:
        if entry.num_bytes:
            yield entry.load().reshape(-1).view(torch.uint8).numpy().data


def encode(tensors: Mapping[str, torch.Tensor]) -> memoryview:
    """Returns CPU tensors as one safetensors payload."""
    entries = [Entry(name, tuple(x.shape), x.dtype, x.contiguous) for name, x in tensors.items()]
    return np.concatenate([np.frombuffer(x, np.uint8) for x in iter_file(entries, {})]).data


def decode(payload: Payload) -> dict[str, torch.Tensor]:
    """Returns new tensors; raises what ``safetensors.safe_open`` raises for a damaged payload."""
    # Only the library's file interface validates a payload without copying it.
    with open(os.memfd_create("safetensors"), "wb") as file:
        file.write(payload)
        file.flush()
        with safetensors.safe_open(f"/proc/self/fd/{file.fileno()}", "pt") as opened:
            return {name: opened.get_tensor(name) for name in opened.keys()}  # noqa: SIM118


@cache
def _dtype_code(dtype: torch.dtype) -> str:
    """Returns the name that safetensors has for a dtype, such as ``BF16``."""
    sample = safetensors.torch.save({"sample": torch.empty(1, dtype=dtype)})
    return str(json.loads(sample[8 : -dtype.itemsize])["sample"]["dtype"])
