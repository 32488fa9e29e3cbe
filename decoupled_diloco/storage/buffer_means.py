"""Averages the merged buffers of several learners, without PyTorch."""

from __future__ import annotations

import dataclasses
from typing import Any, Final

import numpy as np
from numpy.typing import NDArray

from decoupled_diloco.storage.buffer_sets import BufferSet
from decoupled_diloco.values.versions import digest_of

_AVERAGED: Final = {"F16": "<f2", "BF16": "<u2", "F32": "<f4", "F64": "<f8"}


class BufferMean:
    """The weighted mean of the floating-point buffers that sets name as merged.

    Unlike an outer step, a mean never leaves the range of its inputs, so counts and variances stay
    positive. Equal values keep their bits.

    Args:
        first: a valid set. It decides which buffers are averaged, and gives all others.
    """

    def __init__(self, first: BufferSet) -> None:
        self._first = first
        self._specs = _averaged_specs(first)
        self._means: dict[str, NDArray[Any]] = {}
        self._weights: dict[str, int] = {}

    def add(self, buffers: BufferSet, weight: int) -> None:
        """Adds a valid set with a positive weight. Buffers unlike the first set's are skipped."""
        arrays = buffers.float_arrays()
        for name, spec in _averaged_specs(buffers).items():
            known = self._specs.get(name, {})
            if any(known.get(key) != spec[key] for key in ("dtype", "shape")):
                continue
            values = arrays[name].astype(np.promote_types(arrays[name].dtype, np.float32))
            mean = self._means.get(name, values)
            self._weights[name] = total = self._weights.get(name, 0) + weight
            with np.errstate(invalid="ignore", over="ignore"):
                moved = mean + (values - mean) * values.dtype.type(weight / total)
            # A mask keeps its infinities.
            self._means[name] = np.where(np.isfinite(moved) & (values != mean), moved, mean)

    def result(self) -> BufferSet:
        """Returns the first set with the means in place of its merged buffers."""
        payload = bytearray(self._first.payload)
        start = self._first.data_offset
        for name, mean in self._means.items():
            spec = self._specs[name]
            begin, end = spec["data_offsets"]
            values = _to_bfloat16(mean) if spec["dtype"] == "BF16" else mean
            payload[start + begin : start + end] = values.astype(_AVERAGED[spec["dtype"]]).tobytes()
        data = bytes(payload)
        return dataclasses.replace(self._first, payload=data, digest=digest_of(data))


def _averaged_specs(buffers: BufferSet) -> dict[str, dict[str, Any]]:
    specs = buffers.specs()
    found = {name: specs[name] for name in buffers.merged() if name in specs}
    return {name: spec for name, spec in found.items() if spec["dtype"] in _AVERAGED}


def _to_bfloat16(values: NDArray[Any]) -> NDArray[Any]:
    """Returns the upper halves of fp32 values, rounded to the nearest and in a tie to even."""
    bits = values.reshape(-1).view(np.uint32).astype(np.uint64)
    return np.right_shift(bits + 0x7FFF + ((bits >> 16) & 1), 16).astype(np.uint16)
