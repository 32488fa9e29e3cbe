"""Records a learner's timing-dependent events, so that the run's tape can replay them.

Every report, push and donation carries all unacknowledged entries. An entry therefore survives a
lost stream or synchronizer, and never arrives after a message that depends on it.
"""

import secrets
import threading
from collections.abc import Iterable, Mapping
from typing import Final

from decoupled_diloco.rpc.settings_proto import settings_to_proto
from decoupled_diloco.settings import RunSettings
from decoupled_diloco.v1 import trace_pb2 as pb
from decoupled_diloco.v1.synchronizer_pb2 import RecoverHeader
from decoupled_diloco.values.versions import Version
from learner_client.model.devices import this_platform

MOST_ENTRIES: Final = 4096
"""Maximum unacknowledged entries. Beyond this, the oldest are dropped."""

_MOST_SAVED_BYTES: Final = 1 << 15


class Tracer:
    """Collects trace entries. All methods are thread-safe and non-blocking.

    Attributes:
        process: a random id for this process on the tape.
        is_wanted: whether the synchronizer records a tape.
    """

    def __init__(self) -> None:
        self.process = secrets.randbits(64) | 1
        self.is_wanted = False
        self._lock = threading.Lock()
        self._trace = pb.Trace(process=self.process)
        self._begin = pb.Begin()
        self._has_begun = False
        self._progress = 0.0
        self._num_samples = 0
        self._next_sample: tuple[int, int] | None = None

    # -- called by the training loop -------------------------------------------------------

    def shard(self, shard: int, position: int) -> None:
        """Records that batches continue in order from number ``position`` of this shard."""
        self._note(pb.TraceEntry(shard=pb.ShardPlace(shard=shard, position=position)))

    def trainer(
        self, device: str, clock: Mapping[str, int], run: RunSettings, branch_step: int = 0
    ) -> None:
        """Records the shipped trainer's device type, schedule clock and settings at its start."""
        state = {name: max(value, 0) for name, value in clock.items()}
        start = pb.TrainerStart(
            device=device, clock=state, settings=settings_to_proto(run), branch_step=branch_step
        )
        self._note(pb.TraceEntry(trainer=start))

    # -- called by the library -------------------------------------------------------------

    def recovered(self, header: RecoverHeader) -> None:
        """Records that the inner state came from a donor."""
        self._begin = pb.Begin(
            donor_id=header.donor_id,
            donor_process=header.clock.process,
            donor_step=header.clock.own_step,
        )

    def borrowed(self, learner_id: str, saved: bytes) -> None:
        """Records that the inner state came from another learner's file with trace ``saved``."""
        trace = pb.Trace.FromString(saved)
        self._begin = pb.Begin(
            donor_id=learner_id,
            donor_process=trace.process,
            donor_step=trace.local_step,
            donor_trace=saved,
        )

    def begin(self, saved: bytes | None) -> None:
        """Records the start of training. When resuming, pass the result of `saved`."""
        if self._begin.donor_id:
            saved = None  # The donor and the updates since have replaced all of the saved state.
        self._begin.MergeFrom(pb.Begin(platform=this_platform(), saved=saved))
        with self._lock:
            self._has_begun = True
            self._trace.entries.add(local_step=self._trace.local_step, begin=self._begin)

    def joined(self, local_step: int) -> None:
        """Records the local step after a join, which may have raised it."""
        with self._lock:
            if self._has_begun and local_step != self._trace.local_step:
                self._trace.entries.add(local_step=self._trace.local_step, renumber=local_step)
            self._trace.local_step = local_step

    def stepped(self) -> None:
        """Counts an inner step."""
        with self._lock:
            self._trace.local_step += 1

    def applied(self, fragment: int, version: Version, pushed_step: int | None = None) -> None:
        """Records an update that kept the steps after a push; with 0 all, and with None none."""
        apply = pb.Apply(
            fragment=fragment,
            term=version.term,
            global_step=version.global_step,
            pushed_step=pushed_step or 0,
            keeps_all=pushed_step == 0,
        )
        self._note(pb.TraceEntry(apply=apply))

    def progressed(self, progress: float) -> None:
        """Records the learner's ``progress`` if it has changed. Call it on the training thread."""
        if progress != self._progress:
            self._progress = progress
            self._note(pb.TraceEntry(progress=progress))

    def discarded(self) -> None:
        """Records that the whole model was reset to the last applied published copies."""
        self._note(pb.TraceEntry(discard=True))

    def handed_out(self, runs: Iterable[tuple[int, range]]) -> None:
        """Records leased positions, each run with its epoch. Call it from one thread at a time."""
        for epoch, run in runs:
            if (epoch, run.start) != self._next_sample:
                place = pb.LeasePlace(epoch=epoch, position=run.start, num_before=self._num_samples)
                self._note(pb.TraceEntry(lease=place))
            self._next_sample = epoch, run.stop
            self._num_samples += len(run)

    def _note(self, entry: pb.TraceEntry) -> None:
        with self._lock:
            entry.local_step = self._trace.local_step
            self._trace.entries.append(entry)
            if len(self._trace.entries) > MOST_ENTRIES:
                self._trace = self._without(MOST_ENTRIES // 2)

    # -- delivery to the tape --------------------------------------------------------------

    def to_send(self) -> pb.Trace | None:
        """Returns a copy of the unacknowledged entries, or None if no tape is recorded."""
        if not self.is_wanted:
            return None
        with self._lock:
            return self._without(0)

    def acknowledged(self, traced: pb.Traced) -> None:
        """Drops the entries that the synchronizer has written to the tape."""
        with self._lock:
            num_done = traced.num_entries - self._trace.first
            if traced.process == self.process and 0 < num_done <= len(self._trace.entries):
                self._trace = self._without(num_done)

    def saved(self) -> bytes:
        """Serializes the trace's position and unacknowledged entries for a saved state."""
        if not self.is_wanted:
            return b""
        with self._lock:
            is_long = self._trace.ByteSize() > _MOST_SAVED_BYTES
            return self._without(len(self._trace.entries) if is_long else 0).SerializeToString()

    def _without(self, num_entries: int) -> pb.Trace:
        # Build a new message, because deleting entries from one does not free their memory.
        trace = self._trace
        return pb.Trace(
            process=trace.process,
            first=trace.first + num_entries,
            entries=trace.entries[num_entries:],
            local_step=trace.local_step,
        )
