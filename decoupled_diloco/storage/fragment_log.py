"""A fragment in a store: its last checkpoint, and one log entry for each round since."""

from __future__ import annotations

import contextlib
import re
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from io import BufferedIOBase
from itertools import pairwise
from typing import Any, Final, NamedTuple, Self

from decoupled_diloco.compat.stores import upgrade_fragment_log
from decoupled_diloco.errors import DilocoError, Reason
from decoupled_diloco.outer import FragmentState
from decoupled_diloco.outer_registry import MissingOptimizerError
from decoupled_diloco.storage import store_format
from decoupled_diloco.storage.fragment_files import read_checkpoint, read_entry
from decoupled_diloco.values.versions import Version

_CHECKSUM: Final = re.compile(r"[0-9a-f]{32}|[0-9a-f]{64}")


class FileId(NamedTuple):
    """Identifies a checkpoint or a log entry.

    Attributes:
        term: the term whose directory holds the file. This is the term of its version, unless a
            standby received the file from a later term's leader.
        fragment: its fragment.
        global_step: the global step of its version.
        is_entry: False for a checkpoint.
    """

    term: int
    fragment: int
    global_step: int
    is_entry: bool

    @property
    def name(self) -> str:
        """Its name within its directory."""
        name_of = store_format.entry_name if self.is_entry else store_format.fragment_name
        return name_of(self.fragment, self.global_step)


Opener = Callable[[FileId], BufferedIOBase]
"""Opens a file for reading, or raises ``OSError``."""


class UnusableFileError(DilocoError):
    """``STORE_LOST`` for a missing file, ``STORE_CORRUPT`` for a damaged one.

    Attributes:
        file: the file.
        problem: what is wrong, as the predicate of a sentence.
    """

    def __init__(self, file: FileId, damage: str | None) -> None:
        self.file = file
        self.problem = "is missing" if damage is None else f"is damaged: {damage}"
        super().__init__(
            Reason.STORE_LOST if damage is None else Reason.STORE_CORRUPT,
            f"{store_format.term_name(file.term)}/{file.name} {self.problem}; restore it from a "
            "backup",
        )


@contextlib.contextmanager
def reading(open_file: Opener, file: FileId) -> Iterator[BufferedIOBase]:
    """Opens a file, and raises `UnusableFileError` if it is missing or a reader refuses it."""
    try:
        with open_file(file) as opened:
            yield opened
    except FileNotFoundError:
        raise UnusableFileError(file, None) from None
    except MissingOptimizerError:
        raise
    except ValueError as error:
        raise UnusableFileError(file, str(error)) from error


@dataclass(frozen=True, slots=True, kw_only=True)
class FragmentLog:
    """The files from which one version of a fragment is rebuilt.

    Attributes:
        checkpoint: the file with the state that the entries start from.
        num_bytes: size of the checkpoint.
        checksum: `checksum_of` the checkpoint.
        entries: the log entries after it, oldest first.
    """

    checkpoint: FileId
    num_bytes: int
    checksum: str
    entries: tuple[FileId, ...] = ()

    @property
    def files(self) -> tuple[FileId, ...]:
        """All its files, oldest first."""
        return (self.checkpoint, *self.entries)

    def replay(self, open_file: Opener, version: Version) -> FragmentState:
        """Rebuilds the state, checks every byte, and checks that it is ``version``.

        Raises:
            UnusableFileError: a file is missing or damaged.
            OSError: a file cannot be read.
        """
        with reading(open_file, self.checkpoint) as file:
            state = read_checkpoint(file, self.num_bytes, self.checksum)
        for entry in self.entries:
            with reading(open_file, entry) as file:
                state = read_entry(file).apply(state)
        if not state.is_version(version):
            raise UnusableFileError(self.files[-1], "the published copy has another digest")
        return state

    def to_json(self) -> dict[str, object]:
        """Returns it as JSON values, for a record file."""
        return {
            "term": self.checkpoint.term,
            "global_step": self.checkpoint.global_step,
            "num_bytes": self.num_bytes,
            "checksum": self.checksum,
            "log": [[entry.term, entry.global_step] for entry in self.entries],
        }

    @classmethod
    def from_json(cls, fragment: int, value: object) -> Self:
        """Reads what `to_json` wrote.

        Raises:
            ValueError: it is malformed.
        """
        item: dict[str, Any] = dict(value) if isinstance(value, dict) else {}
        upgrade_fragment_log(item)
        if set(item) != {"term", "global_step", "num_bytes", "checksum", "log"}:
            raise ValueError("an entry of files has other keys")
        try:
            entries = tuple(FileId(term, fragment, step, True) for term, step in item["log"])
        except TypeError:
            raise ValueError("an entry of files has an invalid log") from None
        checkpoint = FileId(item["term"], fragment, item["global_step"], False)
        positions = [(file.term, file.global_step) for file in (checkpoint, *entries)]
        numbers = [item["num_bytes"], *(number for position in positions for number in position)]
        if any(type(number) is not int or number < 0 for number in numbers):
            raise ValueError("an entry of files has an invalid number")
        if any(before >= after for before, after in pairwise(positions)):
            raise ValueError("an entry of files has a log that is out of order")
        checksum = item["checksum"]
        if not isinstance(checksum, str) or not _CHECKSUM.fullmatch(checksum):
            raise ValueError("an entry of files has no checksum")
        return cls(
            checkpoint=checkpoint, num_bytes=item["num_bytes"], checksum=checksum, entries=entries
        )
