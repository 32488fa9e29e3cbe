"""Changes of the algorithm that experiments try, and that no setting offers."""

from __future__ import annotations

from contextlib import AbstractContextManager
from dataclasses import replace
from unittest.mock import patch

from decoupled_diloco.settings import RunSettings
from decoupled_diloco.v1.trace_pb2 import TraceEntry
from decoupled_diloco.values.versions import Version
from diloco_fleet.replay.host import LocalHost
from diloco_fleet.replay.traces import ProcessId
from diloco_fleet.simulation.scale.exact import SimulatedLearner
from learner_client.checkpoint.training_state import Tensors


def with_outer_decay(run: RunSettings, num_rounds: int, global_step: int) -> RunSettings:
    """The outer learning rate falls linearly from 1.5 to 0.5 times itself: its mean stays."""
    factor = 1.5 - min(global_step / num_rounds, 1.0)
    return replace(run, outer_learning_rate=factor * run.outer_learning_rate)


def late_updates(lag_s: float) -> AbstractContextManager[object]:
    """Within it, updates reach simulated learner i later by i times ``lag_s`` seconds."""

    class LateLearner(SimulatedLearner):
        def update(self, fragment: int, version: Version) -> None:
            super().update(fragment, version)
            self._updates[-1] = (self._updates[-1][0] + self.index * lag_s, fragment, version)

    return patch("diloco_fleet.simulation.scale.simulate.SimulatedLearner", LateLearner)


class MomentumResettingHost(LocalHost):
    """Learners that zero AdamW's first moment of what an update overwrites.

    The second moment stays: its bias correction counts steps by tensor, not by fragment.
    """

    def follow(self, process_id: ProcessId, entry: TraceEntry, brought: Tensors) -> None:
        """See `Host`."""
        super().follow(process_id, entry, brought)
        inner_state = self._processes[process_id].trainee.inner_state
        if entry.HasField("apply") and (state := inner_state.capture()):
            for piece in self._layout.fragments[entry.apply.fragment].pieces:
                moment = state[f"optimizer.{piece.tensor}.exp_avg"]
                moment.narrow(piece.dim, piece.start, piece.stop - piece.start).zero_()
            inner_state.restore(state)
