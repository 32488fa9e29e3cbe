"""Reads and writes the persistent buffers of a module, such as BatchNorm statistics."""

from __future__ import annotations

import itertools
import logging
from collections.abc import Collection, Mapping
from fnmatch import fnmatchcase
from functools import cache
from typing import Final

import safetensors.torch
import torch
from torch import nn

from decoupled_diloco.errors import Reason, UsageError
from decoupled_diloco.storage.buffer_sets import MAX_PAYLOAD_BYTES
from learner_client.compat.prefixes import KNOWN_PREFIXES
from learner_client.errors import some_of
from learner_client.model.devices import LateCopy, has_streams, write_small
from learner_client.model.parameters import ModuleParameters, plain_name
from learner_client.model.tensors import local_tensor
from learner_client.private_names import has_names

_LOG = logging.getLogger("learner_client")

_HEADER_BYTES_PER_TENSOR: Final = 256
"""Upper bound on a tensor's description in a safetensors header, without its name."""


def persistent_buffers(model: nn.Module) -> dict[str, torch.Tensor]:
    """The buffers that ``state_dict`` saves, by plain name; a shared one under each of its names.

    ``state_dict`` itself is not called: its hooks may rename tensors or start collectives.
    """
    if not _knows_persistence():
        return {}
    return {
        plain_name(f"{prefix}.{name}" if prefix else name): buffer
        for prefix, module in model.named_modules(remove_duplicate=False)
        for name, buffer in module.named_buffers(recurse=False, remove_duplicate=False)
        if name not in module._non_persistent_buffers_set
    }


@cache
def _knows_persistence() -> bool:
    without = "buffers are neither shared nor saved"
    return has_names(nn.Module(), ["_non_persistent_buffers_set"], "torch", without=without)


