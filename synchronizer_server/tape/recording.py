"""Records the tape of a running synchronizer.

Records are buffered in memory. The job that persists a round writes them first, so the store never
holds a round that the tape lacks, unless the tape's storage hangs. Every few seconds they are also
synced to disk, and the learners' traces are then acknowledged.
"""

import asyncio
import contextlib
import errno
import logging
import os
import shutil
import time
from collections import deque
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Final

from decoupled_diloco import presence
from decoupled_diloco.files import fsync_path
from decoupled_diloco.layout import AUTO
from decoupled_diloco.recipes import CLASSIC
from decoupled_diloco.spool import Spool
from decoupled_diloco.tasks import shield
from decoupled_diloco.telemetry.metrics import version
from decoupled_diloco.v1 import synchronizer_pb2 as pb
from decoupled_diloco.v1.tape_pb2 import TapeFrame, TapeInput
from decoupled_diloco.v1.trace_pb2 import Platform, Trace, Traced
from decoupled_diloco.values.counts import MAX_COUNT
from decoupled_diloco.values.versions import Incarnation
from synchronizer_server.core import effects as fx
from synchronizer_server.core import events as ev
from synchronizer_server.core.state import CoreState, Restored
from synchronizer_server.runner import Runner
from synchronizer_server.tape.frames import PREAMBLE, SUFFIX, Framer
from synchronizer_server.tape.inputs import Start, effects_to_json, input_to_json
from synchronizer_server.tape.recorder import Recorder, settings_json, term_record

logger = logging.getLogger(__name__)

SYNC_S: Final = 10.0
"""Seconds between two syncs of the tape to disk."""

BURST_BYTES: Final = 1 << 18
ROUND_BYTES: Final = 1 << 10
"""Each learner's burst and per-round byte budget, for traces and notes separately."""

_PATIENCE_S: Final = 2.0
"""Longest wait of a round for the tape. Later rounds do not wait until the tape has caught up."""

_RECORD_BYTES: Final = 16
_PASSING: Final = frozenset({fx.SendPull, fx.SendSchedule, fx.PublishRound, fx.WaitChanged})
"""Frequent effects that are not recorded."""

Send = Callable[[str, Incarnation, pb.ReportResponse], None]
"""Sends a message on a learner's report stream."""

MOST_WAITING_BYTES: Final = 16 << 20
"""Bytes buffered in memory while the disk fails. Anything beyond that is lost."""

_VOLUME_SHARE: Final = 20
_NUM_FILES: Final = 16
_BLOCK_BYTES: Final = 4096


