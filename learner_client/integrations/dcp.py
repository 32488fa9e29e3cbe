"""Checkpoints by ``torch.distributed.checkpoint`` (DCP), without pickle files (extra `dcp`).

DCP's default format unpickles its metadata and every value that is no tensor. Here DCP plans,
writes and reshards tensors alone, through its safetensors storage; all else is an *outline* in
JSON that names them.

DCP also loads in place, into what ``state_dict()`` returns. A learner has no state before it has
joined, and takes none afterwards: so what is not sharded gets its shape from the checkpoint.
"""

from __future__ import annotations

import contextlib
import json
import shutil
import warnings
from collections.abc import Collection, Iterator, Mapping
from pathlib import Path
from typing import Any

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
from torch.distributed.checkpoint.state_dict import (
    StateDictOptions,
    get_state_dict,
    set_state_dict,
)
from torch.distributed.checkpoint.state_dict_loader import load
from torch.distributed.checkpoint.state_dict_saver import save
from torch.distributed.checkpoint.stateful import Stateful
from torch.distributed.tensor import DTensor
from torch.optim import Optimizer

from decoupled_diloco.errors import DilocoError, Reason, UsageError
from learner_client.checkpoint.files import fsync_path, storage_errors

_Tensors = dict[str, torch.Tensor]


def save_checkpoint(
    folder: Path, model: nn.Module, optimizer: Optimizer, **others: Stateful
) -> None:
    """Writes a checkpoint, whole or not at all. Between two steps, on every rank.

    Args:
        folder: a new one, on a file system that all ranks share.
        model: plain, DDP or FSDP2.
        optimizer: its optimizer.
        **others: learner, loader, scheduler and the like, kept per rank. Their states consist of
            tensors, numbers, strings, None, lists, tuples and dicts.

    Raises:
        UsageError: ``CONFIG_CONFLICT`` where the folder exists, ``CONFIG_INVALID`` for a value
            that only a pickle could hold.
        DilocoError: ``STORAGE_FAILED`` or ``DISK_FULL``.
    """
    if folder.exists():
        raise UsageError(Reason.CONFIG_CONFLICT, f"{folder} exists; name a new folder")
    with _unstepped(optimizer):
        states = _shared_states(model, optimizer)
    states |= {_own(name): other.state_dict() for name, other in others.items()}
    tensors: _Tensors = {}
    for name, state in states.items():
        text = json.dumps(_outline(state, name, tensors))
        tensors[name] = torch.frombuffer(bytearray(text.encode()), dtype=torch.uint8)
    _untie(tensors)
    partial = folder.with_name(f".{folder.name}.partial")
    with _dcp_errors(folder, "writing"):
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
    """Goes back to what `save_checkpoint` wrote. Before the learner is entered, on every rank.

    Model and optimizer may be sharded otherwise than they were; ``others`` may be fewer, and
    need at least as many ranks to have saved them.

    Raises:
        UsageError: ``CONFIG_INVALID`` where something is not in the checkpoint, or it is in DCP's
            default format; ``LAYOUT_MISMATCH`` where it is of another model.
        DilocoError: ``STORAGE_FAILED``; the model may then be overwritten in part.
    """
    names = {"model", "optimizer", *map(_own, others)}
    reader = HuggingFaceStorageReader(str(folder))
    with _dcp_errors(folder, "reading"):
        entries = reader.read_metadata().state_dict_metadata
        stored = {
            key: entry
            for key, entry in entries.items()
            if isinstance(entry, TensorStorageMetadata) and key.partition("/")[0] in names
        }
    _check_ranks(folder, others, entries)
    if missing := sorted(names - stored.keys()):
        raise UsageError(
            Reason.CONFIG_INVALID,
            f"{folder} has no {', '.join(missing)}; give a folder that save_checkpoint wrote with "
            "these (DCP's default format is a pickle, and is not read)",
        )
    live: _Tensors = {}
    for name, state in _shared_states(model, optimizer).items():
        _outline(state, name, live)
    _check_model(folder, live, stored)
    tensors = {
        key: live[key] if key in live else torch.empty(entry.size, dtype=entry.properties.dtype)
        for key, entry in stored.items()
    }
    with _dcp_errors(folder, "reading"):
        load(tensors, storage_reader=reader)
    states = {name: _filled(json.loads(tensors[name].numpy().tobytes()), tensors) for name in names}
    set_state_dict(
        model,
        optimizer,
        model_state_dict=states["model"],
        optim_state_dict=states["optimizer"],
        options=StateDictOptions(strict=False),  # a parameter that was never trained has no state
    )
    for name, other in others.items():
        other.load_state_dict(states[_own(name)])


