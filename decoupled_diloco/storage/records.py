"""Lists and reads the round records of a store, and finds the newest complete one.

A restarting synchronizer and an export both use this module, so they choose the same round. It
takes no lock and changes no file.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass
from io import BufferedIOBase
from pathlib import Path
from typing import Any, Final, Generic, Literal, NamedTuple, Protocol, Self, TypeVar, get_args

from decoupled_diloco.errors import DilocoError, Reason
from decoupled_diloco.layout import MAX_SHARDS
from decoupled_diloco.outer import FragmentState
from decoupled_diloco.storage import presence
from decoupled_diloco.storage import store_format as names
from decoupled_diloco.storage.fragment_log import FileId, FragmentLog, UnusableFileError
from decoupled_diloco.values.versions import Version

logger = logging.getLogger(__name__)

Durability = Literal["disk", "standby", "async"]

DAMAGE: Final = frozenset({Reason.STORE_CORRUPT, Reason.STORE_LOST})
"""The reasons for a damaged and for a missing file."""


class Round(Protocol):
    """The fields of a round record that every reader needs."""

    @property
    def term(self) -> int:
        """The term in which it was written."""

    @property
    def global_step(self) -> int:
        """The global step that it commits."""

    @property
    def versions(self) -> tuple[Version, ...]:
        """The version of each fragment."""


T = TypeVar("T")
R = TypeVar("R", bound=Round)
E = TypeVar("E", bound="StoredRound[Any]")


@dataclass(frozen=True, slots=True, kw_only=True)
class StoredRound(Generic[R]):
    """The content of a record file.

    Attributes:
        record: the round record.
        logs: the files of each fragment, in order.
        durability: the setting with which it was written.
        forced: whether it and all files that it names were fsynced before the commit.
        num_shards: above 1 if that many shards hold the files; ``logs`` is then empty.
    """

    record: R
    logs: tuple[FragmentLog, ...]
    durability: Durability
    forced: bool
    num_shards: int = 1

    @classmethod
    def decode(cls, data: bytes, parse_record: Callable[[Any], R]) -> Self:
        """Validates the bytes of a record file.

        Raises:
            DilocoError: STORE_CORRUPT, STORE_TOO_NEW.
        """
        content = names.unseal(data, names.RECORD_FORMATS)
        is_sharded = content["format"] in (names.SHARDED_FORMAT, names.SHARDED_SNAPSHOT_FORMAT)
        location = "num_shards" if is_sharded else "files"
        require_keys(content, {"record", "durability", "forced", location})
        if content["durability"] not in get_args(Durability):
            raise corrupt(f"durability {content['durability']!r} is not known")
        if not isinstance(content["forced"], bool):
            raise corrupt("forced is neither true nor false")
        num_shards = content.get("num_shards", 1)
        if is_sharded and not (type(num_shards) is int and 1 < num_shards <= MAX_SHARDS):
            raise corrupt(f"num_shards is {num_shards!r}")
        record = parse_record(content["record"])
        return cls(
            record=record,
            logs=() if is_sharded else _logs_from(content["files"], record),
            durability=content["durability"],
            forced=content["forced"],
            num_shards=num_shards,
        )

    def replay(
        self,
        fragment: int,
        path_of: Callable[[FileId], Path],
        open_path: Callable[[Path], BufferedIOBase] = lambda path: path.open("rb"),
    ) -> FragmentState:
        """Rebuilds and verifies a fragment of a round without shards.

        Raises:
            DilocoError: STORE_CORRUPT or STORE_LOST, with the file's path.
            OSError: a file cannot be read.
        """
        version = self.record.versions[fragment]
        try:
            return self.logs[fragment].replay(lambda file: open_path(path_of(file)), version)
        except UnusableFileError as error:
            raise _unusable(error.reason, path_of(error.file), error.problem) from error


def _logs_from(files: object, record: Round) -> tuple[FragmentLog, ...]:
    if not isinstance(files, list):
        raise corrupt("files is not a list")
    try:
        logs = tuple(FragmentLog.from_json(*item) for item in enumerate(files))
    except ValueError as error:
        raise corrupt(str(error)) from error
    if len(logs) != len(record.versions) or not all(
        file.global_step == version.global_step and version.term <= file.term <= record.term
        for file, version in zip((log.files[-1] for log in logs), record.versions, strict=True)
    ):
        raise corrupt("its files are not those of its versions")
    return logs


def require_keys(content: dict[str, Any], keys: set[str]) -> dict[str, Any]:
    """Returns unsealed content, or raises STORE_CORRUPT unless it has exactly these keys."""
    if set(content) != keys | {"format"}:
        raise corrupt(f"its keys are {sorted(content)}")
    return content


# -- finding the newest round ---------------------------------------------------------------------


class RecordFile(NamedTuple):
    """A record file in a store. Later rounds compare as greater."""

    term: int
    global_step: int
    path: Path

    def read(self, decode: Callable[[bytes], E]) -> E:
        """Like `read_file`, and checks that the file holds the round that its name gives."""
        stored = read_file(self.path, decode)
        if (stored.record.term, stored.record.global_step) != (self.term, self.global_step):
            raise damaged(self.path, "its round does not match its file name")
        return stored


def list_records(group: Path) -> list[RecordFile]:
    """Returns the record files in all terms of a group's directory, oldest first."""
    return sorted(
        RecordFile(int(match[1]), global_step, path)
        for directory in _listing(group)
        if (match := names.TERM_NAME.fullmatch(directory.name))
        for global_step, path in records_in(directory)
    )


