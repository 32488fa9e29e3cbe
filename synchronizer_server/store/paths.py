"""Names and lists the files in a store's directory."""

from collections.abc import Iterator
from functools import lru_cache, partial
from pathlib import Path
from typing import Final

from decoupled_diloco import presence
from decoupled_diloco.files import storage_errors
from decoupled_diloco.storage import records
from decoupled_diloco.storage import store_format as names
from decoupled_diloco.storage.named_files import NAMED_FILE
from decoupled_diloco.storage.range_files import RangeFile
from decoupled_diloco.storage.records import RecordFile, list_records
from synchronizer_server.store.files import TEMPORARY_SUFFIX

SNAPSHOTS: Final = "snapshots"
"""Directory of the snapshots within a store."""


class StorePaths:
    """The names in one group's part of a store.

    Args:
        root: directory of the store.
        group: group of fragments.
        snapshots: directory of the snapshots; within the store by default.

    Attributes:
        root: directory of the store.
        directory: the group's directory.
        log: the folder of the checkpoints and log entries.
        run: file of the run's description.
        unfinished: an empty directory that exists during the first install.
        snapshots: directory of the snapshots of the whole fleet.
        record: returns the file of a round record, given its term and global step.
    """

    def __init__(self, root: Path, group: int, snapshots: Path | None = None) -> None:
        self.root = root
        self.directory = root / names.group_name(group)
        self.log = self.directory / names.LOG_FOLDER
        self.run = root / names.RUN_FILE
        self.buffers = self.directory / names.BUFFERS_FILE
        self.positions = self.directory / names.POSITIONS_FILE
        self.curves = self.directory / names.CURVES_FILE
        self.chronicle = self.directory / names.CHRONICLE_FILE
        self.lock = self.directory / "lock"
        self.unfinished = self.directory / "first-install"
        self.snapshots = snapshots or root / SNAPSHOTS
        # Every commit asks for the same paths, and building one is slow.
        self.record = lru_cache(maxsize=256)(partial(_record_in, self.directory))

    def term(self, term: int) -> Path:
        """Directory of a term."""
        return self.directory / names.term_name(term)

    def departed(self, term: int, digest: str) -> Path:
        """File of the departed learners of some records of a term."""
        return self.term(term) / names.departed_name(digest)

    def terms(self) -> list[tuple[int, Path]]:
        """Terms that have a directory, ascending."""
        return sorted(
            (int(match[1]), path)
            for path in listing(self.directory)
            if (match := names.TERM_NAME.fullmatch(path.name)) is not None and presence.is_dir(path)
        )

    def records(self) -> list[RecordFile]:
        """Every record file, oldest first."""
        with storage_errors(self.directory):
            return list_records(self.directory)

    def newest(self) -> tuple[int, int]:
        """Term and global step of the newest record file; (0, 0) if there is none, or no store."""
        found = self.records()
        return found[-1][:2] if found else (0, 0)

    def has_merged(self) -> bool:
        """Whether it has a checkpoint or a log entry beyond global step 0."""
        files = (RangeFile.parse(path.name) for path in records.listing(self.log))
        paths = (path for _, directory in self.terms() for path in listing(directory))
        named = (NAMED_FILE.fullmatch(path.name) for path in paths)
        is_logged = any(file and file.position.global_step for file in files)
        return is_logged or any(match and int(match[1]) for match in named)

    def temporary(self) -> Iterator[Path]:
        """Files that a crash left half-written."""
        for file in (self.buffers, self.positions, self.curves, self.chronicle):
            if presence.exists(draft := file.with_name(file.name + TEMPORARY_SUFFIX)):
                yield draft
        for directory in [self.root, *(path for _, path in self.terms())]:
            for path in listing(directory):
                name = path.name.removesuffix(TEMPORARY_SUFFIX)
                whole = self.run.name if directory == self.root else None
                if name != path.name and (name == whole or _is_content(name)):
                    yield path

    def content(self, directory: Path) -> list[Path]:
        """The files of one term that retention may remove. Records come before what they name."""
        ours = [path for path in listing(directory) if _is_content(path.name)]
        return sorted(ours, key=lambda path: names.RECORD_NAME.fullmatch(path.name) is None)


def _record_in(directory: Path, term: int, global_step: int) -> Path:
    return directory.joinpath(names.term_name(term), names.record_name(global_step))


def listing(directory: Path) -> list[Path]:
    """Everything in a directory, sorted.

    Raises:
        DilocoError: ``STORAGE_FAILED``.
    """
    with storage_errors(directory):
        return sorted(directory.iterdir())


def _is_content(name: str) -> bool:
    return any(x.fullmatch(name) for x in (names.RECORD_NAME, names.DEPARTED_NAME, NAMED_FILE))