def _shared_states(model: nn.Module, optimizer: Optimizer) -> dict[str, object]:
    return dict(zip(("model", "optimizer"), get_state_dict(model, optimizer), strict=True))


@contextlib.contextmanager
def _unstepped(optimizer: Optimizer) -> Iterator[None]:
    """Keeps DCP from stepping an optimizer that has no state, as it does unless it sees a gradient.

    A learner's hook would count that step, and with plain SGD at every checkpoint.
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
    """Copies what shares memory, as tied weights do: safetensors refuses that."""
    seen: set[int] = set()
    for key, tensor in tensors.items():
        local = tensor.to_local() if isinstance(tensor, DTensor) else tensor
        if (address := local.untyped_storage().data_ptr()) in seen:
            tensors[key] = tensor.clone()
        seen.add(address)


def _check_ranks(folder: Path, others: Collection[str], keys: Collection[str]) -> None:
    """Refuses on every rank what only the added ranks would miss, while the others wait."""
    last = dist.get_world_size() - 1 if dist.is_initialized() else 0
    if short := [name for name in others if _of(name, 0) in keys and _of(name, last) not in keys]:
        raise UsageError(
            Reason.CONFIG_INVALID,
            f"{folder} has {', '.join(short)} of fewer than {last + 1} ranks; load model and "
            "optimizer alone",
        )


def _check_model(folder: Path, live: _Tensors, stored: Mapping[str, TensorStorageMetadata]) -> None:
    ours = {(key, tensor.shape) for key, tensor in live.items()}
    theirs = {(key, entry.size) for key, entry in stored.items()}
    if differing := sorted({key for key, _ in ours ^ theirs if key.startswith("model/")}):
        raise UsageError(
            Reason.LAYOUT_MISMATCH,
            f"{folder} is of another model: it differs in {', '.join(differing[:3])}; start "
            "without it, or with that model",
        )


def _outline(value: object, path: str, tensors: _Tensors) -> object:
    """``value`` fit for JSON; its tensors go into ``tensors``, under their paths."""
    match value:
        case None | int() | float() | str():
            return value
        case torch.Tensor() if path not in tensors:
            tensors[path] = value.contiguous()
            return {"tensor": path}
        case list():
            return [_outline(item, f"{path}/{i}", tensors) for i, item in enumerate(value)]
        case tuple():
            return {"tuple": _outline(list(value), path, tensors)}
        case Mapping() if all(isinstance(key, str | int) for key in value):
            # As pairs: JSON would turn keys into strings.
            return {"dict": [[k, _outline(v, f"{path}/{k}", tensors)] for k, v in value.items()]}
    raise UsageError(
        Reason.CONFIG_INVALID,
        f"{path} is a {type(value).__name__} that only a pickle could hold; let state_dict return "
        "tensors, numbers, strings, None, lists, tuples and dicts",
    )


def _filled(outline: object, tensors: _Tensors) -> Any:  # noqa: ANN401 - whatever was saved
    """The inverse of `_outline`."""
    match outline:
        case {"tensor": path}:
            return tensors[path]
        case {"tuple": items}:
            return tuple(_filled(items, tensors))
        case {"dict": pairs}:
            return {key: _filled(item, tensors) for key, item in pairs}
        case list():
            return [_filled(item, tensors) for item in outline]
    return outline


@contextlib.contextmanager
def _dcp_errors(folder: Path, doing: str) -> Iterator[None]:
    """DCP's failures as ours: its own is no ``Exception``, and passes most handlers."""
    with storage_errors(folder, doing), warnings.catch_warnings():
        warnings.filterwarnings("ignore", "torch.distributed is disabled")
        try:
            yield
        except (CheckpointException, SafetensorError) as error:
            raise DilocoError(
                Reason.STORAGE_FAILED, f"{doing} {folder} failed: {error}", path=folder
            ) from error


def _own(name: str) -> str:
    """A name of this rank alone: of equal names, DCP keeps one."""
    return _of(name, _rank())


def _of(name: str, rank: int) -> str:
    return f"{name}@rank{rank}"


def _rank() -> int:
    return dist.get_rank() if dist.is_initialized() else 0


def _barrier() -> None:
    if dist.is_initialized():
        dist.barrier()
