"""Reads, writes and compares the persistent buffers of a module, such as BatchNorm statistics."""

import itertools
import json
import logging
import math
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass
from fnmatch import fnmatchcase
from functools import cache
from typing import Any, Final

import safetensors.torch
import torch
from torch import Tensor, nn

from decoupled_diloco.errors import conflict, invalid
from decoupled_diloco.storage.buffer_sets import (
    MAX_PAYLOAD_BYTES,
    BufferSet,
    FloatArrays,
    not_safetensors,
)
from decoupled_diloco.values.versions import digest_of
from learner_client.compat.prefixes import KNOWN_PREFIXES
from learner_client.errors import some_of
from learner_client.model.devices import LateCopy, has_streams, write_small
from learner_client.model.parameters import ModuleParameters, plain_name
from learner_client.model.tensors import is_dense, local_tensor
from learner_client.private_names import has_names, private_name

_LOG = logging.getLogger("learner_client")

_HEADER_BYTES_PER_TENSOR: Final = 256
"""Upper bound on a tensor's description in a safetensors header, without its name."""

_MAX_SAMPLES: Final = 4096
_MIN_DISTANCE: Final = 0.25
"""The share of a buffer's scale by which two learners must differ."""
_MIN_CHANGES: Final = 2.0
"""The multiple of a buffer's usual change per full sync by which two learners must differ."""
_MIN_STREAK: Final = 3
_SMOOTHING: Final = 0.25
_SIGNLESS: Final = frozenset({"_u", "_v", "weight_u", "weight_v"})
"""The singular vectors of spectral normalization, whose signs have no effect."""
_MIN_TESTED: Final = 4
_MIN_T_VALUE: Final = 5.0
"""The t statistic from which a correlation is no accident."""


@dataclass(slots=True)
class _Trend:
    """A buffer's mean squared change per full sync, and the comparisons in a row that it failed."""

    change: float
    streak: int = 0


class DriftCheck:
    """Compares samples of this learner's buffers with a peer's from the same full sync.

    Statistics of like data differ between learners about as much as they change between two full
    syncs. A buffer has drifted if the difference is well above that, and large for its scale, in
    several comparisons in a row. Single numbers are not judged, because they may count steps.
    """

    def __init__(self) -> None:
        self._own: dict[int, dict[str, Tensor]] = {}
        self._trends: dict[str, _Trend] = {}
        self._compared = -1

    @property
    def has_changes(self) -> bool:
        """Whether any buffer has changed in training. If not, there is nothing to compare."""
        return bool(self._trends)

    def observe(self, full_sync: int, tensors: Mapping[str, Tensor]) -> None:
        """Samples this learner's unmerged buffers, on the CPU, at the start of a full sync."""
        samples = {name: _sample(x) for name, x in tensors.items() if _is_judged(name, x)}
        last = max(self._own, default=full_sync)
        before = self._own.get(last, {})
        for name, values in samples.items():
            change = _squared_distance(values, before.get(name))
            if change or name in self._trends:
                trend = self._trends.setdefault(name, _Trend(change))
                trend.change += _SMOOTHING * (change - trend.change)
        # A peer's set may still be arriving, and then the run serves the previous sync's set.
        self._own = {last: before, full_sync: samples}

    def compare(self, full_sync: int, tensors: Mapping[str, Tensor]) -> list[str]:
        """Compares the run's buffers of a full sync, and returns the names that have drifted."""
        own = self._own.get(full_sync, {}) if full_sync != self._compared else {}
        self._compared = full_sync
        for name in self._trends.keys() & own.keys() & tensors.keys():
            # The run's set may be this learner's own, which says nothing.
            if distance := _squared_distance(own[name], _sample(tensors[name])):
                trend = self._trends[name]
                least = _MIN_DISTANCE**2 * _squared_scale(name, own)
                is_far = distance > max(least, _MIN_CHANGES**2 * trend.change)
                trend.streak = trend.streak + 1 if is_far else 0
        return [name for name, trend in self._trends.items() if trend.streak >= _MIN_STREAK]


def is_deliberate(own: Tensor, other: Tensor) -> bool:
    """Whether a script's value of a constant is a setting, rather than a placeholder or a draw.

    All zeros and all ones are placeholders. A table that a formula gives, such as rotary
    frequencies, keeps its pattern when a hyperparameter changes, whereas two draws are unrelated.
    """
    if own.shape != other.shape or not own.numel():
        return False
    real = [torch.view_as_real(side) if side.is_complex() else side for side in (own, other)]
    # A mask may consist of zeros and infinities, which `_sample` would not tell apart.
    finite = [side.float().nan_to_num(0.0, 2.0, -2.0) for side in real]
    samples = torch.stack([_sample(side) for side in finite]).double()
    if not samples[0].any() or samples[0].eq(1).all():
        return False
    if own.numel() < _MIN_TESTED or samples.eq(samples[:, :1]).all():
        return True
    explained = float(torch.corrcoef(samples)[0, 1]) ** 2
    return explained * (samples.shape[1] - 2) >= _MIN_T_VALUE**2 * (1 - explained)


