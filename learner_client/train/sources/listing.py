"""Expands paths, folders, patterns and URLs into files, with all that is needed to read each."""

import glob
import os
import posixpath
from collections.abc import Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, field
from pathlib import Path
from typing import Final

from decoupled_diloco import presence
from decoupled_diloco.errors import Reason, UsageError
from decoupled_diloco.text import without_credentials
from learner_client.train.sources.formats import SHARD_SUFFIXES, Format
from learner_client.train.sources.manifests import refuse_streaming_format
from learner_client.train.sources.names import Split, incomplete_series, is_documentation, series_of
from learner_client.train.sources.records import holds_ids
from learner_client.train.sources.selection import REQUESTS_AT_ONCE, Selection
from learner_client.train.sources.streams import (
    FIRST_CONTACT_S,
    DataFile,
    IncompleteFileError,
    is_http,
    read_errors,
    retried,
    suffix_of,
)
from learner_client.train.sources.token_shards import AUTO, ShardLayout, layout_of, unknown_width

_MATCHED_FOLDER: Final = "a folder, which a pattern enters only with **"


@dataclass(frozen=True, slots=True)
class ListedFile:
    """A file to read.

    Attributes:
        source: the number of the source that gave it.
        holds_ids: True for a token shard, and for records of token ids.
        layout: where the ids of a token shard are.
    """

    file: DataFile
    format: Format
    source: int
    holds_ids: bool
    layout: ShardLayout | None


@dataclass(slots=True)
class Listing:
    """The files of all sources.

    Attributes:
        skipped: the reason for each file that is left out, by name.
        warnings: doubts about the choice of files.
    """

    listed_files: list[ListedFile] = field(default_factory=list)
    skipped: dict[str, str] = field(default_factory=dict)
    warnings: list[str] = field(default_factory=list)


def list_sources(
    sources: Sequence[str],
    text_field: str = "text",
    *,
    token_dtype: str = AUTO,
    split: Split = Split.TRAIN,
) -> Listing:
    """Lists the files to read, each once, in a deterministic order.

    Args:
        sources: files, folders (searched recursively) or glob patterns (``**`` is any depth), as
            paths or fsspec URLs. Sources keep their order.
        text_field: the field of a record that holds the text.
        token_dtype: the type of ids that have neither header nor index.
        split: the part of a dataset that is wanted.

    Raises:
        UsageError: DATA_MISSING for a source that names nothing or a folder that lacks a shard;
            and as `Selection` and `layout_of`.
    """
    found: dict[str, ListedFile] = {}
    listing = Listing()
    for number, source in enumerate(sources):
        chosen = _choose(source, text_field, split, listing)
        for listed in _describe_files(chosen, number, text_field, token_dtype):
            found.setdefault(listed.file.identity, listed)
    listing.listed_files = list(found.values())
    for listed in listing.listed_files:
        listing.skipped.pop(listed.file.name, None)
    _check_widths(listing.listed_files)
    if len(listing.listed_files) > 1 or any(map(glob.has_magic, sources)):
        listing.warnings += incomplete_series(x.file.name for x in listing.listed_files)
    return listing


def _choose(source: str, text_field: str, split: Split, listing: Listing) -> dict[DataFile, Format]:
    """Returns the files of a source to read, and lists the skipped ones."""
    files, folder, skipped = expand(source)
    name = without_credentials(source)
    root = folder
    if root is None:
        root = posixpath.commonpath([posixpath.dirname(x.path) for x in files])
    by_path = {
        os.path.relpath(x.path, root or ("/" if x.path[0] == "/" else ".")): x for x in files
    }
    selection = Selection(name, by_path, text_field, split)
    if folder is None:
        if files[0].suffix in {".bin", ".mds"} and (index := files[0].sibling("index.json")):
            refuse_streaming_format(index)
        selection.choose_matches()
    else:
        selection.choose_in_folder()
        if gap := next(incomplete_series(selection.formats), None):
            raise UsageError(
                Reason.DATA_MISSING,
                f"dataset {name} is not one whole series: {gap}; download what is missing and "
                "remove what is outdated, or choose the files with a pattern",
            )
    listing.skipped |= skipped | selection.skipped
    return {by_path[x]: kind for x, kind in selection.formats.items()}


def _describe_files(
    chosen: dict[DataFile, Format], source: int, text_field: str, token_dtype: str
) -> Iterator[ListedFile]:
    shards = [file for file, kind in chosen.items() if kind is Format.TOKENS]
    with ThreadPoolExecutor(REQUESTS_AT_ONCE) as pool:
        layouts = dict(pool.map(lambda file: (file, layout_of(file, token_dtype)), shards))
    # The first record speaks for its source, because a look into a remote table downloads it.
    has_ids = {Format.TOKENS: True, Format.TEXT: False, Format.CSV: False}
    for file, kind in chosen.items():
        if kind not in has_ids and (found := holds_ids(file, kind, text_field)) is not None:
            has_ids[kind] = found
    for file, kind in chosen.items():
        yield ListedFile(file, kind, source, has_ids.get(kind, False), layouts.get(file))


