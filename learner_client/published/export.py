"""Writes a published model as safetensors, in the file layout of Hugging Face checkpoints."""

from __future__ import annotations

import json
import os
import re
from collections.abc import Callable, Iterator
from functools import partial
from pathlib import Path
from typing import BinaryIO, Final

import safetensors
import torch

from decoupled_diloco.errors import Reason, UsageError
from learner_client.checkpoint.files import fsync_path, storage_errors
from learner_client.errors import some_of
from learner_client.model.safetensors_io import Entry, iter_file
from learner_client.published.model import PublishedModel

MODEL_FILE: Final = "model.safetensors"
INDEX_FILE: Final = "model.safetensors.index.json"
MAX_SHARD_BYTES: Final = 5 * 10**9

_WEIGHTS: Final = re.compile(r"model(-\d{5,}-of-\d{5,})?\.safetensors")


def write_export(
    model: PublishedModel,
    directory: Path,
    *,
    as_float32: bool = False,
    max_shard_bytes: int = MAX_SHARD_BYTES,
) -> list[Path]:
    """Writes ``model.safetensors``, or shards and their index, with one tensor in memory at a time.

    Weights that the directory holds under these names are replaced once all new files are
    complete. Other files are left alone.

    Args:
        model: what to write.
        directory: created where missing.
        as_float32: write floating-point tensors in fp32 rather than in the model's dtypes.
        max_shard_bytes: most bytes of tensors in one file; a larger tensor gets its own file.

    Returns:
        The files written.

    Raises:
        UsageError: CONFIG_CONFLICT where the export would replace the base model that it needs.
        DilocoError: DISK_FULL, STORAGE_FAILED.
    """
    shards = _sharded(_entries(model, as_float32), max_shard_bytes)
    metadata = {
        "format": "pt",
        "diloco_run_id": model.run_id,
        "diloco_global_step": str(model.global_step),
    }
    writers: dict[str, Callable[[BinaryIO], object]] = {
        name: partial(_write_safetensors, entries, metadata) for name, entries in shards.items()
    }
    if len(shards) > 1:
        writers[INDEX_FILE] = lambda file: file.write(_index(shards))
    with storage_errors(directory, "writing"):
        directory.mkdir(parents=True, exist_ok=True)
        old = [path for path in directory.iterdir() if _WEIGHTS.fullmatch(path.name)]
        _check_no_base_model(model, old)
        _replace(directory, writers, old)
    return [directory / name for name in writers]


def _entries(model: PublishedModel, as_float32: bool) -> Iterator[Entry]:
    for spec in model.layout.tensors:
        dtype = torch.float32 if as_float32 else getattr(torch, spec.dtype)
        for name in (spec.name, *spec.aliases):
            yield Entry(name, spec.shape, dtype, partial(model.parameter, spec, dtype))
    for name, tensor in sorted(model.buffers.items()):
        dtype = torch.float32 if as_float32 and tensor.is_floating_point() else tensor.dtype
        yield Entry(name, tuple(tensor.shape), dtype, partial(tensor.to, dtype))


def _sharded(entries: Iterator[Entry], max_shard_bytes: int) -> dict[str, list[Entry]]:
    """Fills files in order; returns their tensors by file name."""
    shards: list[list[Entry]] = []
    room = 0
    for entry in entries:
        if not shards or entry.num_bytes > room:
            shards.append([])
            room = max_shard_bytes
        shards[-1].append(entry)
        room -= entry.num_bytes
    if len(shards) == 1:
        return {MODEL_FILE: shards[0]}
    return {
        f"model-{number:05d}-of-{len(shards):05d}.safetensors": shard
        for number, shard in enumerate(shards, start=1)
    }


def _index(shards: dict[str, list[Entry]]) -> bytes:
    total = sum(entry.num_bytes for entries in shards.values() for entry in entries)
    files = {entry.name: name for name, entries in shards.items() for entry in entries}
    index = {"metadata": {"total_size": total}, "weight_map": files}
    return (json.dumps(index, indent=2) + "\n").encode()


def _write_safetensors(entries: list[Entry], metadata: dict[str, str], file: BinaryIO) -> None:
    """Streams the tensors; the safetensors library needs all of them in memory."""
    file.writelines(iter_file(entries, metadata))


def _check_no_base_model(model: PublishedModel, old: list[Path]) -> None:
    """An export that lacks tensors must not replace what may be their only copy."""
    lacking = [*model.unshared, *model.omitted_buffers]
    for path in old if lacking else ():
        try:
            with safetensors.safe_open(path, "pt") as file:
                held = set(file.keys())
        except safetensors.SafetensorError:
            continue
        if lost := [name for name in lacking if name in held]:
            raise UsageError(
                Reason.CONFIG_CONFLICT,
                f"{path} holds {some_of(lost)}, which the run does not hold, and the export would "
                "replace that file; export into another directory",
                path=path,
            )


def _replace(
    directory: Path, writers: dict[str, Callable[[BinaryIO], object]], old: list[Path]
) -> None:
    """Writes all files under temporary names, then renames them, the index last."""
    temporary = {name: directory / f".{name}.{os.getpid()}.tmp" for name in writers}
    try:
        for name, write in writers.items():
            with temporary[name].open("wb") as file:
                write(file)
            fsync_path(temporary[name])
        # Without an index, a crash between two renames leaves no loadable mix of two exports.
        (directory / INDEX_FILE).unlink(missing_ok=True)
        for name, path in temporary.items():
            path.replace(directory / name)
        for path in old:
            if path.name not in writers:
                path.unlink(missing_ok=True)
        fsync_path(directory)
    finally:
        for path in temporary.values():
            path.unlink(missing_ok=True)
