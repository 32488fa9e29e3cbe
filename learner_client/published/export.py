"""Writes a published model as safetensors, in the file layout of Hugging Face checkpoints."""

from __future__ import annotations

import json
import os
import re
from collections.abc import Collection, Iterable, Iterator, Mapping
from contextlib import ExitStack
from functools import partial
from pathlib import Path
from typing import Final

import safetensors
import torch

from decoupled_diloco.errors import Reason, UsageError
from decoupled_diloco.storage import objects
from decoupled_diloco.storage.files import fsync_path, storage_errors
from decoupled_diloco.values.urls import Url
from learner_client.errors import some_of
from learner_client.model.safetensors_io import Entry, iter_file
from learner_client.published.model import PublishedModel

MODEL_FILE: Final = "model.safetensors"
INDEX_FILE: Final = "model.safetensors.index.json"
MAX_SHARD_BYTES: Final = 5 * 10**9

_MAX_HEADER_BYTES: Final = 10**8
_WEIGHTS: Final = re.compile(r"model(-\d{5,}-of-\d{5,})?\.safetensors")


def write_export(
    model: PublishedModel,
    directory: Path | Url,
    *,
    as_float32: bool = False,
    max_shard_bytes: int = MAX_SHARD_BYTES,
) -> list[Path | Url]:
    """Writes ``model.safetensors``, or shards and their index, with one tensor in memory at a time.

    Weights that the directory holds under these names are replaced once all new files are
    complete. Other files are left alone.

    Args:
        model: what to write.
        directory: created where missing, or a folder in object storage.
        as_float32: write floating-point tensors in fp32 rather than in the model's dtypes.
        max_shard_bytes: most bytes of tensors in one file; a larger tensor gets its own file.

    Returns:
        The files written.

    Raises:
        UsageError: CONFIG_CONFLICT where the export would replace the base model that it needs.
        DilocoError: DISK_FULL, STORAGE_FAILED, or an error of object storage.
    """
    shards = _sharded(_entries(model, as_float32), max_shard_bytes)
    if isinstance(directory, Url):
        names = [name for name in objects.sizes(directory) if _WEIGHTS.fullmatch(name)]
        _check_no_base_model(model, (directory / name for name in names))
        contents = _contents(model, shards)
        _replace_objects(directory, contents, names)
        return [directory / name for name in contents]
    with storage_errors(directory, "writing"):
        directory.mkdir(parents=True, exist_ok=True)
        old = [path for path in directory.iterdir() if _WEIGHTS.fullmatch(path.name)]
        _check_no_base_model(model, old)
        contents = _contents(model, shards)
        _replace(directory, contents, old)
    return [directory / name for name in contents]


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


def _contents(model: PublishedModel, shards: dict[str, list[Entry]]) -> dict[str, objects.Blocks]:
    """Returns the blocks of each file by name, the index last."""
    metadata = {
        "format": "pt",
        "diloco_run_id": model.run_id,
        "diloco_global_step": str(model.global_step),
    }
    # Streamed, because the safetensors library needs all tensors in memory.
    contents: dict[str, objects.Blocks] = {
        name: iter_file(entries, metadata) for name, entries in shards.items()
    }
    if len(shards) > 1:
        contents[INDEX_FILE] = [_index(shards)]
    return contents


def _index(shards: dict[str, list[Entry]]) -> bytes:
    total = sum(entry.num_bytes for entries in shards.values() for entry in entries)
    files = {entry.name: name for name, entries in shards.items() for entry in entries}
    index = {"metadata": {"total_size": total}, "weight_map": files}
    return (json.dumps(index, indent=2) + "\n").encode()


def _check_no_base_model(model: PublishedModel, old: Iterable[Path | Url]) -> None:
    """An export that lacks tensors must not replace what may be their only copy."""
    lacking = [*model.unshared, *model.omitted_buffers]
    for path in old if lacking else ():
        held = _tensor_names(path)
        if lost := [name for name in lacking if name in held]:
            raise UsageError(
                Reason.CONFIG_CONFLICT,
                f"{path} holds {some_of(lost)}, which the run does not hold, and the export would "
                "replace that file; export into another directory",
                path=path,
            )


def _tensor_names(path: Path | Url) -> Collection[str]:
    """Returns the names in a safetensors file; none if it is damaged."""
    try:
        if isinstance(path, Url):
            length = int.from_bytes(objects.read(path, 0, 8), "little")
            return set(json.loads(objects.read(path, 8, 8 + min(length, _MAX_HEADER_BYTES))))
        with safetensors.safe_open(path, "pt") as file:
            return set(file.keys())
    except (safetensors.SafetensorError, json.JSONDecodeError, UnicodeDecodeError, TypeError):
        return ()


def _replace_objects(folder: Url, contents: Mapping[str, objects.Blocks], old: list[str]) -> None:
    """Uploads all files without showing them, then shows them in the order of `_replace`."""
    with ExitStack() as uploads:
        commits = [
            uploads.enter_context(objects.staged(folder / name, blocks))
            for name, blocks in contents.items()
        ]
        objects.remove([folder / INDEX_FILE])
        for commit in commits:
            commit()
    objects.remove(folder / name for name in old if name not in contents)


def _replace(directory: Path, contents: Mapping[str, objects.Blocks], old: list[Path]) -> None:
    """Writes all files under temporary names, then renames them, the index last."""
    temporary = {name: directory / f".{name}.{os.getpid()}.tmp" for name in contents}
    try:
        for name, blocks in contents.items():
            with temporary[name].open("wb") as file:
                file.writelines(blocks)
            fsync_path(temporary[name])
        # Without an index, a crash between two renames leaves no loadable mix of two exports.
        (directory / INDEX_FILE).unlink(missing_ok=True)
        for name, path in temporary.items():
            path.replace(directory / name)
        for path in old:
            if path.name not in contents:
                path.unlink(missing_ok=True)
        fsync_path(directory)
    finally:
        for path in temporary.values():
            path.unlink(missing_ok=True)