class TapeWriter:
    """Writes the tape of one term. It is not thread-safe.

    At the size limit, half of the space keeps the beginning of the run, which can still be
    replayed. The other half keeps the newest files, which explain recent events.

    Args:
        folder: the folder for the files; its parent must exist.
        header: payload with the term's header record, which begins every file.
        max_bytes: size limit of the folder, capped at a twentieth of its volume.
    """

    def __init__(self, folder: Path, term: int, header: bytes, max_bytes: int) -> None:
        self._folder = folder
        self._term = term
        self._header = header
        self._max_bytes = max_bytes
        self._file: int | None = None
        self._framer = Framer()
        self._number = self._size = self._waiting_bytes = self._lost_bytes = 0
        self._waiting: deque[bytes] = deque()
        self._rest = self._begun = b""
        """The unwritten bytes of the current frame, and that frame's payload."""
        self._is_failing = self._is_dirty = self._was_synced = False

    def write(self, payload: bytes, *, sync: bool = False) -> bool:
        """Appends a frame, unless the payload is empty. Returns whether all data is written.

        Written data survives a crash of this process, and with ``sync`` also a power cut.
        """
        if self._waiting_bytes > MOST_WAITING_BYTES:
            self._lost_bytes += len(payload)
        elif payload:
            self._waiting.append(payload)
            self._waiting_bytes += len(payload)
        try:
            self._drain()
            if sync:
                self._sync()
        except OSError as error:
            if not self._is_failing:
                logger.warning(
                    "cannot write the tape in %s, training continues: %s", self._folder, error
                )
            self._is_failing = True
            # Abandon only a file that once worked, so a dead disk gets no new file every round.
            if self._was_synced and error.errno not in {errno.ENOSPC, errno.EDQUOT}:
                self._give_up_file()
            return False
        if self._is_failing and sync:
            logger.warning("the tape is being written again; %d bytes were lost", self._lost_bytes)
            self._is_failing = False
            self._lost_bytes = 0
        return True

    def close(self) -> None:
        """Closes the file; a later write begins another."""
        if self._file is not None:
            with contextlib.suppress(OSError):
                os.close(self._file)
        self._file = None
        self._was_synced = False

    def _give_up_file(self) -> None:
        """Switches to a new file, because a descriptor can stay bad after its volume returns."""
        self.close()
        if self._rest:
            self._waiting.appendleft(self._begun)
            self._waiting_bytes += len(self._begun)
            self._rest = b""

    def _drain(self) -> None:
        while True:
            if self._file is None:
                self._file = self._open()
            # A frame that a full disk cut short is completed later: nothing is ever rewritten.
            while self._rest:
                self._is_dirty = True
                self._rest = self._rest[os.write(self._file, self._rest) :]
            if not self._waiting:
                return
            if self._size > self._max_bytes // _NUM_FILES:
                self._sync()
                self.close()
                continue
            payload = self._begun = self._waiting.popleft()
            self._waiting_bytes -= len(payload)
            self._rest = self._framer.frame(payload)
            self._size += len(self._rest)

    def _sync(self) -> None:
        if self._file is None or not self._is_dirty:
            return
        getattr(os, "fdatasync", os.fsync)(self._file)  # macOS has only the latter.
        if not self._was_synced:
            for folder in (self._folder, self._folder.parent):
                with contextlib.suppress(OSError):  # not every file system syncs a folder
                    fsync_path(folder)
        self._is_dirty = False
        self._was_synced = True
        if not os.fstat(self._file).st_nlink:  # the file was deleted
            self.close()

    def _open(self) -> int:
        self._folder.mkdir(exist_ok=True)
        if volume := shutil.disk_usage(self._folder).total:
            self._max_bytes = min(self._max_bytes, volume // _VOLUME_SHARE)
        self._make_room()
        while presence.exists(
            path := self._folder / f"{self._term:010d}-{self._number:08d}{SUFFIX}"
        ):
            self._number += 1
        file = os.open(path, os.O_WRONLY | os.O_CREAT | os.O_EXCL | os.O_APPEND, 0o644)
        self._framer = Framer()
        self._size = 0
        self._number += 1
        self._rest = PREAMBLE + self._framer.frame(self._header)
        return file

    def _make_room(self) -> None:
        paths = sorted(self._folder.glob(f"[0-9]*-[0-9]*{SUFFIX}"))
        sizes = [max(path.stat().st_size, _BLOCK_BYTES) for path in paths]
        excess = sum(sizes) + 2 * self._max_bytes // _NUM_FILES - self._max_bytes
        before = 0
        for path, size in zip(paths, sizes, strict=True):
            before += size
            if before > self._max_bytes // 2 and excess > 0:
                logger.warning(
                    "the tape reached its limit of %d bytes (--tape-max-mb, or a twentieth of the "
                    "volume): deleting %s, so later rounds cannot be replayed",
                    self._max_bytes,
                    path,
                )
                path.unlink()
                excess -= size


@dataclass(frozen=True, slots=True, kw_only=True)
class TapeOptions:
    """How a tape is recorded.

    Attributes:
        folder: the folder for its files.
        max_bytes: size limit of that folder.
        is_full: True to record every input of the core, too.
    """

    folder: Path
    max_bytes: int
    is_full: bool
    platform: Platform


class _Allowance:
    """A byte budget per learner. It refills per round, a rate that no learner controls."""

    def __init__(self, state: CoreState) -> None:
        self.num_refused = 0
        self._state = state
        self._spent: dict[str, int] = {}

    def admits(self, learner_id: str, num_bytes: int) -> bool:
        earned = self._state.committed * ROUND_BYTES
        spent = max(self._spent.get(learner_id, 0), earned) + num_bytes + _RECORD_BYTES
        if spent > earned + BURST_BYTES:
            self.num_refused += 1
            return False
        self._spent[learner_id] = spent
        return True


class TapeSession:
    """Records the tape of one term. Use it only from the event loop.

    Args:
        state: the state of a core that has not handled an event yet.
        restored: what that core was started with.
        runner: runs the store.

    Attributes:
        is_full: whether `observe` must also be called for events without effects.
    """

    def __init__(
        self, options: TapeOptions, state: CoreState, restored: Restored | None, runner: Runner
    ) -> None:
        self._header = term_record(state)
        self._header.term.platform.CopyFrom(options.platform)
        self._header.term.unix_time = time.time()
        self._options = options
        self._writer: TapeWriter | None = None
        self._spool = Spool(f"the tape in {options.folder}")
        self._state = state
        self._runner = runner
        self.is_full = options.is_full
        self._notes = _Allowance(state)
        self._traces = _Allowance(state)
        self._recorder = Recorder(state, self._notes.admits)
        self._num_inputs = 0
        self._is_over = False
        self._reports: dict[str, tuple[Incarnation, pb.InnerStep]] = {}
        self._buffered: dict[str, tuple[Incarnation, Trace]] = {}
        self._known: dict[str, tuple[int, int, int]] = {}
        """Process, entries and local step of each learner's trace, as recorded."""
        self._owed: dict[str, Incarnation] = {}
        if self.is_full:
            self._input(Start(version(), restored), ())

    def observe(self, event: ev.Event, effects: Sequence[fx.Effect]) -> None:
        """Records an event that the core has just handled, with its effects. Never raises."""
        if self._is_over:
            return
        try:
            if self.is_full:
                self._input(event, effects)
            if not _PASSING.issuperset(map(type, effects)):
                self._recorder.observe(event, effects)
        except Exception:
            logger.exception("recording failed; this term's tape ends here, and training continues")
            self._is_over = True

    def _input(self, event: ev.Event | Start, effects: Sequence[fx.Effect]) -> None:
        given = TapeInput(
            number=self._num_inputs,
            event_json=input_to_json(event),
            num_fragments=self._state.num_fragments,
            effects_json=effects_to_json(effects),
        )
        self._recorder.frame.records.add(at=self._state.now, input=given)
        self._num_inputs += 1

    def reported(self, learner_id: str, incarnation: Incarnation, step: pb.InnerStep) -> None:
        """Buffers a report's trace. Each repeats the earlier ones, so only the newest is kept."""
        before = self._reports.get(learner_id)
        if before is not None and before[0] is not incarnation:
            self._trace(learner_id, before[0], before[1].trace)
        self._reports[learner_id] = incarnation, step

    def on_trace(self, learner_id: str, incarnation: Incarnation, trace: Trace) -> None:
        """Buffers the trace of a push or a donation. Call it before the core gets the event."""
        if self._state.roster.current(learner_id, incarnation) is not None:
            self._recorder.processes[learner_id] = trace.process
            # Recording all traces together at the next `cut` is cheaper than one at a time.
            if learner_id in self._buffered:
                self._trace(learner_id, *self._buffered[learner_id])
            self._buffered[learner_id] = incarnation, trace

    def encoded(self, global_step: int, learner_id: str | None, codec: str) -> None:
        """See `Recorder.encoded`."""
        if not self._is_over:
            self._recorder.encoded(global_step, learner_id, codec)

    def merging(self, global_step: int, frozen: Sequence[int], *, skips_flattening: bool) -> None:
        """See `Recorder.merging`."""
        if not self._is_over:
            self._recorder.merging(global_step, frozen, skips_flattening=skips_flattening)

    def note(self, kind: str, detail: str, **numbers: int) -> None:
        """See `Recorder.note`."""
        if not self._is_over:
            self._recorder.note(kind, detail, None, **numbers)

    def _record_buffered(self) -> None:
        for learner_id, (incarnation, trace) in self._buffered.items():
            self._trace(learner_id, incarnation, trace)
        self._buffered.clear()

    def _trace(self, learner_id: str, incarnation: Incarnation, trace: Trace) -> None:
        process = trace.process
        first = trace.first
        entries = trace.entries
        now = process, first + len(entries), trace.local_step
        if not process or now[1] > MAX_COUNT:
            return
        known = self._known.get(learner_id)
        if known is not None and known[0] == process:
            self._owed[learner_id] = incarnation
            if now <= known:
                return
            if known[1] > first:
                del entries[: known[1] - first]
                trace.first = known[1]
        if self._traces.admits(learner_id, trace.ByteSize() + len(learner_id)):
            stretch = self._recorder.frame.records.add(at=self._state.now).trace
            stretch.learner_id = learner_id
            stretch.trace.CopyFrom(trace)
            self._known[learner_id] = now
            self._owed[learner_id] = incarnation

    def cut(self, *, sync: bool = False) -> Callable[[], bool]:
        """Takes the records so far and returns a job that writes them on the store's runner."""
        self._record_buffered()
        if self._writer is None:
            settings = self._state.settings
            is_open = settings.strategy == AUTO or settings.recipe != CLASSIC
            if is_open and not self._state.num_fragments:
                # The header names the strategy, H and P, which the first join chooses. A term that
                # ends before that has nothing to replay, and leaves no tape.
                return lambda: False
            self._writer = self._new_writer()
        return partial(self._write, partial(self._writer.write, self._recorder.take(), sync=sync))

    def _write(self, write: Callable[[], bool]) -> bool:
        """Runs a write, and returns whether it has succeeded in time."""
        results: list[bool] = []
        self._spool.submit(lambda: results.append(write()))
        self._spool.wait(_PATIENCE_S)
        return any(results)

    def _new_writer(self) -> TapeWriter:
        self._header.term.settings_json = settings_json(self._state.settings.resolved())
        header = TapeFrame(records=[self._header]).SerializeToString()
        return TapeWriter(self._options.folder, self._state.term, header, self._options.max_bytes)

    async def run(self, send: Send) -> None:
        """Syncs periodically until cancelled."""
        while True:
            await self.sync(send)
            await asyncio.sleep(SYNC_S)

    async def sync(self, send: Send) -> None:
        """Syncs everything to disk, then acknowledges the traces that learners may discard."""
        self._gather()
        owed = self._owed
        known = dict(self._known)
        self._owed = {}
        # Shielded, because cancelling a queued job would lose its records.
        if await shield(self._runner.submit(self.cut(sync=True))):
            for learner_id, incarnation in owed.items():
                traced = Traced(process=known[learner_id][0], num_entries=known[learner_id][1])
                send(learner_id, incarnation, pb.ReportResponse(traced=traced))

    def close(self) -> None:
        """Queues the remaining records for writing, without waiting for a disk that may hang."""
        self._gather()
        self._is_over = True
        self._runner.submit(self.cut(sync=True))
        if self._writer is not None:
            self._runner.submit(partial(self._spool.close, self._writer.close))

    def _gather(self) -> None:
        self._record_buffered()
        reports = self._reports
        self._reports = {}
        for learner_id, (incarnation, step) in reports.items():
            self._trace(learner_id, incarnation, step.trace)
        notes = self._notes
        traces = self._traces
        if notes.num_refused or traces.num_refused:
            self._recorder.note("omitted", notes=notes.num_refused, traces=traces.num_refused)
            notes.num_refused = traces.num_refused = 0