def _is_judged(name: str, tensor: Tensor) -> bool:
    is_vector = tensor.is_floating_point() and tensor.numel() > 1
    return is_vector and name.rpartition(".")[2] not in _SIGNLESS


def _sample(tensor: Tensor) -> Tensor:
    """Returns a copy of evenly spaced elements in fp32, with zeros for those that are infinite."""
    flat = tensor.reshape(-1)
    step = math.ceil(len(flat) / _MAX_SAMPLES) | 1  # Odd, so that it does not stay in one column.
    return flat[::step].float().nan_to_num(0.0, 0.0, 0.0)


def _mean_square(values: Tensor) -> float:
    return float(values.square().mean())


def _squared_distance(values: Tensor, other: Tensor | None) -> float:
    return 0.0 if other is None or other.shape != values.shape else _mean_square(values - other)


def _squared_scale(name: str, samples: Mapping[str, Tensor]) -> float:
    """Returns a buffer's squared scale: its mean square, or for a running mean, the variance."""
    variance = samples.get(name.removesuffix("_mean") + "_var") if name.endswith("_mean") else None
    return _mean_square(samples[name]) if variance is None else float(variance.mean())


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


def running_statistics(model: nn.Module) -> dict[str, torch.Tensor]:
    """Returns those `persistent_buffers` that belong to torch's batch and instance norm layers."""
    layers = [module for module in model.modules() if isinstance(module, _norm_layer())]
    held = {id(buffer) for layer in layers for buffer in (layer.running_mean, layer.running_var)}
    return {name: x for name, x in persistent_buffers(model).items() if id(x) in held}


@cache
def _norm_layer() -> Any:  # noqa: ANN401 - a private class
    without = "running statistics are averaged only if merged_buffers names them"
    return private_name("torch.nn.modules.batchnorm:_NormBase", without=without) or ()


@cache
def _knows_persistence() -> bool:
    without = "buffers are neither shared nor saved"
    return has_names(nn.Module(), ["_non_persistent_buffers_set"], "torch", without=without)


class ModuleBuffers:
    """The persistent buffers of a module. They are looked up anew, since modules may rebind them.

    Args:
        module: the model, without the trainer's wrappers.

    Attributes:
        merged: names of the buffers that are averaged over the learners.
        reserved_bytes: the room in a set that its description for exports takes.
    """

    def __init__(self, module: nn.Module) -> None:
        self.module = module
        self.merged: tuple[str, ...] = ()
        self.reserved_bytes = 0
        self._statistics = list(running_statistics(module))
        self._started: tuple[list[str], LateCopy] | None = None

    def __bool__(self) -> bool:
        """Whether the model has any persistent buffers."""
        return bool(self._sizes())

    def merge(self, patterns: Collection[str]) -> None:
        """Sets `merged` to the running statistics, and what names or shell-style patterns match.

        Raises:
            UsageError: ``CONFIG_INVALID`` if a pattern matches nothing, or a buffer that cannot be
                shared.
        """
        sizes = self._sizes()
        merged: set[str] = set()
        for pattern in patterns:
            if not (found := _matching(pattern, sizes)):
                raise invalid(self._why_unmatched(pattern, list(sizes)))
            merged.update(found)
        self.merged = tuple(sorted(merged))
        if unshared := sorted(merged.difference(self._shared(sizes))):
            raise invalid(
                f"merged_buffers has {some_of(unshared)}, but only dense, unsharded buffers of "
                f"{MAX_PAYLOAD_BYTES >> 20} MiB in total can be merged; hold larger or sharded "
                'state as frozen parameters, and pass frozen_weights="shared"'
            )
        self.merged = tuple(sorted(merged | {*self._statistics} & {*self._shared(sizes)}))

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
            # An expanded buffer cannot be written in place, and is usually a constant.
            elif 0 in buffer.stride() and buffer.numel() > 1:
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
        room = MAX_PAYLOAD_BYTES - self.reserved_bytes - sum(len(name.encode()) for name in merged)
        room -= sum(_HEADER_BYTES_PER_TENSOR + len(name.encode()) for name in sizes)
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
        buffers.merge([merged] if isinstance(merged, str) else merged)
        return buffers
    if merged:
        raise conflict("merged_buffers needs an nn.Module as the model; leave it out")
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
    return is_whole and is_dense(buffer) and _is_known(buffer.dtype)


@cache
def _is_known(dtype: torch.dtype) -> bool:
    """Whether the installed safetensors writes and reads a dtype."""
    try:
        sample = torch.empty(1, dtype=dtype, device="cpu")
        safetensors.torch.load(safetensors.torch.save({"sample": sample}))
    except safetensors.SafetensorError, KeyError, ValueError, RuntimeError:
        return False
    return True


# Converts a model's persistent buffers to and from a `BufferSet`.


def encode_buffers(
    tensors: Mapping[str, torch.Tensor],
    global_step: int,
    omitted: Sequence[str] = (),
    merged: Sequence[str] = (),
    export_names: str = "",
) -> BufferSet:
    """Encodes contiguous CPU tensors, and the metadata that `BufferSet` reads."""
    lists = {"omitted": omitted, "merged": merged}
    metadata = {key: json.dumps(list(names)) for key, names in lists.items() if names}
    metadata |= {"export": export_names} if export_names else {}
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
