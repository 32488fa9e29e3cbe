"""Records the model with which a learner has ended, and marks folders whose model is not final.

The learner writes this record beside its journal, where ``diloco run`` reads it after the run.
"""

import contextlib
import json
import logging
import os
import time
from dataclasses import asdict, dataclass, field, replace
from enum import Enum, StrEnum, auto
from pathlib import Path
from typing import Final, Self

import msgspec

from decoupled_diloco.errors import DilocoError
from decoupled_diloco.files import storage_errors, write_file

_LOG: Final = logging.getLogger("learner_client")

MARK_FILE: Final = "NOT_FINAL.txt"
RECORD_SUFFIX: Final = ".model.json"
EXPORT_ADVICE: Final = "`diloco export` writes the run's model"

_CLOCK_TICK_S: Final = 0.02
"""Linux gives files the same time if they change within one tick, which takes at most 10 ms."""


class MarkPlace(Enum):
    """Where a folder's mark goes: inside as `MARK_FILE`, or also beside it and named after it."""

    INSIDE = auto()
    BOTH = auto()


class Finality(StrEnum):
    """How a learner's weights relate to the run's model, as far as it knew when it left."""

    FINAL = "final"
    """They are the published weights, and no learner continues training."""
    OPEN = "open"
    """They were the newest published ones, but the run may go on."""
    BEHIND = "behind"
    """They are published ones that lack an update."""
    OWN = "own"
    """They are not the published ones."""


@dataclass(frozen=True, slots=True, kw_only=True)
class SavedModel:
    """The weights that a script held at its end.

    Attributes:
        term: the term of their newest update.
        global_step: the global step of that update.
        folders: the absolute paths in which its trainer saves, each with the unix time at which
            it last did. Learners may share one.
        marked_beside: the folders whose mark is beside them instead of inside.
        marked_twice: the folders that get a mark in both places.
    """

    learner_id: str
    finality: Finality
    term: int
    global_step: int
    folders: dict[str, float] = field(default_factory=dict)
    marked_beside: list[str] = field(default_factory=list)
    marked_twice: list[str] = field(default_factory=list)

    @classmethod
    def read(cls, path: Path) -> Self | None:
        """Returns the record in a file; None if it cannot be read."""
        try:
            return msgspec.convert(json.loads(path.read_bytes()), cls)
        except (OSError, ValueError, msgspec.ValidationError) as error:
            _LOG.warning("%s cannot be read: %r", path, error)
            return None

    def write(self, path: Path) -> None:
        """Replaces the record in a file. A failure is logged."""
        try:
            write_file(path, json.dumps(asdict(self)) + "\n")
        except DilocoError as error:
            _LOG.warning("%s; `diloco run` cannot tell whether this model is final", error.message)

    def describe(self) -> str:
        """Returns a sentence on whether this is the run's model."""
        model = f"{self.learner_id} has ended with the model of global step {self.global_step}"
        return {
            Finality.FINAL: f"{model}, which is the run's final model",
            Finality.OPEN: f"{model}, but the run may go on without it. The final model is that "
            f"of the learner that ends at the highest global step; {EXPORT_ADVICE}",
            Finality.BEHIND: f"{model}, which lacks later updates and is not the run's final "
            f"model; {EXPORT_ADVICE}",
            Finality.OWN: f"{self.learner_id} has ended with weights of its own, which are not the "
            f"run's final model; {EXPORT_ADVICE}",
        }[self.finality]

    def with_folder(self, folder: Path, place: MarkPlace) -> Self:
        """Returns the record with a folder to which the trainer has just saved."""
        saved = replace(self, folders=self.folders | {str(folder): time.time()})
        if place is MarkPlace.BOTH:
            return replace(saved, marked_twice=sorted({*self.marked_twice, str(folder)}))
        return saved

    def name_mark(self, folder: Path) -> str:
        """Returns the words for a folder's mark, in a sentence about that folder."""
        mark, *_ = self._locate_marks(folder)
        return f"its {mark.name}" if mark.parent == folder else f"{mark.name} beside it"

    def mark(self, folder: Path) -> None:
        """Adds a folder's mark, or removes it if this model is final. A failure is logged."""
        marks = [] if self.finality is Finality.FINAL else self._locate_marks(folder)
        try:
            # An earlier process or release may have used the other location.
            for path in (folder / MARK_FILE, _mark_beside(folder)):
                if path in marks:
                    write_file(path, f"{self.describe()}.\n")
                    _backdate(path)
                elif os.path.exists(path):
                    with storage_errors(path, "removing"):
                        path.unlink(missing_ok=True)
            if folder / MARK_FILE in marks:
                _touch_newest_checkpoint(folder)
        except DilocoError as error:
            _LOG.warning("%s; %s", error.message, self.describe())

    def _locate_marks(self, folder: Path) -> list[Path]:
        if str(folder) in self.marked_twice:
            return [folder / MARK_FILE, _mark_beside(folder)]
        return [_mark_beside(folder) if str(folder) in self.marked_beside else folder / MARK_FILE]


def _mark_beside(folder: Path) -> Path:
    return folder.parent / f"NOT_FINAL.{folder.name}.txt"


def _backdate(mark: Path) -> None:
    """Makes a mark the oldest entry of its folder, because scripts resume from the newest."""
    with contextlib.suppress(OSError):  # Some file systems cannot set a time.
        before = min(x.lstat().st_mtime for x in mark.parent.iterdir()) - 1
        os.utime(mark, (mark.stat().st_atime, before))


def _touch_newest_checkpoint(folder: Path) -> None:
    """Makes the newest checkpoint's ctime later than the mark's, which cannot be backdated.

    Setting a file's times to their current values changes only its ctime.
    """
    with contextlib.suppress(OSError, ValueError):  # The folder may hold nothing else.
        others = (path for path in folder.iterdir() if path.name != MARK_FILE)
        newest = max(others, key=lambda path: path.lstat().st_ctime_ns)
        stat = newest.lstat()
        time.sleep(_CLOCK_TICK_S)
        os.utime(newest, ns=(stat.st_atime_ns, stat.st_mtime_ns), follow_symlinks=False)
