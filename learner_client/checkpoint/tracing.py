"""The trace of a learner process: what timing decided about its training, for the tape.

Every report, push and donation carries all entries that are not acknowledged, so that none is lost
with a stream or a synchronizer, and none arrives later than what depends on it.
"""

from __future__ import annotations

import secrets
import threading
from collections.abc import Iterable, Mapping
from typing import Final

from decoupled_diloco.rpc.settings_proto import settings_to_proto
from decoupled_diloco.settings import RunSettings
from decoupled_diloco.telemetry.platforms import this_platform
from decoupled_diloco.v1 import trace_pb2 as pb
from decoupled_diloco.v1.synchronizer_pb2 import RecoverHeader
from decoupled_diloco.values.versions import Version

MOST_ENTRIES: Final = 4096
"""Entries that wait for an acknowledgement; beyond them the oldest are given up."""

_MOST_SAVED_BYTES: Final = 1 << 15


class Tracer:
    """Keeps the trace; every method may be called from any thread, and none waits.

    Attributes:
        process: names this process on the tape.
        is_wanted: whether the synchronizer records a tape.
    """

    def __init__(self) -> None:
        self.process = secrets.randbits(64) | 1
        self.is_wanted = False
        self._lock = threading.Lock()
        self._trace = pb.Trace(process=self.process)
        self._begin = pb.Begin()
        self._has_begun = False
        self._num_samples = 0
        self._next_sample: tuple[int, int] | None = None

    # -- what a training loop may tell -----------------------------------------------------

    def shard(self, shard: int, position: int) -> None:
        """The next batch is number ``position`` of this shard, and the others follow it."""
        self._note(pb.TraceEntry(shard=pb.ShardPlace(shard=shard, position=position)))

    def trainer(self, device: str, clock: Mapping[str, int], run: RunSettings) -> None:
        """The shipped trainer begins, on this kind of device, with this clock and settings."""
        state = {name: max(value, 0) for name, value in clock.items()}
        start = pb.TrainerStart(device=device, clock=state, settings=settings_to_proto(run))
        self._note(pb.TraceEntry(trainer=start))

    # -- what the library tells ------------------------------------------------------------

    def recovered(self, header: RecoverHeader) -> None:
        """The inner state is that of a donor."""
        self._begin = pb.Begin(
            donor_id=header.donor_id,
            donor_process=header.clock.process,
            donor_step=header.clock.own_step,
        )

    def begin(self, saved: bytes | None) -> None:
        """Training begins; from a saved state, with what `saved` returned for it."""
        self._begin.MergeFrom(pb.Begin(platform=this_platform(), saved=saved))
        with self._lock:
            self._has_begun = True
            self._trace.entries.add(local_step=self._trace.local_step, begin=self._begin)

    def joined(self, local_step: int) -> None:
        """The local step after a Join, which may have raised it."""
        with self._lock:
            if self._has_begun and local_step != self._trace.local_step:
                self._trace.entries.add(local_step=self._trace.local_step, renumber=local_step)
            self._trace.local_step = local_step

    def stepped(self) -> None:
        """An inner step was counted."""
        with self._lock:
            self._trace.local_step += 1

    def applied(self, fragment: int, version: Version) -> None:
        """A published copy was written into the model."""
        apply = pb.Apply(fragment=fragment, term=version.term, global_step=version.global_step)
        self._note(pb.TraceEntry(apply=apply))

    def discarded(self) -> None:
        """The whole model went back to the published copies that were applied last."""
        self._note(pb.TraceEntry(discard=True))

    def handed_out(self, samples: Iterable[tuple[int, int]]) -> None:
        """Leased samples were handed out, as (epoch, position); by one thread at a time."""
        for epoch, position in samples:
            if (epoch, position) != self._next_sample:
                place = pb.LeasePlace(epoch=epoch, position=position, num_before=self._num_samples)
                self._note(pb.TraceEntry(lease=place))
            self._next_sample = epoch, position + 1
            self._num_samples += 1

    def _note(self, entry: pb.TraceEntry) -> None:
        with self._lock:
            entry.local_step = self._trace.local_step
            self._trace.entries.append(entry)
            if len(self._trace.entries) > MOST_ENTRIES:
                self._trace = self._without(MOST_ENTRIES // 2)

    # -- on its way to the tape ------------------------------------------------------------

    def to_send(self) -> pb.Trace | None:
        """A copy of what is not acknowledged; None where nobody records it."""
        if not self.is_wanted:
            return None
        copy = pb.Trace()
        with self._lock:
            copy.CopyFrom(self._trace)
        return copy

    def acknowledged(self, traced: pb.Traced) -> None:
        """So many entries are on the tape."""
        with self._lock:
            num_done = traced.num_entries - self._trace.first
            if traced.process == self.process and 0 < num_done <= len(self._trace.entries):
                self._trace = self._without(num_done)

    def saved(self) -> bytes:
        """What a saved state keeps: where the trace stands, and what the tape may lack of it."""
        if not self.is_wanted:
            return b""
        with self._lock:
            is_long = self._trace.ByteSize() > _MOST_SAVED_BYTES
            return self._without(len(self._trace.entries) if is_long else 0).SerializeToString()

    def _without(self, num_entries: int) -> pb.Trace:
        # A new message: one from which entries are deleted keeps their memory.
        trace = self._trace
        return pb.Trace(
            process=trace.process,
            first=trace.first + num_entries,
            entries=trace.entries[num_entries:],
            local_step=trace.local_step,
        )
