"""Pickle-free checkpoints with ``torch.distributed.checkpoint`` (DCP).

DCP's default format pickles its metadata and all non-tensor values. Here DCP plans, writes and
reshards only tensors, in its safetensors storage. Everything else is stored as a JSON *outline*
that refers to the tensors by name.

DCP loads in place, into the result of ``state_dict()``. A learner has no state before it joins and
accepts none afterwards, so unsharded tensors take their shapes from the checkpoint.
"""

import contextlib
import shutil
import warnings
from collections.abc import Collection, Iterator, Mapping
from pathlib import Path

import torch
import torch.distributed as dist
from safetensors import SafetensorError
from torch import nn
from torch.distributed.checkpoint.api import CheckpointException
from torch.distributed.checkpoint.hf_storage import (
    HuggingFaceStorageReader,
    HuggingFaceStorageWriter,
)
from torch.distributed.checkpoint.metadata import TensorStorageMetadata
from torch.distributed.checkpoint.state_dict import StateDictOptions, get_state_dict, set_state_dict
from torch.distributed.checkpoint.state_dict_loader import load
from torch.distributed.checkpoint.state_dict_saver import save
from torch.distributed.checkpoint.stateful import Stateful
from torch.distributed.tensor import DTensor
from torch.optim import Optimizer

from decoupled_diloco import presence
from decoupled_diloco.errors import DilocoError, Reason, UsageError, conflict, invalid
from decoupled_diloco.files import fsync_path, storage_errors
from learner_client.checkpoint.outline import flatten, unflatten
from learner_client.model.tensors import decoded, is_encoded, write_values

_Tensors = dict[str, torch.Tensor]


def save_checkpoint(
    folder: Path, model: nn.Module, optimizer: Optimizer, **others: Stateful
) -> None:
    """Writes a checkpoint atomically. Call it between steps, on every rank.

    Args:
        folder: a folder that does not exist yet, on a file system that all ranks share.
        model: a plain, DDP or FSDP2 model.
        optimizer: the model's optimizer.
        **others: objects saved per rank, such as the learner, loader and scheduler. Their states
            may contain tensors, numbers, strings, None, lists, tuples and dicts.

    Raises:
        UsageError: ``CONFIG_CONFLICT`` if the folder exists, ``CONFIG_INVALID`` for a value
            that only a pickle could hold.
        DilocoError: ``STORAGE_FAILED`` or ``DISK_FULL``.
    """
    if presence.exists(folder):
        raise conflict(f"{folder} exists; name a new folder")
    with _prevent_step(optimizer):
        states = _shared_states(model, optimizer)
    states |= {_key_of(name, _rank()): other.state_dict() for name, other in others.items()}
    tensors: _Tensors = {}
    for name, state in states.items():
        tensors |= flatten(name, state)
    # Tensor subclasses, such as quantized ones, are stored as their plain values.
    tensors = {key: decoded(tensor) for key, tensor in tensors.items()}
    _untie(tensors)
    partial = folder.with_name(f".{folder.name}.partial")
    with _convert_errors(folder, "writing"):
        if _rank() == 0:
            shutil.rmtree(partial, ignore_errors=True)
        _barrier()
        save(tensors, storage_writer=HuggingFaceStorageWriter(str(partial), save_distributed=True))
        if _rank() == 0:
            partial.rename(folder)
            fsync_path(folder.parent)
        _barrier()


