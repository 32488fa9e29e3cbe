"""Names of snapshots and of the files in them, and the marks of discarded ones."""

import contextlib
import hashlib
import re
import urllib.parse
from collections.abc import Collection, Iterable
from dataclasses import dataclass
from pathlib import Path
from typing import Final, Self

from decoupled_diloco.errors import UsageError, invalid
from decoupled_diloco.storage import locations, objects, store_format
from decoupled_diloco.storage.named_files import NAMED_FILE
from decoupled_diloco.storage.range_files import WHOLE, RangeFile
from decoupled_diloco.values.urls import Url, path_or_url

MANIFEST: Final = "manifest.json"
"""The file that makes a snapshot complete; written last."""

USED_SUFFIX: Final = ".used"
"""Ends the name of an object that marks a learner checkpoint as resumed from."""

DONATING: Final = "it is sending its state to a peer"
"""Why a manifest omits a learner whose memory holds a copy for a starting one. That is no fault."""

MARK_SUFFIX: Final = ".discarded"
"""Ends the name of a *mark*: an empty file in a snapshot whose rounds a restore has discarded.

It lies in the snapshot's own folder, so it outlives the store. Its name gives the line of the run
that went back (see `line_of`), because the rollback of a copy must not discard anything for an
original that is still training.
"""

_MARK: Final = re.compile(r"line-([0-9]+)" + re.escape(MARK_SUFFIX))

_TERMS_PER_LINE: Final = 10_000
_NUM_LINES: Final = 100
"""A forced promotion skips about `_NUM_LINES` whole lines of terms, and so stays in its line."""

_MAX_NAME: Final = 128
_NAME: Final = re.compile(r"(\d{1,18})\.(\d{1,18})")


@dataclass(frozen=True, slots=True, order=True)
class SnapshotName:
    """Names a snapshot of the whole fleet by its cut.

    The term is part of it: after a resume from an earlier snapshot the same global step is
    reached again, on another lineage.

    Attributes:
        term: term of leadership in which the cut was committed.
        global_step: the cut, S: the last global step that is part of the snapshot.
    """

    term: int
    global_step: int

    @property
    def line(self) -> int:
        """See `line_of`."""
        return line_of(self.term)

    def __str__(self) -> str:
        return f"{self.term}.{self.global_step}"

    @classmethod
    def parse(cls, text: str) -> Self:
        """Reads what ``str`` wrote.

        Raises:
            UsageError: CONFIG_INVALID.
        """
        match = _NAME.fullmatch(text)
        if match is None or str(name := cls(int(match[1]), int(match[2]))) != text:
            raise invalid(
                f"{text[:40]!r} is not a snapshot name; use TERM.GLOBAL_STEP, such as 1.200"
            )
        return name


def line_of(term: int) -> int:
    """Returns the line of a term, which tells apart the copies of a run that share their folders.

    A restore into an empty store cannot know that the original is lost, so it begins a new line.
    No line prunes the snapshots of another, or replaces its learners' checkpoints.
    """
    return term // _TERMS_PER_LINE % _NUM_LINES


def first_term_of_new_line(used: Collection[int]) -> int:
    """Returns a term above the used ones, in a line after theirs."""
    highest = max(used)
    num_lines_ahead = 1 + max(map(line_of, used)) - line_of(highest)
    return (highest // _TERMS_PER_LINE + num_lines_ahead) * _TERMS_PER_LINE + 1


def names_among(texts: Iterable[str]) -> list[SnapshotName]:
    """Returns the snapshot names among the entries of a folder, oldest first."""
    names = []
    for text in texts:
        with contextlib.suppress(UsageError):
            names.append(SnapshotName.parse(text))
    return sorted(names)


def pending_restore(term: Path, global_step: int) -> tuple[Path | Url, int] | None:
    """Returns the restored snapshot that still holds a record's model, and its number of shards.

    ``term`` is the directory of the record's term.

    Raises:
        DilocoError: STORE_CORRUPT.
        OSError: the directory cannot be read.
    """
    try:
        data = (term / store_format.RESTORING_FILE).read_bytes()
    except FileNotFoundError:
        return None
    content = store_format.unseal(data, (store_format.SHARDED_FORMAT,))
    folder = path_or_url(content["location"])
    # An interrupted restore leaves the file in a term that a standby may later fill with rounds.
    if SnapshotName.parse(folder.name).global_step != global_step:
        return None
    return folder, content["num_shards"]


def download_cut(snapshot: Url, directory: Path, *, with_ranges: bool = True) -> None:
    """Copies the synchronizer's files of a snapshot, without the learner checkpoints.

    Without ``with_ranges``, it also skips the files that shards wrote.

    Raises:
        DilocoError: an error of `objects`.
        OSError: the directory cannot be written.
    """
    fixed = (
        MANIFEST,
        store_format.RUN_FILE,
        store_format.BUFFERS_FILE,
        store_format.POSITIONS_FILE,
        store_format.CURVES_FILE,
    )
    patterns = (store_format.RECORD_NAME, NAMED_FILE)
    for name in sorted(objects.sizes(snapshot), key=lambda name: name == MANIFEST):
        file = RangeFile.parse(name)
        is_range = file is not None and (with_ranges or file.share == WHOLE)
        if is_range or name in fixed or any(pattern.fullmatch(name) for pattern in patterns):
            objects.download(snapshot / name, directory / name)


def part_name(learner_id: str) -> str:
    """Returns a safe file name for a learner's checkpoint, for an id of any content and length."""
    name = urllib.parse.quote(learner_id, safe="")
    if len(name) > _MAX_NAME:
        name = f"{name[:_MAX_NAME]}-{hashlib.sha256(learner_id.encode()).hexdigest()}"
    return name + ".safetensors"


def read_marks(snapshot: Path | Url) -> frozenset[int]:
    """Returns the lines that have discarded a snapshot. Raises the errors of its storage."""
    names = locations.names_in(snapshot)
    return frozenset(int(match[1]) for name in names if (match := _MARK.fullmatch(name)))


def mark_of(snapshot: Path | Url, line: int) -> Path | Url:
    """Returns the file that marks a snapshot as discarded by a line."""
    return snapshot / f"line-{line}{MARK_SUFFIX}"
