"""Writes models as safetensors, in the file layout of Hugging Face checkpoints."""

import json
import os
import re
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import ExitStack, contextmanager
from functools import partial
from pathlib import Path
from typing import Final, NamedTuple

from decoupled_diloco.errors import UsageError, conflict
from decoupled_diloco.files import fsync_path, make_private_folder, storage_errors
from decoupled_diloco.storage import locations, objects
from decoupled_diloco.storage.locations import Location
from decoupled_diloco.values.urls import Url
from learner_client.model.pretrained_files import CONFIG_FILE, TOKENIZER_FILES
from learner_client.model.safetensors_io import LazyTensor, iter_file
from learner_client.published.contents import Contents, Names, contents_of
from learner_client.published.model import PublishedModel

MODEL_FILE: Final = "model.safetensors"
INDEX_FILE: Final = "model.safetensors.index.json"
ADAPTER_FILE: Final = "adapter_model.safetensors"
ADAPTER_CONFIG_FILE: Final = "adapter_config.json"
MAX_SHARD_BYTES: Final = 5 * 10**9

_LAST_FILES: Final = (INDEX_FILE, CONFIG_FILE, ADAPTER_CONFIG_FILE)
_MAX_HEADER_BYTES: Final = 10**8
_WEIGHTS: Final = re.compile(r"(adapter_|pytorch_)?model(-\d{5,}-of-\d{5,})?\.(safetensors|bin)")
"""The files from which transformers or PEFT would load weights."""


class Export(NamedTuple):
    """The weights' files that an export wrote, and the forms of the model that they hold."""

    files: list[Location]
    forms: list[Contents]


def write_export(
    model: PublishedModel,
    directory: Location,
    *,
    names: Names = "auto",
    as_float32: bool = False,
    max_shard_bytes: int = MAX_SHARD_BYTES,
    other_files: Mapping[str, bytes] | None = None,
) -> Export:
    """Writes ``model.safetensors``, or shards and their index, and PEFT adapters, tensor by tensor.

    An earlier export of the same run is replaced once all new files are complete. Unrelated files
    are left alone.

    Args:
        model: what to write.
        directory: created where missing, or a folder in object storage.
        names: how the tensors are named.
        as_float32: write floating-point tensors in fp32 rather than in the model's dtypes.
        max_shard_bytes: most bytes of tensors in one file; a larger tensor gets its own file. PEFT
            reads no shards, so an adapter is always one file.
        other_files: a configuration and a tokenizer by file name, in place of the run's.

    Raises:
        UsageError: CONFIG_CONFLICT if the directory holds another model's files.
        DilocoError: DISK_FULL, STORAGE_FAILED, an error of object storage or of `contents_of`.
    """
    export = Export([], contents_of(model, names, as_float32=as_float32))
    export.forms[-1].files.update(other_files or {})
    folders: dict[Location, dict[str, objects.Blocks]] = {}
    for contents in export.forms:
        folder = directory / contents.folder if contents.folder else directory
        _check_folder(folder, model, contents.files)
        if contents.adapter_config is None:
            files = _weight_files(model, _sharded(contents.tensors, max_shard_bytes))
        else:
            files = _weight_files(model, {ADAPTER_FILE: contents.tensors})
            files[ADAPTER_CONFIG_FILE] = _json(contents.adapter_config)
        export.files.extend(folder / name for name in files)
        files |= {name: iter([data]) for name, data in contents.files.items()}
        folders.setdefault(folder, {}).update(files)
    for folder, files in folders.items():
        write_files(folder, files)
    return export


def _check_folder(folder: Location, model: PublishedModel, files: Mapping[str, bytes]) -> None:
    """Refuses a folder in which an export would replace or join another model's files."""
    if weights := weights_in(folder):
        # The files beside this run's weights belong to them, even if they have changed since.
        foreign = [name for name in weights if not _is_export_of(model, folder / name)]
    else:
        rivals = {*files, ADAPTER_CONFIG_FILE}
        if rivals & TOKENIZER_FILES:  # The files of two tokenizers must not be mixed.
            rivals |= TOKENIZER_FILES
        present = rivals & _names_in(folder)
        foreign = [name for name in present if not _holds(folder / name, files.get(name))]
    if foreign:
        raise occupied(folder / min(foreign))


def occupied(path: Location) -> UsageError:
    """Returns the error for another model's file in the folder of an export."""
    return conflict(
        f"{path} is not from an export of this run; export into another directory, or remove that "
        "model first",
        path=path,
    )


def _is_export_of(model: PublishedModel, path: Location) -> bool:
    """Whether a file of weights names this run. Exports up to 0.8.0 have only its id."""
    try:
        length = int.from_bytes(locations.read_start(path, 8), "little")
        header = locations.read_start(path, 8 + min(length, _MAX_HEADER_BYTES))[8:]
        metadata = json.loads(header)["__metadata__"]
        uid = metadata.get("diloco_run_uid", model.run_uid)
        return (metadata["diloco_run_id"], uid) == (model.run_id, model.run_uid)
    except ValueError, KeyError, TypeError, AttributeError:
        return False


def _holds(path: Location, data: bytes | None) -> bool:
    return data is not None and locations.read_start(path, len(data) + 1) == data


def write_files(directory: Location, contents: Mapping[str, objects.Blocks]) -> None:
    """Writes files of a model by name, none of which appears before all are complete.

    The index and the configurations describe the other files, so they appear last. The new weights
    replace all earlier ones, whether those were shards or an adapter.

    Raises:
        DilocoError: DISK_FULL, STORAGE_FAILED, or an error of object storage.
    """
    with ExitStack() as stack:
        if isinstance(directory, Path):
            stack.enter_context(storage_errors(directory, "writing"))
            make_private_folder(directory)
        in_order = sorted(contents, key=lambda name: name in _LAST_FILES)
        commits = [stack.enter_context(_staged(directory / x, contents[x])) for x in in_order]
        # Without these, a crash between two commits leaves no loadable mix of two exports.
        describing = {INDEX_FILE, ADAPTER_CONFIG_FILE} & _names_in(directory)
        locations.remove(directory / name for name in describing)
        for commit in commits:
            commit()
        locations.remove(directory / name for name in weights_in(directory) - contents.keys())
        if isinstance(directory, Path):
            fsync_path(directory)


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
        "diloco_run_uid": model.run_uid,
        "diloco_global_step": str(model.global_step),
    }
    # Streamed, because the safetensors library needs all tensors in memory.
    contents: dict[str, objects.Blocks] = {
        name: iter_file(tensors, metadata) for name, tensors in shards.items()
    }
    if len(shards) > 1:
        total = sum(tensor.num_bytes for tensors in shards.values() for tensor in tensors)
        files = {tensor.name: name for name, tensors in shards.items() for tensor in tensors}
        contents[INDEX_FILE] = _json({"metadata": {"total_size": total}, "weight_map": files})
    return contents


def _json(value: object) -> Iterator[bytes]:
    yield (json.dumps(value, indent=2) + "\n").encode()


def weights_in(directory: Location) -> set[str]:
    """Returns the names of a folder's files that hold a model or an adapter."""
    return set(filter(_WEIGHTS.fullmatch, _names_in(directory)))


def _names_in(directory: Location) -> set[str]:
    if isinstance(directory, Url):  # An unrelated object may have a name that no `Url` can.
        return set(objects.sizes(directory))
    with storage_errors(directory, "reading"):
        return {path.name for path in directory.glob("*")}


@contextmanager
def _staged(target: Location, blocks: objects.Blocks) -> Iterator[Callable[[], object]]:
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
