"""Named points in the protocol at which a test can kill or stop a process.

Without the variable ``DILOCO_FAULTS``, `reach` costs one comparison. The variable holds a JSON
script (see `Faults.parse`). When the process reaches a scripted point, it appends a line to the
fault log and then performs the action. Each fault fires once across all processes that share the
log, including their restarts. The script can also skew each process's wall clock (see `wall`), and
make its disk hang (see `Faults.wait_for_disk`).
"""

import fcntl
import functools
import json
import os
import signal
import sys
import time
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from enum import StrEnum
from fnmatch import fnmatchcase
from pathlib import Path
from typing import Any, Final

import msgspec

from decoupled_diloco.errors import invalid

VARIABLE: Final = "DILOCO_FAULTS"
"""Environment variable that holds the fault script. It is not a setting and is unset by default."""

_DISK_POLL_S: Final = 0.05


class FaultPoint(StrEnum):
    """Points in the protocol: first those of a round, then failover, snapshots and recovery."""

    MID_PUSH = "mid_push"
    """Synchronizer and shard: half of a push has arrived, unstaged. Learner: half of it is
    sent."""
    BEFORE_PERSIST = "before_persist"
    """Synchronizer: a round is merged in memory but not persisted. Shard: its range is merged in
    memory but not logged."""
    AFTER_LOG = "after_log"
    """Synchronizer: a round's merged gradient is logged, but its record is not written. Shard: its
    range is logged, but that is not reported to the leader."""
    AFTER_PERSIST = "after_persist"
    """Synchronizer: a round is durable here, and not yet acknowledged by a standby."""
    BEFORE_PUBLISH = "before_publish"
    """Synchronizer: a round is durable on all required replicas but not published. Shard: the
    leader has committed a round, which is not current here yet."""
    AFTER_PUBLISH = "after_publish"
    """Synchronizer: a round is published to the watchers but not written to the journal. Shard:
    a committed round is current here, but that is not reported to the leader."""
    AFTER_CHECKPOINT = "after_checkpoint"
    """Synchronizer: a fragment's checkpoint is on disk, but no record names it yet."""
    MID_WATCH = "mid_watch"
    """Synchronizer and shard: half of an update is sent. Learner: half of it has arrived."""
    MID_REPLICATE = "mid_replicate"
    """Leader: a round's record is sent to a standby, but its tensors are not. Standby: a round has
    arrived but is not durable."""
    BEFORE_ACKNOWLEDGE = "before_acknowledge"
    """Standby: a round is durable but not acknowledged to the leader."""
    MID_TAKEOVER = "mid_takeover"
    """Standby: it holds the leader lease of a new term but has not served a request."""
    MID_SNAPSHOT = "mid_snapshot"
    """Synchronizer and learner: the process has started but not finished writing a snapshot."""
    MID_RECOVERY = "mid_recovery"
    """Donor: half of the inner state is sent. Learner: half of it has arrived."""