def load_checkpoint(
    folder: Path, model: nn.Module, optimizer: Optimizer, **others: Stateful
) -> None:
    """Loads what `save_checkpoint` wrote. Call it on every rank, before entering the learner.

    The model and optimizer may be sharded differently than when saved. ``others`` may be a subset
    of the saved objects, and must have been saved by at least as many ranks.

    Raises:
        UsageError: ``CONFIG_INVALID`` if an object is missing from the checkpoint or the checkpoint
            is in DCP's default format, ``LAYOUT_MISMATCH`` if it belongs to another model.
        DilocoError: ``STORAGE_FAILED``. The model may then be partly overwritten.
    """
    names = {"model", "optimizer", *(_key_of(name, _rank()) for name in others)}
    reader = HuggingFaceStorageReader(str(folder))
    with _convert_errors(folder, "reading"):
        all_metadata = reader.read_metadata().state_dict_metadata
        stored = {
            key: metadata
            for key, metadata in all_metadata.items()
            if isinstance(metadata, TensorStorageMetadata) and key.partition("/")[0] in names
        }
    _check_ranks(folder, others, all_metadata)
    if missing := sorted(names - stored.keys()):
        raise invalid(
            f"{folder} has no {', '.join(missing)}; give a folder that save_checkpoint wrote with "
            "these (DCP's default format is a pickle, and is not read)"
        )
    live: _Tensors = {}
    for name, state in _shared_states(model, optimizer).items():
        # The key `name` holds the outline, whose size must come from the checkpoint.
        live |= {key: x for key, x in flatten(name, state).items() if key != name}
    _check_model(folder, live, stored)
    tensors = {
        key: decoded(live[key])
        if key in live
        else torch.empty(metadata.size, dtype=metadata.properties.dtype, device="cpu")
        for key, metadata in stored.items()
    }
    with _convert_errors(folder, "reading"):
        load(tensors, storage_reader=reader)
    for key in tensors.keys() & live:
        if is_encoded(live[key]):  # A tensor subclass, of which DCP has filled a plain copy.
            write_values(live[key], tensors[key])
            tensors[key] = live[key]
    states = {name: unflatten(name, tensors) for name in names}
    set_state_dict(
        model,
        optimizer,
        model_state_dict=states["model"],
        optim_state_dict=states["optimizer"],
        options=StateDictOptions(strict=False),  # A parameter that was never trained has no state.
    )
    for name, other in others.items():
        other.load_state_dict(states[_key_of(name, _rank())])


def _shared_states(model: nn.Module, optimizer: Optimizer) -> dict[str, object]:
    return dict(zip(("model", "optimizer"), get_state_dict(model, optimizer), strict=True))


@contextlib.contextmanager
def _prevent_step(optimizer: Optimizer) -> Iterator[None]:
    """Stops DCP from stepping a stateless optimizer, which it does unless it finds a gradient.

    The learner's hook would count that step. With plain SGD this would happen at every checkpoint.
    """
    parameters = [p for group in optimizer.param_groups for p in group["params"]]
    if optimizer.state or any(p.grad is not None for p in parameters):
        yield
        return
    smallest = min(parameters, key=torch.numel)
    smallest.grad = torch.zeros_like(smallest)
    try:
        yield
    finally:
        smallest.grad = None


def _untie(tensors: _Tensors) -> None:
    """Clones tensors that share memory, such as tied weights, which safetensors rejects."""
    seen: set[int] = set()
    for key, tensor in tensors.items():
        local = tensor.to_local() if isinstance(tensor, DTensor) else tensor
        if (address := local.untyped_storage().data_ptr()) in seen:
            tensors[key] = tensor.clone()
        seen.add(address)


def _check_ranks(folder: Path, others: Collection[str], keys: Collection[str]) -> None:
    """Raises on every rank if added ranks have no saved state, so that no rank hangs."""
    last_rank = dist.get_world_size() - 1 if dist.is_initialized() else 0
    saved = [name for name in others if _key_of(name, 0) in keys]
    if incomplete := [name for name in saved if _key_of(name, last_rank) not in keys]:
        raise invalid(
            f"{folder} has {', '.join(incomplete)} for fewer than {last_rank + 1} ranks; load "
            "model and optimizer alone"
        )


def _check_model(folder: Path, live: _Tensors, stored: Mapping[str, TensorStorageMetadata]) -> None:
    ours = {(key, tensor.shape) for key, tensor in live.items()}
    theirs = {(key, metadata.size) for key, metadata in stored.items()}
    if differing := sorted({key for key, _ in ours ^ theirs if key.startswith("model/")}):
        raise UsageError(
            Reason.LAYOUT_MISMATCH,
            f"{folder} belongs to another model: it differs in {', '.join(differing[:3])}; start "
            "without it, or with that model",
        )


@contextlib.contextmanager
def _convert_errors(folder: Path, doing: str) -> Iterator[None]:
    """Converts DCP's errors to ``DilocoError``. DCP's own do not derive from ``Exception``."""
    with storage_errors(folder, doing), warnings.catch_warnings():
        warnings.filterwarnings("ignore", "torch.distributed is disabled")
        try:
            yield
        except (CheckpointException, SafetensorError) as error:
            raise DilocoError(
                Reason.STORAGE_FAILED, f"{doing} {folder} failed: {error}", path=folder
            ) from error


def _key_of(name: str, rank: int) -> str:
    """Returns a name unique to a rank, because DCP deduplicates equal names."""
    return f"{name}@rank{rank}"


def _rank() -> int:
    return dist.get_rank() if dist.is_initialized() else 0


def _barrier() -> None:
    if dist.is_initialized():
        dist.barrier()