def _check_widths(listed_files: Sequence[ListedFile]) -> None:
    """Refuses a series of bare shards that seem to have different types."""
    widths: dict[tuple[str, str], int] = {}
    for listed in listed_files:
        if listed.layout and listed.layout.num_tokens is None:
            series = posixpath.dirname(listed.file.name), series_of(listed.file.name)
            if widths.setdefault(series, width := listed.layout.dtype.itemsize) != width:
                raise unknown_width(listed.file, "it looks unlike the other shards of its series")


_Entries = tuple[list[DataFile], str | None, dict[str, str]]


def expand(source: str) -> _Entries:
    """Lists one source.

    Returns:
        Its files without hidden ones, its path if it is a folder, and the reason for each entry
        that is not a file, by name.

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
        files, folder, skipped = retried(name, lambda: list_files(source), FIRST_CONTACT_S)
    has_content = not all(is_documentation(x.path) for x in files)
    if _MATCHED_FOLDER in skipped.values() and not has_content:
        problem = f"pattern {name} matches folders but no data file; give the folders by name"
    elif files or folder is not None:
        return files, folder, skipped
    elif glob.has_magic(name):
        problem = f"pattern {name} matches no file; quote it, and check it with ls"
    elif os.path.exists(source):
        problem = f"data source {name} is neither a file nor a folder; give files or folders"
    else:
        problem = f"data source {name} does not exist; check the path"
    raise UsageError(Reason.DATA_MISSING, problem, path=name)


def _expand_path(source: str) -> _Entries:
    path = Path(source).expanduser()
    if presence.is_dir(path):
        paths = list(_walk(path, set()))
    elif presence.exists(path):
        paths = [path]
    else:
        paths = sorted(map(Path, glob.glob(str(path), recursive=True)))
    files = [DataFile.local(str(x)) for x in paths if presence.is_file(x)]
    skipped = {str(x): _MATCHED_FOLDER for x in paths if "**" not in source and presence.is_dir(x)}
    for name in (str(x) for x in paths if not presence.exists(x)):
        # The hub's cache consists of links, which break when a snapshot is copied without them.
        if suffix_of(name) in SHARD_SUFFIXES:
            raise IncompleteFileError(name, "it is a broken link", "restore or remove it")
        skipped[name] = "a broken link"
    return files, str(path) if presence.is_dir(path) else None, skipped


def _walk(folder: Path, visited: set[Path]) -> Iterator[Path]:
    """Yields the files of a folder before those of its subfolders, and follows links."""
    visited.add(folder.resolve())
    entries = sorted(x for x in folder.iterdir() if not x.name.startswith("."))
    yield from (x for x in entries if not presence.is_dir(x))
    for entry in entries:
        if presence.is_dir(entry) and entry.resolve() not in visited:
            yield from _walk(entry, visited)


def _expand_url(source: str) -> _Entries:
    import fsspec  # noqa: PLC0415 - slow to import, and needed only for URLs

    filesystem, path = fsspec.core.url_to_fs(source)
    folder = None
    # Over HTTP, "?" begins a query, and any page with links would count as a folder.
    if glob.has_magic(path.partition("?")[0] if is_http(path) else path):
        entries = filesystem.glob(path, detail=True)
    elif path.endswith("/") if is_http(path) else filesystem.isdir(path):
        folder = path
        listed = filesystem.find(path, detail=True)
        entries = {x: listed[x] for x in listed if "/." not in "/" + x.removeprefix(path)}
    else:
        entries = {path: filesystem.info(path)}
    names = sorted((x for x in entries if entries[x]["type"] == "file"), key=_folder_order)

    def describe(name: str) -> DataFile:
        # HTTP listings lack the sizes, which decide the choice of files and parts. A dead link is
        # an error only if it is read.
        asked = DataFile.ask(filesystem, name) if entries[name].get("size") is None else None
        return asked or DataFile.remote(filesystem, name, entries[name])

    with ThreadPoolExecutor(REQUESTS_AT_ONCE) as pool:
        files = list(pool.map(describe, names))
    folders = (x for x in entries if entries[x]["type"] == "directory" and "**" not in path)
    shown = (without_credentials(filesystem.unstrip_protocol(x)) for x in folders)
    return files, folder, dict.fromkeys(shown, _MATCHED_FOLDER)


def _folder_order(path: str) -> tuple[list[str], str]:
    """Sorts like `_walk`, so that a local copy of a remote folder gives the same corpus."""
    *folders, name = path.split("/")
    return folders, name