class FaultAction(StrEnum):
    """The action that a process performs at a fault point."""

    KILL = "kill"
    """Dies at once, as by ``kill -9``."""
    STOP = "stop"
    """Stops with SIGSTOP until it receives SIGCONT."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Fault:
    """One fault of a script.

    Attributes:
        name: names it in the log; unique within a script.
        point: the point at which the fault fires.
        action: the action to perform.
        nth: the visit to the point on which the fault fires, from 1, counted per process run.
        process: pattern of the name of the process (``learner-*``); empty for any.
        after: file that must exist before visits count; None counts from the start. If the file is
            not empty, the process name must also match the pattern in it.
    """

    name: str
    point: FaultPoint
    action: FaultAction
    nth: int = 1
    process: str = ""
    after: Path | None = None

    def counts_for(self, process: str) -> bool:
        """Whether a visit to the point by this process counts now."""
        patterns = [self.process]
        if self.after is not None:
            try:
                patterns.append(self.after.read_text(encoding="utf-8").strip())
            except FileNotFoundError:
                return False
        return all(fnmatchcase(process, pattern or "*") for pattern in patterns)


def _act(fault: Fault) -> None:
    os.kill(os.getpid(), signal.SIGKILL if fault.action is FaultAction.KILL else signal.SIGSTOP)


@dataclass(slots=True, kw_only=True)
class Faults:
    """The faults of one process.

    Attributes:
        log: file of JSON lines, one per fault that happened, shared by all processes.
        process: name of this process.
        faults: the script.
        clock: directory with one file per process name, holding its wall clock offset in seconds;
            None for no offset.
        disks: directory with one symbolic link per process name, to a folder that hangs for that
            process; None if no disk ever hangs.
        act: performs a fault's action; replaced in tests.
    """

    log: Path
    faults: Sequence[Fault]
    process: str = ""
    clock: Path | None = None
    disks: Path | None = None
    act: Callable[[Fault], None] = _act
    _counts: dict[str, int] = field(default_factory=dict)

    @classmethod
    def parse(cls, text: str) -> Faults:
        """Reads the value of the variable: an object with ``log``, ``process`` and ``faults``.

        Raises:
            UsageError: CONFIG_INVALID if the text is not a valid script.
        """
        try:
            return msgspec.convert(json.loads(text), cls, dec_hook=lambda _, path: Path(path))
        except (msgspec.ValidationError, ValueError, RecursionError) as error:
            raise invalid(
                f"{VARIABLE} is not a valid fault script ({error}); unset it outside tests"
            ) from error

    def to_text(self) -> str:
        """The value of the variable for this process."""
        names = ("log", "process", "faults", "clock", "disks")
        return msgspec.json.encode({x: getattr(self, x) for x in names}, enc_hook=str).decode()

    @property
    def offset_s(self) -> float:
        """The current offset of this process's wall clock, in seconds."""
        if self.clock is None:
            return 0.0
        try:
            return float((self.clock / self.process).read_text(encoding="utf-8"))
        except OSError, ValueError:
            return 0.0

    def wait_for_disk(self, path: Path) -> None:
        """Blocks the calling thread while the path lies in the folder that hangs."""
        while (folder := self._hung_folder()) and path.resolve().is_relative_to(folder):
            time.sleep(_DISK_POLL_S)

    def _hung_folder(self) -> Path | None:
        # Reading a link opens no file, so it cannot call the audit hook again.
        try:
            return None if self.disks is None else (self.disks / self.process).readlink()
        except OSError:
            return None

    def reach(self, point: FaultPoint) -> None:
        """Counts a visit to the point and fires the faults that are due."""
        for fault in self.faults:
            if fault.point is not point or not fault.counts_for(self.process):
                continue
            count = self._counts[fault.name] = self._counts.get(fault.name, 0) + 1
            if count >= fault.nth and self._claim(fault):
                self.act(fault)

    def _claim(self, fault: Fault) -> bool:
        """Writes the fault into the log; False where it has happened before."""
        with self.log.open("a+b") as log:
            fcntl.flock(log, fcntl.LOCK_EX)
            log.seek(0)
            if any(json.loads(line)["name"] == fault.name for line in log):
                return False
            entry = {
                "name": fault.name,
                "time": time.time(),
                "point": str(fault.point),
                "action": str(fault.action),
                "process": self.process,
                "pid": os.getpid(),
            }
            log.write(json.dumps(entry).encode() + b"\n")
            return True


def for_process(text: str, process: str) -> str:
    """Returns the value of the variable for the named process."""
    return replace(Faults.parse(text), process=process).to_text()


_faults: Faults | None = None


def arm(environ: Mapping[str, str]) -> None:
    """Loads the fault script from the environment, if any. Called by each entry point.

    Raises:
        UsageError: CONFIG_INVALID.
    """
    global _faults  # noqa: PLW0603 - one process has one script
    text = environ.get(VARIABLE)
    _faults = Faults.parse(text) if text else None
    if _faults is not None and _faults.disks is not None:
        _intercept_opening()


@functools.cache
def _intercept_opening() -> None:
    """Lets every opening of a file wait for its disk. An audit hook stays, so it is added once."""

    def on_event(event: str, arguments: tuple[Any, ...]) -> None:
        if event == "open" and _faults is not None and not isinstance(arguments[0], int):
            _faults.wait_for_disk(Path(os.fsdecode(arguments[0])))

    sys.addaudithook(on_event)


def reach(point: FaultPoint) -> None:
    """Reports that the process has reached a fault point."""
    if _faults is not None:
        _faults.reach(point)


def wall() -> float:
    """Returns seconds since the epoch plus any injected offset. For display, not for decisions."""
    return time.time() + (_faults.offset_s if _faults is not None else 0.0)


def crosses_half(offset_bytes: int, num_bytes: int, total_bytes: int) -> bool:
    """Whether the chunk of ``num_bytes`` at this offset crosses the midpoint of a transfer."""
    return 2 * offset_bytes <= total_bytes < 2 * (offset_bytes + num_bytes)
