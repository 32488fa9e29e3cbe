"""Reads and writes the persistent buffers of a module, such as BatchNorm statistics."""

from __future__ import annotations

import logging
from collections.abc import Mapping
from functools import cache
from typing import Final

import safetensors.torch
import torch
from torch import nn

from decoupled_diloco.storage.buffer_sets import MAX_PAYLOAD_BYTES
from learner_client.errors import some_of
from learner_client.model.parameters import ModuleParameters, Parameters, plain_name

_LOG = logging.getLogger("learner_client")

_ENTRY_BYTES: Final = 256
"""Upper bound on a tensor's entry in a safetensors header, without its name."""


def persistent_buffers(model: nn.Module) -> dict[str, torch.Tensor]:
    """The buffers that ``state_dict`` saves, by plain name; a shared one under each of its names.

    ``state_dict`` itself is not called: its hooks may rename tensors or start collectives.
    """
    return {
        plain_name(f"{prefix}.{name}" if prefix else name): buffer
        for prefix, module in model.named_modules(remove_duplicate=False)
        for name, buffer in module.named_buffers(recurse=False, remove_duplicate=False)
        if name not in module._non_persistent_buffers_set
    }


class ModuleBuffers:
    """The persistent buffers of a module. They are looked up anew, since modules may rebind them.

    Args:
        model: the model, without DDP's wrapper.
    """

    def __init__(self, model: nn.Module) -> None:
        self._model = model

    def __bool__(self) -> bool:
        """Whether the model has any persistent buffers."""
        return bool(persistent_buffers(self._model))

    def read(self) -> tuple[dict[str, torch.Tensor], list[str]]:
        """Returns copies on the CPU by name, and the names of those that cannot be shared.

        Those are the sharded, sparse or uninitialized ones, dtypes that safetensors lacks, and the
        largest ones where all together exceed ``MAX_PAYLOAD_BYTES``.
        """
        buffers = persistent_buffers(self._model)
        room = MAX_PAYLOAD_BYTES - sum(_ENTRY_BYTES + len(name.encode()) for name in buffers)
        sizes = {name: buffer.nbytes for name, buffer in buffers.items() if _is_plain(buffer)}
        copies = {}
        for name in sorted(sizes, key=sizes.__getitem__):
            room -= sizes[name]
            if room >= 0:
                buffer = buffers[name].detach()
                copies[name] = buffer.to("cpu", copy=True, memory_format=torch.contiguous_format)
        return copies, [name for name in buffers if name not in copies]

    def write(self, tensors: Mapping[str, torch.Tensor]) -> None:
        """Overwrites the buffers of these names in place; those that do not fit are reported."""
        buffers, unfit = persistent_buffers(self._model), []
        for name, values in tensors.items():
            buffer = buffers.get(name)
            if buffer is None or not _is_plain(buffer) or buffer.shape != values.shape:
                unfit.append(name)
                continue
            # An expanded buffer cannot be written in place, and is usually a constant.
            if 0 in buffer.stride() and buffer.numel() > 1:
                # A captured CUDA graph would keep reading the memory that this replaces.
                if not torch.equal(buffer, moved := values.to(buffer, copy=True)):
                    buffer.data = moved
            else:
                buffer.detach().copy_(values)
        if unfit:
            _LOG.warning(
                "the run's buffers %s are missing from this model or have another shape here; "
                "they are not loaded",
                some_of(sorted(unfit)),
            )


def buffers_of(parameters: Parameters) -> ModuleBuffers | None:
    """The buffers of a module or an island; None for a user's own ``Parameters``."""
    if isinstance(parameters, ModuleParameters):
        return ModuleBuffers(parameters.module)
    buffers = getattr(parameters, "buffers", None)
    return buffers if isinstance(buffers, ModuleBuffers) else None


def _is_plain(buffer: torch.Tensor) -> bool:
    if nn.parameter.is_lazy(buffer) or hasattr(buffer, "to_local") or buffer.is_meta:
        return False
    return buffer.layout == torch.strided and not buffer.is_quantized and _is_known(buffer.dtype)


@cache
def _is_known(dtype: torch.dtype) -> bool:
    """Whether the installed safetensors writes and reads a dtype."""
    try:
        sample = torch.empty(1, dtype=dtype, device="cpu")
        safetensors.torch.load(safetensors.torch.save({"sample": sample}))
    except (safetensors.SafetensorError, KeyError, ValueError, RuntimeError):
        return False
    return True
