"""Lists and reads the round records of a store, and finds the newest complete one.

A restarting synchronizer and an export both use this module, so they choose the same round. It
takes no lock and changes no file.
"""

import logging
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass
from io import BufferedIOBase
from pathlib import Path
from typing import Annotated, Any, Final, Literal, NamedTuple, Protocol, Self

import msgspec

from decoupled_diloco import presence
from decoupled_diloco.errors import DilocoError, Reason
from decoupled_diloco.layout import MAX_SHARDS
from decoupled_diloco.storage import store_format as names
from decoupled_diloco.storage.named_files import NamedFiles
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


@dataclass(frozen=True, slots=True, kw_only=True)
class StoredRound[R: Round]:
    """The content of a record file.

    Attributes:
        record: the round record.
        durability: the setting with which it was written.
        forced: whether it and the files of its versions were fsynced before the commit.
        num_shards: the number of shards that hold the fragments; 1 if the synchronizer does.
        named_files: by fragment, in a record from before the common log; otherwise empty.
        departed: the digest of the file with the learners that ``record`` lacks; empty if none.
    """

    record: R
    durability: Durability
    forced: bool
    num_shards: int = 1
    named_files: tuple[NamedFiles, ...] = ()
    departed: str = ""

    @classmethod
    def decode(cls, data: bytes, parse_record: Callable[[Any], R]) -> Self:
        """Validates the bytes of a record file of any format.

        Raises:
            DilocoError: STORE_CORRUPT, STORE_TOO_NEW.
        """
        content = names.unseal(data, tuple(range(1, names.RECORD_FORMAT + 1)))
        try:
            file = msgspec.convert(content, _RecordFile)
        except msgspec.ValidationError as error:
            raise corrupt(str(error)) from error
        record = parse_record(file.record)
        if file.files and len(file.files) != len(record.versions):
            raise corrupt("the files that it names do not match its versions")
        return cls(
            record=record,
            durability=file.durability,
            forced=file.forced,
            num_shards=file.num_shards,
            named_files=file.files,
            departed=file.departed,
        )


class _RecordFile(msgspec.Struct, forbid_unknown_fields=True):
    """Formats 1 and 2 have ``files``, and formats 3 to 5 have ``num_shards``.

    Only format 5 may have ``departed``, and only in a store: a snapshot's record is whole.
    """

    format: int
    record: Any
    durability: Durability
    forced: bool
    num_shards: Annotated[int, msgspec.Meta(ge=1, le=MAX_SHARDS)] = 1
    files: tuple[NamedFiles, ...] = ()
    departed: Annotated[str, msgspec.Meta(pattern=r"^([0-9a-f]{64})?\Z")] = ""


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

    def read[E: StoredRound[Any]](self, decode: Callable[[bytes], E]) -> E:
        """Like `read_file`, and checks that the file holds the round that its name gives."""
        stored = read_file(self.path, decode)
        if (stored.record.term, stored.record.global_step) != (self.term, self.global_step):
            raise damaged(self.path, "its round does not match its file name")
        return stored


def list_records(group: Path) -> list[RecordFile]:
    """Returns the record files in all terms of a group's directory, oldest first."""
    return sorted(
        RecordFile(int(match[1]), global_step, path)
        for directory in listing(group)
        if (match := names.TERM_NAME.fullmatch(directory.name))
        for global_step, path in records_in(directory)
    )


def records_in(directory: Path) -> list[tuple[int, Path]]:
    """Returns global step and path of the record files of a term or a snapshot, oldest first."""
    matches = ((names.RECORD_NAME.fullmatch(path.name), path) for path in listing(directory))
    return sorted((int(match[1]), path) for match, path in matches if match)


def listing(directory: Path) -> list[Path]:
    """Returns what a directory holds; nothing if it does not exist."""
    try:
        return list(directory.iterdir())
    except FileNotFoundError, NotADirectoryError:
        return []


def readable[E: "StoredRound[Any]"](
    files: Iterable[RecordFile], decode: Callable[[bytes], E]
) -> Iterator[E]:
    """Yields the content of the record files that are neither damaged nor missing."""
    for file in files:
        try:
            yield file.read(decode)
        except DilocoError as error:
            if error.reason not in DAMAGE:
                raise


def newest_complete[E: "StoredRound[Any]", T](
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


def _may_be_torn[E: "StoredRound[Any]"](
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
        raise DilocoError(Reason.STORE_LOST, f"{path} is missing", path=path) from error


def read_file[T](path: Path, decode: Callable[[bytes], T]) -> T:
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
    return DilocoError(Reason.STORE_CORRUPT, f"{path} is damaged: {problem}", path=path)