class ModuleBuffers:
    """The persistent buffers of a module. They are looked up anew, since modules may rebind them.

    Args:
        module: the model, without the trainer's wrappers.

    Attributes:
        module: the model.
        merged: names of the buffers that are averaged over the learners.
    """

    def __init__(self, module: nn.Module) -> None:
        self.module = module
        self.merged: tuple[str, ...] = ()
        self._started: tuple[list[str], LateCopy] | None = None

    def __bool__(self) -> bool:
        """Whether the model has any persistent buffers."""
        return bool(self._sizes())

    def merge(self, patterns: Collection[str]) -> None:
        """Sets `merged` to the buffers that match names or shell-style patterns.

        Raises:
            UsageError: ``CONFIG_INVALID`` if a pattern matches nothing, or a buffer that cannot be
                shared.
        """
        sizes = self._sizes()
        merged: set[str] = set()
        for pattern in patterns:
            if not (found := _matching(pattern, sizes)):
                raise UsageError(Reason.CONFIG_INVALID, self._why_unmatched(pattern, list(sizes)))
            merged.update(found)
        self.merged = tuple(sorted(merged))
        if unshared := sorted(merged.difference(self._shared(sizes))):
            raise UsageError(
                Reason.CONFIG_INVALID,
                f"merged_buffers has {some_of(unshared)}, but only dense, unsharded buffers of "
                f"{MAX_PAYLOAD_BYTES >> 20} MiB in total can be merged; hold larger or sharded "
                'state as frozen parameters, and pass frozen_weights="shared"',
            )

    def read_ahead(self) -> bool:
        """On a GPU, starts the copy for a `read` at the next step. Returns whether it did."""
        tensors = (*self.module.buffers(), *itertools.islice(self.module.parameters(), 1))
        if is_late := any(has_streams(x.device) for x in tensors):
            self._start_copy(self._shared(self._sizes()))
        return is_late

    def read(self, *, was_started: bool = False) -> tuple[dict[str, torch.Tensor], list[str]]:
        """Returns CPU copies by name, and the names of the buffers that cannot be shared.

        It cannot share sharded, sparse or uninitialized buffers, dtypes that safetensors lacks, or
        the largest buffers if all together exceed ``MAX_PAYLOAD_BYTES``.

        Args:
            was_started: whether to use the copy of `read_ahead`, unless a write has outdated it.
        """
        sizes = self._sizes()
        if not was_started or self._started is None:
            self._start_copy(self._shared(sizes))
        copies = self._finish_copy()
        return copies, [name for name in sizes if name not in copies]

    def write(self, tensors: Mapping[str, torch.Tensor]) -> None:
        """Overwrites the buffers of these names in place; those that do not fit are reported."""
        buffers = persistent_buffers(self.module)
        unfit = []
        self._started = None
        targets = []
        sources = []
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
                targets.append(local_tensor(buffer))
                sources.append(values)
        write_small(targets, sources)
        if unfit:
            _LOG.warning(
                "the run's buffers %s are missing from this model or have another shape here; "
                "they are not loaded",
                some_of(sorted(unfit)),
            )

    def _sizes(self) -> dict[str, int | None]:
        """Returns the bytes of each buffer, or None for one that cannot be shared."""
        buffers = persistent_buffers(self.module).items()
        return {name: buffer.nbytes if _is_plain(buffer) else None for name, buffer in buffers}

    def _start_copy(self, names: Collection[str]) -> None:
        buffers = persistent_buffers(self.module)
        held = [name for name in names if name in buffers]
        self._started = held, LateCopy(local_tensor(buffers[name]) for name in held)

    def _finish_copy(self) -> dict[str, torch.Tensor]:
        assert self._started is not None, "started"
        names, copy = self._started
        self._started = None
        return dict(zip(names, copy.result(), strict=True))

    def _shared(self, sizes: Mapping[str, int | None]) -> list[str]:
        """Returns the names that fit into a set: the merged ones, and then the smallest."""
        merged = set(self.merged)
        room = MAX_PAYLOAD_BYTES - sum(
            _HEADER_BYTES_PER_TENSOR + len(name.encode()) for name in sizes
        )
        room -= sum(len(name.encode()) for name in merged)
        ranked = sorted((name not in merged, n, name) for name, n in sizes.items() if n is not None)
        totals = itertools.accumulate(num_bytes for _, num_bytes, _ in ranked)
        return [name for (*_, name), total in zip(ranked, totals, strict=True) if total <= room]

    def _why_unmatched(self, pattern: str, names: list[str]) -> str:
        if _matching(pattern, [plain_name(name) for name, _ in self.module.named_parameters()]):
            remedy = (
                "it names a parameter. Trainable ones are always merged, and frozen ones with "
                'frozen_weights="shared"'
            )
        elif _matching(pattern, [plain_name(name) for name, _ in self.module.named_buffers()]):
            remedy = "register that buffer with persistent=True"
        elif names:
            remedy = f"use names such as {some_of(names)}, or patterns with *"
        else:
            remedy = "the model has none, so leave it out"
        return f"merged_buffers has {pattern!r}, which matches no persistent buffer; {remedy}"


def buffers_of(parameters: object, merged: str | Collection[str] = ()) -> ModuleBuffers | None:
    """The buffers of a module or an island; None for a user's own ``Parameters``.

    Raises:
        UsageError: as `ModuleBuffers.merge`; ``CONFIG_CONFLICT`` if there is no module to merge.
    """
    buffers = getattr(parameters, "buffers", None)
    if isinstance(parameters, ModuleParameters):
        buffers = ModuleBuffers(parameters.module)
    if isinstance(buffers, ModuleBuffers):
        if merged:
            buffers.merge([merged] if isinstance(merged, str) else merged)
        return buffers
    if merged:
        raise UsageError(
            Reason.CONFIG_CONFLICT, "merged_buffers needs an nn.Module as the model; leave it out"
        )
    return None


def _matching(pattern: str, names: Collection[str]) -> list[str]:
    """Returns the names that match a pattern, which may begin with the prefix of a wrapper."""
    for own in dict.fromkeys(x.removed(plain_name(pattern)) for x in KNOWN_PREFIXES):
        if found := [own] if own in names else [x for x in names if fnmatchcase(x, own)]:
            return found
    return []


def _is_plain(buffer: torch.Tensor) -> bool:
    """Whether this process holds all values of a buffer, in a form that safetensors can store."""
    is_whole = all(placement.is_replicate() for placement in getattr(buffer, "placements", ()))
    if nn.parameter.is_lazy(buffer) or not is_whole or buffer.is_meta:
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
