"""Lists the files that sources name, and chooses the training data among those of a folder."""

from __future__ import annotations

import glob
import itertools
import os
import re
from collections.abc import Iterator, Sequence
from contextlib import closing
from dataclasses import dataclass, field
from pathlib import Path, PurePosixPath
from typing import Final, NamedTuple

from decoupled_diloco.errors import Reason, UsageError
from learner_client.train.sources.formats import BY_SUFFIX, Format, format_of
from learner_client.train.sources.records import read_records
from learner_client.train.sources.streams import (
    DataFile,
    IncompleteFileError,
    is_http,
    read_errors,
    without_credentials,
)
from learner_client.train.sources.summary import describe_skipped
from learner_client.train.sources.token_shards import layout_of

_DOCUMENTATION: Final = re.compile(
    r"(readme|licen[cs]e|copying|notice|citation|changelog|datasheet|requirements)(\W.*)?"
)
_METADATA: Final = frozenset(
    {"dataset_info.json", "dataset_infos.json", "dataset_dict.json", "state.json", "corpus.json"}
)
_EVALUATION_SPLITS: Final = frozenset({"val", "valid", "validation", "dev", "eval", "test", "held"})
_SAMPLE_RECORDS: Final = 20
_DATA_SUFFIXES: Final = frozenset(
    {x for x, kind in BY_SUFFIX.items() if kind is not Format.TEXT}
    | {".7z", ".avro", ".br", ".h5", ".lz4", ".mds", ".orc", ".tar", ".tfrecord", ".tgz", ".zip"}
)
"""Suffixes of a dataset's shards, whether or not they can be read."""
_MATCHED_FOLDER: Final = "a folder, which a pattern enters only with **"


@dataclass(slots=True)
class Listing:
    """The files of all sources.

    Attributes:
        files: the files to read, in order, with their formats.
        skipped: the reason for each file that is left out, by name.
    """

    files: list[tuple[DataFile, Format]] = field(default_factory=list)
    skipped: dict[str, str] = field(default_factory=dict)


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


def list_sources(sources: Sequence[str], text_field: str = "text") -> Listing:
    """Lists the files to train on, each once, in a deterministic order.

    Args:
        sources: files, folders (searched recursively) or glob patterns (``**`` is any depth), as
            paths or fsspec URLs. Sources keep their order. Only the files of folders are skipped.
        text_field: the field of a record that holds the text.

    Raises:
        UsageError: DATA_MISSING for a source that names nothing, DATA_EMPTY for a folder without
            training data; and as `format_of`.
    """
    found: dict[str, tuple[DataFile, Format]] = {}
    skipped: dict[str, str] = {}
    for source in sources:
        files, folder, others = expand(source)
        skipped |= others
        if folder is None:
            chosen = {file: format_of(file, text_field) for file in files}
        else:
            selection = _FolderSelection(without_credentials(source), folder, text_field)
            chosen = selection.choose(files)
            skipped |= selection.skipped
        for file, file_format in chosen.items():
            found.setdefault(file.identity, (file, file_format))
    for file, _ in found.values():
        skipped.pop(file.name, None)
    return Listing(list(found.values()), skipped)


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
        found = _expand_url(source) if "://" in source else _expand_path(source)
    has_content = any(not _DOCUMENTATION.fullmatch(Path(x.path).name.lower()) for x in found.files)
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
    if path.is_dir():
        paths = list(_walk(path, set()))
    elif path.exists():
        paths = [path]
    else:
        paths = sorted(map(Path, glob.glob(str(path), recursive=True)))
    files = [DataFile(str(x), str(x), x.stat().st_size) for x in paths if x.is_file()]
    skipped = {} if "**" in source else {str(x): _MATCHED_FOLDER for x in paths if x.is_dir()}
    for name in (str(x) for x in paths if not x.exists()):
        # The hub's cache consists of links, which break when a snapshot is copied without them.
        if DataFile(name, name, 0).suffix in _DATA_SUFFIXES:
            raise IncompleteFileError(name, "it is a broken link", "restore or remove it")
        skipped[name] = "a broken link"
    return Expansion(files, str(path) if path.is_dir() else None, skipped)


def _walk(folder: Path, visited: set[Path]) -> Iterator[Path]:
    """Yields the files of a folder before those of its subfolders, and follows links."""
    visited.add(folder.resolve())
    entries = sorted(x for x in folder.iterdir() if not x.name.startswith("."))
    yield from (x for x in entries if not x.is_dir())
    for entry in entries:
        if entry.is_dir() and entry.resolve() not in visited:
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
    files = [
        DataFile(
            without_credentials(filesystem.unstrip_protocol(name)),
            name,
            entries[name].get("size") or 0,
            filesystem,
        )
        for name in names
    ]
    folders = (x for x in entries if entries[x]["type"] == "directory" and "**" not in path)
    shown = (without_credentials(filesystem.unstrip_protocol(x)) for x in folders)
    return Expansion(files, folder, dict.fromkeys(shown, _MATCHED_FOLDER))


def _folder_order(path: str) -> tuple[list[str], str]:
    """Sorts like `_walk`, so that a local copy of a remote folder gives the same corpus."""
    *folders, name = path.split("/")
    return folders, name


