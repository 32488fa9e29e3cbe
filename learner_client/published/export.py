"""Writes models as safetensors, in the file layout of Hugging Face checkpoints."""

from __future__ import annotations

import json
import os
import re
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping
from contextlib import ExitStack, contextmanager
from functools import partial
from pathlib import Path
from typing import Final, NamedTuple

import safetensors

from decoupled_diloco.errors import Reason, UsageError
from decoupled_diloco.files import fsync_path, storage_errors
from decoupled_diloco.storage import objects
from decoupled_diloco.values.urls import Url
from learner_client.errors import some_of
from learner_client.model.pretrained_files import TOKENIZER_FILES
from learner_client.model.safetensors_io import LazyTensor, iter_file
from learner_client.published.contents import Contents, Names, contents_of
from learner_client.published.model import PublishedModel

MODEL_FILE: Final = "model.safetensors"
INDEX_FILE: Final = "model.safetensors.index.json"
ADAPTER_FILE: Final = "adapter_model.safetensors"
ADAPTER_CONFIG_FILE: Final = "adapter_config.json"
MAX_SHARD_BYTES: Final = 5 * 10**9

_LAST_FILES: Final = (INDEX_FILE, "config.json", ADAPTER_CONFIG_FILE)
_MAX_HEADER_BYTES: Final = 10**8
_WEIGHTS: Final = re.compile(r"model(-\d{5,}-of-\d{5,})?\.safetensors")


class Export(NamedTuple):
    """The weights' files that an export wrote, and the forms of the model that they hold."""

    files: list[Path | Url]
    forms: list[Contents]


def write_export(
    model: PublishedModel,
    directory: Path | Url,
    *,
    names: Names = "auto",
    as_float32: bool = False,
    max_shard_bytes: int = MAX_SHARD_BYTES,
) -> Export:
    """Writes ``model.safetensors``, or shards and their index, and PEFT adapters, tensor by tensor.

    Weights that the directory holds under these names are replaced once all new files are
    complete. Other files are left alone, including a configuration or a tokenizer. So is a base
    model beside which an adapter is written.

    Args:
        model: what to write.
        directory: created where missing, or a folder in object storage.
        names: how the tensors are named.
        as_float32: write floating-point tensors in fp32 rather than in the model's dtypes.
        max_shard_bytes: most bytes of tensors in one file; a larger tensor gets its own file. PEFT
            reads no shards, so an adapter is always one file.

    Raises:
        UsageError: CONFIG_CONFLICT where the export would replace the base model that it needs.
        DilocoError: DISK_FULL, STORAGE_FAILED, an error of object storage or of `contents_of`.
    """
    export = Export([], contents_of(model, names, as_float32=as_float32))
    first = export.forms[0]
    last = export.forms[-1]
    if first.adapter_config and not last.adapter_config and _holds_another_model(directory, last):
        export.forms.pop()
        first.notes.append(
            f"{directory} holds the weights of another model, which are kept; to get this run's "
            f"{MODEL_FILE} too, export into another directory"
        )
    for contents in export.forms:
        folder = directory / contents.folder if contents.folder else directory
        if contents.adapter_config is None:
            _check_no_base_model(contents.lacking, (folder / x for x in _weights_in(folder)))
            shards = _sharded(contents.tensors, max_shard_bytes)
            files = _weight_files(model, shards)
        else:
            files = _weight_files(model, {ADAPTER_FILE: contents.tensors})
            files[ADAPTER_CONFIG_FILE] = _json(contents.adapter_config)
        write_files(folder, files | _missing_files(folder, contents))
        export.files.extend(folder / name for name in files)
    return export


def _missing_files(folder: Path | Url, contents: Contents) -> dict[str, objects.Blocks]:
    """Returns the form's other files that a folder lacks, and notes those that it has otherwise."""
    if not contents.files:
        return {}
    present = _names_in(folder)
    kept = present & contents.files.keys()
    differing = {name for name in kept if _read(folder / name) != contents.files[name]}
    # The files of two tokenizers must not be mixed.
    if (differing | (present - kept)) & TOKENIZER_FILES:
        differing |= contents.files.keys() & TOKENIZER_FILES - present
    if differing:
        contents.notes.append(
            f"{folder} has files of its own, which are kept instead of the run's "
            f"{some_of(sorted(differing))}; to get those, export into another directory"
        )
    return {name: iter([x]) for name, x in contents.files.items() if name not in kept | differing}


def _read(path: Path | Url) -> bytes:
    if isinstance(path, Url):
        return objects.read(path)
    with storage_errors(path, "reading"):
        return path.read_bytes()


