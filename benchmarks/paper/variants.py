"""Changes of the algorithm that experiments try, and that no setting offers."""

from collections import defaultdict
from contextlib import AbstractContextManager, nullcontext
from dataclasses import replace
from pathlib import Path
from unittest.mock import patch

from decoupled_diloco.outer import FragmentState, OuterStep
from decoupled_diloco.outer.optimizers import isoloco_wide
from decoupled_diloco.outer.step import Stepped
from decoupled_diloco.settings import RunSettings
from decoupled_diloco.v1.tape_pb2 import TapeContribution, TapeRound
from decoupled_diloco.v1.trace_pb2 import TraceEntry
from decoupled_diloco.values.versions import Version
from diloco_fleet.planning.exact import SimulatedLearner
from diloco_fleet.replay.host import LocalHost
from diloco_fleet.replay.traces import ProcessId
from learner_client.checkpoint.training_state import Tensors
from synchronizer_server.tape.synthetic import SyntheticTape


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

    return patch("diloco_fleet.planning.simulate.SimulatedLearner", LateLearner)


def decayed_residual(factor: float) -> AbstractContextManager[object]:
    """Within it, the synchronizer multiplies its residual by ``factor`` before each outer step."""
    apply = OuterStep.apply

    def decayed(step: OuterStep, state: FragmentState) -> Stepped:
        if step.rule is None:  # a step with a rule ends in one without
            state = replace(state, residual=factor * state.residual)
        return apply(step, state)

    return nullcontext() if factor == 1 else patch.object(OuterStep, "apply", decayed)


def narrower_bands(side: int) -> AbstractContextManager[object]:
    """Within it, ``isoloco-wide`` has bands of at most ``side``; 0 changes nothing."""
    return patch.object(isoloco_wide, "MAX_SIDE", side) if side else nullcontext()


class RelayedTape(SyntheticTape):
    """The tape of a fleet whose learner i is in site i mod ``num_sites``, behind that site's relay.

    As at a real relay, a push passes unchanged if it has an old base or is alone in its site. The
    outer optimizer must be one that allows sums; see `Merger.can_sum`.
    """

    def __init__(self, num_sites: int) -> None:
        super().__init__()
        self._num_sites = num_sites

    def write(self, path: Path) -> None:
        """See `SyntheticTape`."""
        for recorder in self._recorders:
            for record in recorder.frame.records:
                if record.HasField("round"):
                    self._sum_by_site(record.round)
        super().write(path)

    def _sum_by_site(self, merged: TapeRound) -> None:
        sites: dict[int, list[TapeContribution]] = defaultdict(list)
        for item in merged.contributions:
            if not item.rebased:
                sites[int(item.learner_id.rpartition("-")[2]) % self._num_sites].append(item)
        for site, items in sites.items():
            for item in items:
                item.sum = site + 1 if len(items) > 1 else 0
        merged.contributions.sort(key=lambda x: x.sum)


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
