"""Expands a path, a folder, a glob pattern or a URL into files."""

import glob
import os
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any, Final, NamedTuple

from decoupled_diloco import presence
from decoupled_diloco.errors import Reason, UsageError
from decoupled_diloco.text import without_credentials
from learner_client.train.sources.formats import SHARD_SUFFIXES
from learner_client.train.sources.names import is_documentation
from learner_client.train.sources.selection import REQUESTS_AT_ONCE
from learner_client.train.sources.streams import (
    FIRST_CONTACT_S,
    PATIENCE_S,
    DataFile,
    IncompleteFileError,
    is_http,
    is_passing,
    read_errors,
    retried,
    suffix_of,
)

_MATCHED_FOLDER: Final = "a folder, which a pattern enters only with **"


class Expansion(NamedTuple):
    """The entries that one source names.

    Attributes:
        files: its files, without hidden ones.
        folder: its path, if it is a folder.
        skipped: the reason for each entry that is not a file, by name.
    """

    files: list[DataFile]
    folder: str | None
    skipped: dict[str, str]


def expand(source: str) -> Expansion:
    """Lists one source.

    Raises:
        UsageError: DATA_MISSING, or DATA_BINARY for a broken link in place of a shard.
    """
    if not source:
        raise UsageError(
            Reason.DATA_MISSING, "a data source is empty; give files, folders, patterns or URLs"
        )
    name = without_credentials(source)
    with read_errors(name):
        list_files = _expand_url if "://" in source else _expand_path
        found = retried(name, lambda: list_files(source), FIRST_CONTACT_S)
    has_content = not all(is_documentation(x.path) for x in found.files)
    if _MATCHED_FOLDER in found.skipped.values() and not has_content:
        problem = f"pattern {name} matches folders but no data file; give the folders by name"
    elif found.files or found.folder is not None:
        return found
    elif glob.has_magic(name):
        problem = f"pattern {name} matches no file; quote it, and check it with ls"
    elif os.path.exists(source):
        problem = f"data source {name} is neither a file nor a folder; give files or folders"
    else:
        problem = f"data source {name} does not exist; check the path"
    raise UsageError(Reason.DATA_MISSING, problem, path=name)


def _expand_path(source: str) -> Expansion:
    path = Path(source).expanduser()
    if presence.is_dir(path):
        paths = list(_walk(path, set()))
    elif presence.exists(path):
        paths = [path]
    else:
        paths = sorted(map(Path, glob.glob(str(path), recursive=True)))
    files = [DataFile.local(str(x)) for x in paths if presence.is_file(x)]
    skipped = (
        {} if "**" in source else {str(x): _MATCHED_FOLDER for x in paths if presence.is_dir(x)}
    )
    for name in (str(x) for x in paths if not presence.exists(x)):
        # The hub's cache consists of links, which break when a snapshot is copied without them.
        if suffix_of(name) in SHARD_SUFFIXES:
            raise IncompleteFileError(name, "it is a broken link", "restore or remove it")
        skipped[name] = "a broken link"
    return Expansion(files, str(path) if presence.is_dir(path) else None, skipped)


def _walk(folder: Path, visited: set[Path]) -> Iterator[Path]:
    """Yields the files of a folder before those of its subfolders, and follows links."""
    visited.add(folder.resolve())
    entries = sorted(x for x in folder.iterdir() if not x.name.startswith("."))
    yield from (x for x in entries if not presence.is_dir(x))
    for entry in entries:
        if presence.is_dir(entry) and entry.resolve() not in visited:
            yield from _walk(entry, visited)


def _expand_url(source: str) -> Expansion:
    import fsspec  # noqa: PLC0415 - slow to import, and needed only for URLs

    filesystem, path = fsspec.core.url_to_fs(source)
    folder = None
    # Over HTTP, "?" begins a query, and any page with links would count as a folder.
    if glob.has_magic(path.partition("?")[0] if is_http(path) else path):
        entries = filesystem.glob(path, detail=True)
    elif path.endswith("/") if is_http(path) else filesystem.isdir(path):
        folder, listed = path, filesystem.find(path, detail=True)
        entries = {x: listed[x] for x in listed if "/." not in "/" + x.removeprefix(path)}
    else:
        entries = {path: filesystem.info(path)}
    names = sorted((x for x in entries if entries[x]["type"] == "file"), key=_folder_order)
    with ThreadPoolExecutor(REQUESTS_AT_ONCE) as pool:
        files = list(pool.map(lambda x: _described(filesystem, x, entries[x]), names))
    folders = (x for x in entries if entries[x]["type"] == "directory" and "**" not in path)
    shown = (without_credentials(filesystem.unstrip_protocol(x)) for x in folders)
    return Expansion(files, folder, dict.fromkeys(shown, _MATCHED_FOLDER))


def _described(filesystem: Any, path: str, info: dict[str, Any]) -> DataFile:  # noqa: ANN401
    """Asks for the size, which HTTP listings lack. Sizes decide the choice of files and parts."""
    if info.get("size") is None:
        try:
            info = retried(without_credentials(path), lambda: filesystem.info(path), PATIENCE_S)
        except OSError as error:
            if is_passing(error):  # A dead link is an error only if it is read.
                raise
    return DataFile.remote(filesystem, path, info)


def _folder_order(path: str) -> tuple[list[str], str]:
    """Sorts like `_walk`, so that a local copy of a remote folder gives the same corpus."""
    *folders, name = path.split("/")
    return folders, name
