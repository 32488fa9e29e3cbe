"""Converts a model's persistent buffers to and from a `BufferSet`."""

from __future__ import annotations

import json
from collections.abc import Mapping, Sequence

import safetensors.torch
import torch

from decoupled_diloco.storage.buffer_sets import BufferSet, FloatArrays, not_safetensors
from decoupled_diloco.values.versions import digest_of


def encode_buffers(
    tensors: Mapping[str, torch.Tensor],
    global_step: int,
    omitted: Sequence[str] = (),
    merged: Sequence[str] = (),
) -> BufferSet:
    """Encodes contiguous CPU tensors, and the names of the omitted and the merged buffers."""
    lists = {"omitted": omitted, "merged": merged}
    metadata = {key: json.dumps(list(names)) for key, names in lists.items() if names}
    payload = safetensors.torch.save(dict(tensors), metadata or None)
    return BufferSet(global_step=global_step, payload=payload, digest=digest_of(payload))


def decode_buffers(buffers: BufferSet) -> tuple[dict[str, torch.Tensor], tuple[str, ...]]:
    """Returns the tensors by name, and the names of the buffers that were left out.

    Raises:
        DilocoError: MALFORMED.
    """
    try:
        return safetensors.torch.load(buffers.payload), buffers.omitted()
    except (safetensors.SafetensorError, ValueError, KeyError, TypeError, RuntimeError) as error:
        raise not_safetensors(error) from error


def float_arrays(tensors: Mapping[str, torch.Tensor]) -> FloatArrays:
    """Returns the CPU tensors that can hold NaN as arrays, in fp32 if NumPy lacks their dtype."""
    return {
        name: (tensor.float() if tensor.element_size() < 4 else tensor).numpy(force=True)
        for name, tensor in tensors.items()
        if tensor.is_floating_point() or tensor.is_complex()
    }
