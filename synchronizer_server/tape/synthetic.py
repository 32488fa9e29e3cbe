"""Synthetic tapes: a simulation writes the schedule, and a replay trains it (paper 6.1)."""

from collections.abc import Sequence
from pathlib import Path

from decoupled_diloco.errors import DilocoError, Reason
from decoupled_diloco.v1.tape_pb2 import TapeFrame, TapeTrace
from decoupled_diloco.v1.trace_pb2 import Apply, Begin, ShardPlace, Trace
from decoupled_diloco.values.versions import Version
from synchronizer_server.core import effects as fx
from synchronizer_server.core import events as ev
from synchronizer_server.core.synchronizer import SynchronizerCore
from synchronizer_server.tape.frames import PREAMBLE, Framer
from synchronizer_server.tape.recorder import Recorder, term_record


class SyntheticTape:
    """A tape in memory. "At local step s" means after inner step s and before s + 1."""

    def __init__(self) -> None:
        self._recorders: list[Recorder] = []
        self._traces: list[TapeTrace] = []
        self._processes: dict[str, int] = {}

    def term(self, core: SynchronizerCore) -> None:
        """Begins a term. The core must not have handled an event yet."""
        recorder = Recorder(core.state)
        record = term_record(core.state)
        record.term.synthetic = True
        recorder.frame.records.append(record)
        recorder.processes = self._processes
        self._recorders.append(recorder)

    def observe(self, event: ev.Event, effects: Sequence[fx.Effect]) -> None:
        """Records an event that the newest core has just handled, with its effects."""
        self._recorders[-1].observe(event, effects)

    def begin(
        self, learner_id: str, local_step: int, *, shard: int, donor: tuple[str, int] | None = None
    ) -> None:
        """Begins a new process of a learner, with the seed as its parameters.

        Args:
            learner_id: the learner; its previous process has ended.
            local_step: the step at which it resumes; also its position in the shard, in batches.
            shard: its data shard.
            donor: the learner and local step whose inner state it copies, from that learner's
                newest process at that step. Without a donor its inner optimizer is new.
        """
        begin = Begin()
        if donor is not None:
            begin.donor_id, begin.donor_step = donor
            begin.donor_process = next(
                x.trace.process
                for x in reversed(self._traces)
                if x.learner_id == donor[0] and x.trace.entries[0].local_step <= donor[1]
            )
        trace = Trace(process=len(self._traces) + 1)
        trace.entries.add(local_step=local_step, begin=begin)
        trace.entries.add(local_step=local_step, shard=ShardPlace(shard=shard, position=local_step))
        self._traces.append(TapeTrace(learner_id=learner_id, trace=trace))
        self._processes[learner_id] = trace.process

    def applied(
        self,
        learner_id: str,
        local_step: int,
        fragment: int,
        version: Version,
        pushed_step: int | None = None,
    ) -> None:
        """Records that the learner applied a published fragment at this local step.

        It kept the steps after its push of ``pushed_step``; with 0 all, and with None none.
        """
        apply = Apply(
            fragment=fragment,
            term=version.term,
            global_step=version.global_step,
            pushed_step=pushed_step or 0,
            keeps_all=pushed_step == 0,
        )
        self._trace(learner_id).entries.add(local_step=local_step, apply=apply)

    def batch_share(self, learner_id: str, local_step: int, share: float) -> None:
        """Steps after this local step train on this share of a batch: above 0, at most 1."""
        self._trace(learner_id).entries.add(local_step=local_step, batch_share=share)

    def write(self, path: Path) -> None:
        """Writes everything so far as one file.

        Raises:
            DilocoError: STORAGE_FAILED.
        """
        frames = [x.frame for x in self._recorders]
        traces = TapeFrame()
        framer = Framer()
        for trace in self._traces:
            trace.trace.local_step = trace.trace.entries[-1].local_step
            traces.records.add(at=frames[-1].records[-1].at, trace=trace)
        data = b"".join(framer.frame(x.SerializeToString()) for x in (*frames, traces))
        try:
            path.write_bytes(PREAMBLE + data)
        except OSError as error:
            raise DilocoError(
                Reason.STORAGE_FAILED,
                f"{path} cannot be written: {error.strerror}; give another path",
            ) from error

    def _trace(self, learner_id: str) -> Trace:
        return self._traces[self._processes[learner_id] - 1].trace