def write_files(directory: Path | Url, contents: Mapping[str, objects.Blocks]) -> None:
    """Writes files of a model, none of which appears before all are complete.

    The index and ``config.json`` describe the other files, so they appear last. New weights replace
    all earlier weights and their index, however those were sharded.

    Args:
        directory: created where missing, or a folder in object storage.
        contents: the blocks of each file, by name.

    Raises:
        DilocoError: DISK_FULL, STORAGE_FAILED, or an error of object storage.
    """
    has_weights = any(map(_WEIGHTS.fullmatch, contents))
    with ExitStack() as stack:
        if isinstance(directory, Path):
            stack.enter_context(storage_errors(directory, "writing"))
            directory.mkdir(parents=True, exist_ok=True)
        commits = [
            stack.enter_context(_staged(directory / name, contents[name]))
            for name in sorted(contents, key=lambda name: name in _LAST_FILES)
        ]
        if has_weights:
            # Without an index, a crash between two commits leaves no loadable mix of two exports.
            _remove(directory / INDEX_FILE)
        for commit in commits:
            commit()
        if has_weights:
            for name in _weights_in(directory) - contents.keys():
                _remove(directory / name)
        if isinstance(directory, Path):
            fsync_path(directory)


def upload_model(directory: Path, url: Url) -> None:
    """Copies the files of a model's directory to object storage with `write_files`."""
    with storage_errors(directory, "reading"):
        paths = filter(Path.is_file, directory.iterdir())
        write_files(url, {path.name: objects.blocks_of(path) for path in paths})


def _sharded(tensors: Iterable[LazyTensor], max_shard_bytes: int) -> dict[str, list[LazyTensor]]:
    """Fills files in order; returns their tensors by file name."""
    shards: list[list[LazyTensor]] = []
    room = 0
    for tensor in tensors:
        if not shards or tensor.num_bytes > room:
            shards.append([])
            room = max_shard_bytes
        shards[-1].append(tensor)
        room -= tensor.num_bytes
    if len(shards) == 1:
        return {MODEL_FILE: shards[0]}
    return {
        f"model-{number:05d}-of-{len(shards):05d}.safetensors": shard
        for number, shard in enumerate(shards, start=1)
    }


def _weight_files(
    model: PublishedModel, shards: dict[str, list[LazyTensor]]
) -> dict[str, objects.Blocks]:
    """Returns the blocks of each file by name."""
    metadata = {
        "format": "pt",
        "diloco_run_id": model.run_id,
        "diloco_global_step": str(model.global_step),
    }
    # Streamed, because the safetensors library needs all tensors in memory.
    contents: dict[str, objects.Blocks] = {
        name: iter_file(tensors, metadata) for name, tensors in shards.items()
    }
    if len(shards) > 1:
        contents[INDEX_FILE] = _index(shards)
    return contents


def _index(shards: dict[str, list[LazyTensor]]) -> Iterator[bytes]:
    total = sum(tensor.num_bytes for tensors in shards.values() for tensor in tensors)
    files = {tensor.name: name for name, tensors in shards.items() for tensor in tensors}
    return _json({"metadata": {"total_size": total}, "weight_map": files})


def _json(value: object) -> Iterator[bytes]:
    yield (json.dumps(value, indent=2) + "\n").encode()


def _holds_another_model(directory: Path | Url, contents: Contents) -> bool:
    """Whether a directory's weights have a tensor that would be lost with them."""
    written = {"__metadata__", *(tensor.name for tensor in contents.tensors)}
    return not all(written.issuperset(_tensor_names(directory / x)) for x in _weights_in(directory))


def _check_no_base_model(lacking: Collection[str], old: Iterable[Path | Url]) -> None:
    """An export that lacks tensors must not replace what may be their only copy."""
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
        with storage_errors(path, "reading"), safetensors.safe_open(path, "pt") as file:
            return set(file.keys())
    except (safetensors.SafetensorError, json.JSONDecodeError, UnicodeDecodeError, TypeError):
        return ()


def _weights_in(directory: Path | Url) -> set[str]:
    return set(filter(_WEIGHTS.fullmatch, _names_in(directory)))


def _names_in(directory: Path | Url) -> set[str]:
    if isinstance(directory, Url):
        return set(objects.sizes(directory))
    with storage_errors(directory, "reading"):
        return {path.name for path in directory.glob("*")}


@contextmanager
def _staged(target: Path | Url, blocks: objects.Blocks) -> Iterator[Callable[[], object]]:
    """Writes a file invisibly, and yields a function that makes it visible."""
    if isinstance(target, Url):
        with objects.staged(target, blocks) as commit:
            yield commit
        return
    temporary = target.with_name(f".{target.name}.{os.getpid()}.tmp")
    try:
        with temporary.open("wb") as file:
            file.writelines(blocks)
        fsync_path(temporary)
        yield partial(temporary.replace, target)
    finally:
        temporary.unlink(missing_ok=True)


def _remove(target: Path | Url) -> None:
    if isinstance(target, Url):
        objects.remove([target])
    else:
        target.unlink(missing_ok=True)