class _FolderSelection:
    """Separates the training data of a folder from the files that accompany it.

    Attributes:
        skipped: the reason for each file that is left out, by name.
    """

    def __init__(self, source: str, folder: str, text_field: str) -> None:
        self.skipped: dict[str, str] = {}
        self._source = source
        self._folder = folder
        self._text_field = text_field
        self._chosen: dict[DataFile, Format] = {}

    def choose(self, files: Sequence[DataFile]) -> dict[DataFile, Format]:
        """Returns the files to read. Raises like `list_sources`."""
        for file in files:
            self._inspect(file)
        texts = [file for file, kind in self._chosen.items() if kind is Format.TEXT]
        documentation = [x for x in texts if _DOCUMENTATION.fullmatch(self._within(x).name)]
        scripts = [x for x in texts if x.suffix == ".py" and len(self._within(x).parts) == 1]
        accompanying = {*documentation, *scripts}
        content = {x: kind for x, kind in self._chosen.items() if x not in accompanying}
        sizes = dict.fromkeys(Format, 0)
        for file, kind in content.items():
            sizes[kind] += file.size or 1
        total = sum(sizes.values())
        tokens = [file for file, kind in content.items() if kind is Format.TOKENS]
        # nanoGPT leaves the text beside these two files, and it is larger than its ids.
        is_nanogpt = {"train.bin", "val.bin"} <= {str(self._within(x)) for x in tokens}
        has_card = any(self._is_dataset_card(x) for x in documentation)
        if documentation and sizes[Format.TEXT] == total:
            self._check_unread_shards(files, total, has_card=has_card)
        is_dataset = (
            2 * sizes[Format.TEXT] < total
            or has_card
            or is_nanogpt
            or (bool(self.skipped) and len(documentation) == len(self._chosen))
        )
        if is_dataset:
            self._skip(documentation + scripts, "documentation or script of the dataset")
        if is_nanogpt or 2 * sizes[Format.TOKENS] > total:
            others = [file for file, kind in content.items() if kind is not Format.TOKENS]
            self._skip(others, "text beside token shards")
        else:
            self._skip(tokens, "binary file beside text")
        if is_dataset:
            self._skip_evaluation_splits()
        if not self._chosen:
            raise self._nothing_to_read()
        return self._chosen

    def _check_unread_shards(
        self, files: Sequence[DataFile], text_bytes: int, *, has_card: bool
    ) -> None:
        """Refuses a dataset whose shards were skipped, so that its notes are not trained on."""
        unread = [
            x
            for x in files
            if x.name in self.skipped
            and x.suffix in _DATA_SUFFIXES
            and self._within(x).name not in _METADATA
            and (has_card or "train" in self._words(x))
        ]
        if sum(x.size for x in unread) > 10 * text_bytes:
            found = "; ".join(describe_skipped({x.name: self.skipped[x.name] for x in unread}))
            raise UsageError(
                Reason.DATA_EMPTY,
                f"most of the dataset {self._source} cannot be read: {found}. Unpack or convert "
                "those files, or give the files to train on by name or by a pattern",
                path=self._source,
            )

    def _inspect(self, file: DataFile) -> None:
        if file.suffix not in BY_SUFFIX:
            self.skipped[file.name] = "unknown suffix"
        elif self._within(file).name in _METADATA:
            self.skipped[file.name] = "metadata"
        else:
            try:
                self._chosen[file] = self._checked_format(file)
            except UsageError as error:
                if not self._may_be_unrelated(file, error):
                    raise
                self.skipped[file.name] = error.message.removeprefix(f"data file {file.name} ")

    def _checked_format(self, file: DataFile) -> Format:
        file_format = format_of(file, self._text_field)
        if file_format is Format.TOKENS:
            layout_of(file)
        elif file.suffix in {".json", ".csv", ".tsv"}:
            records = read_records(file, file_format, self._text_field)
            with closing(records):
                if not any(isinstance(x, str) for x in itertools.islice(records, _SAMPLE_RECORDS)):
                    raise UsageError(
                        Reason.DATA_EMPTY,
                        f"has no text in field '{self._text_field}'; see --text-field",
                    )
        return file_format

    def _may_be_unrelated(self, file: DataFile, error: UsageError) -> bool:
        """Whether the file may be a configuration, an index or weights, not a broken shard."""
        is_incomplete = (
            isinstance(error, IncompleteFileError) or error.reason is Reason.DATA_MISSING
        )
        is_ambiguous = file.suffix in {".json", ".csv", ".tsv", ".bin", ".npy"}
        return is_ambiguous and not is_incomplete

    def _within(self, file: DataFile) -> PurePosixPath:
        """The path below the folder, in lower case."""
        return PurePosixPath(os.path.relpath(file.path, self._folder or "/").lower())

    def _words(self, file: DataFile) -> set[str]:
        return set(re.findall("[a-z]+", str(self._within(file))))

    def _is_dataset_card(self, file: DataFile) -> bool:
        return str(self._within(file)) == "readme.md" and bool(
            re.match(rb"(\xef\xbb\xbf)?---\r?\n", file.head())
        )

    def _skip_evaluation_splits(self) -> None:
        words = {x: self._words(x) for x in self._chosen}
        others = [x for x in words if not words[x] & {"train", "training"}]
        if len(others) < len(words):
            self._skip([x for x in others if words[x] & _EVALUATION_SPLITS], "evaluation split")

    def _skip(self, files: Sequence[DataFile], reason: str) -> None:
        for file in files:
            if self._chosen.pop(file, None):
                self.skipped[file.name] = reason

    def _nothing_to_read(self) -> UsageError:
        found = "; ".join(describe_skipped(self.skipped)) or "it is empty"
        return UsageError(
            Reason.DATA_EMPTY,
            f"folder {self._source} holds no training data: {found}. A folder's files are read "
            f"if they end in {' '.join(sorted(BY_SUFFIX))}; give others by name or by a pattern",
            path=self._source,
        )