def records_in(directory: Path) -> list[tuple[int, Path]]:
    """Returns global step and path of the record files of a term or a snapshot, oldest first."""
    matches = ((names.RECORD_NAME.fullmatch(path.name), path) for path in _listing(directory))
    return sorted((int(match[1]), path) for match, path in matches if match)


def _listing(directory: Path) -> list[Path]:
    try:
        return list(directory.iterdir())
    except (FileNotFoundError, NotADirectoryError):
        return []


def readable(files: Iterable[RecordFile], decode: Callable[[bytes], E]) -> Iterator[E]:
    """Yields the content of the record files that are neither damaged nor missing."""
    for file in files:
        try:
            yield file.read(decode)
        except DilocoError as error:
            if error.reason not in DAMAGE:
                raise


def newest_complete(
    files: Sequence[RecordFile], decode: Callable[[bytes], E], load: Callable[[E], T]
) -> tuple[RecordFile, T]:
    """Loads the newest round, skipping only rounds that a power cut may have torn.

    Any other round was complete once, so skipping it would lose published updates.

    Args:
        files: the record files, oldest first; at least one.
        decode: validates the bytes of a record file.
        load: reads and verifies the files of a round.

    Returns:
        The round's record file and the result of ``load``.

    Raises:
        DilocoError: STORE_CORRUPT, STORE_LOST, STORE_TOO_NEW.
        OSError: a file cannot be read.
    """
    older = list(files)
    while True:
        file = older.pop()
        stored = None
        try:
            stored = file.read(decode)
            return file, load(stored)
        except DilocoError as error:
            if error.reason not in DAMAGE or not _may_be_torn(file, stored, older, decode):
                raise
            logger.warning(
                "round %d of term %d was not complete when the machine stopped, falling back to "
                "the previous round: %s",
                file.global_step,
                file.term,
                error.message,
            )


def _may_be_torn(
    file: RecordFile, stored: E | None, older: list[RecordFile], decode: Callable[[bytes], E]
) -> bool:
    """Whether a round was committed without fsync.

    The oldest record of a term is always fsynced, at the latest before older ones are removed. For
    an unreadable record, the nearest readable one before it in its term gives the setting.
    """
    before = [x for x in reversed(older) if x.term == file.term]
    if not before or not presence.exists(file.path):  # A running synchronizer has removed it.
        return False
    if stored is not None:
        return not stored.forced
    return next((x.durability != "disk" for x in readable(before, decode)), False)


# -- reading files --------------------------------------------------------------------------------


def open_file(path: Path) -> BufferedIOBase:
    """Opens a file that the store must have. Raises STORE_LOST or OSError."""
    try:
        return path.open("rb")
    except FileNotFoundError as error:
        raise _unusable(Reason.STORE_LOST, path, "is missing") from error


def read_file(path: Path, decode: Callable[[bytes], T]) -> T:
    """Reads and decodes a small file.

    Raises:
        DilocoError: STORE_CORRUPT, STORE_LOST or STORE_TOO_NEW, with the file's path.
        OSError: the file cannot be read.
    """
    with open_file(path) as file:
        data = file.read()
    try:
        return decode(data)
    except DilocoError as error:
        if error.reason is Reason.STORE_CORRUPT:
            raise damaged(path, error.message) from error
        raise DilocoError(error.reason, f"{path}: {error.message}", path=path) from error


def corrupt(problem: str) -> DilocoError:
    """Returns a decoder's STORE_CORRUPT, to which `read_file` adds the path."""
    return DilocoError(Reason.STORE_CORRUPT, problem)


def damaged(path: Path, problem: str) -> DilocoError:
    """Returns STORE_CORRUPT for a file."""
    return _unusable(Reason.STORE_CORRUPT, path, f"is damaged: {problem}")


def _unusable(reason: Reason, path: Path, problem: str) -> DilocoError:
    return DilocoError(reason, f"{path} {problem}; restore it from a backup", path=path)
