"""Warns of mistakes in the learners' scripts that show only in the fleet as a whole."""

import math
from typing import Final

from decoupled_diloco.errors import DilocoError, Reason
from decoupled_diloco.v1 import synchronizer_pb2 as pb
from decoupled_diloco.values.endings import LOOP_ADVICE, SCRIPT_ENDED
from decoupled_diloco.values.fingerprints import Opening
from synchronizer_server.core import effects as fx
from synchronizer_server.core.health.batches import BatchJudge, EpochJudge, ShardUse
from synchronizer_server.core.health.rates import RateJudge
from synchronizer_server.core.roster import Learner, LearnerState
from synchronizer_server.core.state import CoreState
from synchronizer_server.stats.run_warnings import RunWarnings

_FLEET: Final = "fleet"
_MOST_OF_TOKENS: Final = 1.05
_START_SYNCS: Final = 10
"""Learners never start at the same moment, so their first warm-ups may be out of phase."""


class MistakeMonitor:
    """Turns equal batches, uneven shards, differing rates and an early end into warnings.

    Args:
        state: the core's state, which is only read.
    """

    def __init__(self, state: CoreState, warnings: RunWarnings) -> None:
        self._state = state
        self._warnings = warnings
        self._batches = BatchJudge(state.settings.sync_interval)
        self._epochs = EpochJudge(state.settings.sync_interval)
        self._are_shards_uneven = False
        self._rates = RateJudge()
        self._twins: dict[str, str] = {}
        self._openings: dict[str, Opening | None] = {}
        """The newest opening of each connected learner that sends signals."""
        self._steps_without_tokens: dict[str, int] = {}
        self._rates_differed_at: int | None = None
        self._has_ended = self._has_checked_length = False

    def on_step(self, learner: Learner, signals: pb.TrainingSignals) -> None:
        """Checks the signals of a step that the core has just handled.

        Raises:
            DilocoError: SAME_BATCHES, which ends the learner's process.
        """
        name = learner.learner_id
        if signals.HasField("learning_rate") and 0 <= signals.learning_rate < math.inf:
            self._judge_rate(learner, signals.learning_rate)
        if signals.HasField("epochs") and 0 <= signals.epochs < math.inf:
            self._epochs.observe(learner.shard, learner.local_step, ShardUse(signals.epochs, name))
        opening = _opening_from(signals.opening)
        if opening is not None and opening != self._openings.get(name):
            self._judge_batches(learner, opening, _opening_from(signals.first_opening))
        self._openings[name] = opening

    def on_tokens(self, name: str, num_steps: int, num_tokens: int) -> None:
        """Warns of steps without tokens, with which a run of ``total_tokens`` would never end."""
        settings = self._state.settings
        before = self._steps_without_tokens.pop(name, 0)
        if num_tokens or not settings.total_tokens:
            self._warnings.resolve(Reason.TOKENS_NOT_COUNTED, name)
            return
        self._steps_without_tokens[name] = count = before + num_steps
        if before < settings.sync_interval <= count:
            self._warnings.warn(
                Reason.TOKENS_NOT_COUNTED,
                name,
                f"it has taken {count} steps of 0 tokens, which bring the run no closer to its "
                "total_tokens; pass the tokens of a step as tokens_per_step or num_tokens",
            )

    def on_learner_changed(self, change: fx.LearnerChanged) -> None:
        """Handles a change of a learner's membership state."""
        name = change.learner_id
        state = self._state
        # A learner that has sent no signals has not shown how its script began.
        has_ended = change.reason == SCRIPT_ENDED and name in self._openings
        self._rates.forget(name)
        if change.state == LearnerState.DRAINED:
            self._part_twins(name)
        self._steps_without_tokens.pop(name, None)
        if change.state != LearnerState.DISCONNECTED:  # The stream may close before the leave.
            self._openings.pop(name, None)
        is_early = has_ended and not (self._has_ended or state.draining or state.finished)
        if is_early and change.state == LearnerState.LEFT and not self._has_quorum():
            self._warn_of_end(name)

    def on_published(self) -> None:
        """Runs the checks that follow a published round."""
        state = self._state
        if not self._has_checked_length:
            self._has_checked_length = True
            if state.last_step is not None and state.last_step < state.num_fragments:
                remedy = f"set total_global_steps to many times {state.num_fragments}"
                self._warn_of_unmerged(state.last_step, remedy)
        if self._has_ended and self._has_quorum():
            self._has_ended = False
            self._warnings.resolve(Reason.ENDED_EARLY, _FLEET)
        if state.committed == state.num_fragments:
            self._warnings.resolve(Reason.FRAGMENTS_UNMERGED, _FLEET)
        if state.finished and 0 < _MOST_OF_TOKENS * state.settings.total_tokens < state.num_tokens:
            self._warnings.warn(
                Reason.TOKENS_EXCEEDED,
                _FLEET,
                f"the run trained {state.num_tokens:,} tokens instead of "
                f"{state.settings.total_tokens:,}, because rounds stood still near its end or it "
                "had too few of them. The learning rate may not have decayed; restore an earlier "
                "snapshot, or resume with a higher total_tokens",
            )
        self._judge_shards()

    def _judge_shards(self) -> None:
        if self._are_shards_uneven:
            if not self._epochs.has_unread_data():
                self._are_shards_uneven = False
                self._warnings.resolve(Reason.SHARDS_UNEVEN, _FLEET)
        elif (pair := self._epochs.uneven_pair()) is not None:
            ahead, behind = pair
            self._are_shards_uneven = True
            share = f"{100 * behind.epochs:.0f} %" if behind.epochs else "a part"
            self._warnings.warn(
                Reason.SHARDS_UNEVEN,
                _FLEET,
                f"{ahead.learner_id} has used up its data shard and repeats it, while "
                f"{behind.learner_id} has read only {share} of its own. Let batches() lease the "
                "data, or size each data shard by its learner's tokens per second",
            )

    def _judge_rate(self, learner: Learner, rate: float) -> None:
        step = max(learner.known_global_steps, default=0)
        is_first_process = learner.incarnation.number == 1
        may_warm_up = is_first_process and step < _START_SYNCS * self._state.num_fragments
        found = self._rates.observe(learner.learner_id, step, rate, may_warm_up=may_warm_up)
        if found is None:
            return
        before = self._rates_differed_at
        if found.differs:
            self._rates_differed_at = max(found.global_step, before or 0)
            if before is None:
                self._warnings.warn(
                    Reason.RATES_DIFFER,
                    _FLEET,
                    f"at global step {found.global_step}, the learning rate of "
                    f"{found.low.learner_id} was {found.low.value:.3g} and that of "
                    f"{found.high.learner_id} {found.high.value:.3g}. A schedule over a learner's "
                    "own steps falls behind if that learner is slower or restarts. With a trainer, "
                    "give the run a length and the trainer a higher limit. In your own loop, pass "
                    "the scheduler to the learner, or compute the rate from learner.progress",
                )
        elif before is not None and found.global_step > before + self._state.num_fragments:
            self._rates_differed_at = None
            self._warnings.resolve(Reason.RATES_DIFFER, _FLEET)

    def _judge_batches(self, learner: Learner, opening: Opening, first: Opening | None) -> None:
        name = learner.learner_id
        if (twin := self._batches.twin_of(name, learner.shard, opening)) is not None:
            message = (
                f"{twin} and {name} train on the same batches, so they learn no more than one "
                "would. Read one loader through learner.batches, split the data by "
                "learner.rank_shard, or seed the generator that draws it with learner.seed(). If "
                "only the model's inputs are meant to be equal, set DILOCO_CHECK_BATCHES=false"
            )
            self._twins[name] = twin
            self._warnings.warn(Reason.SAME_BATCHES, _FLEET, message)
            # With fixed shards, the user has taken the division of the data upon themselves.
            if self._state.settings.data_mode == "leases":
                raise DilocoError(Reason.SAME_BATCHES, message)
        elif name in self._twins:
            self._part_twins(name)
        if num_steps := self._batches.replayed_steps(name, opening, first):
            self._warnings.warn(
                Reason.DATA_REPLAYED,
                name,
                f"after its restart, it repeats the batches of its first {num_steps} steps. "
                "Iterate over learner.batches(loader), resume the data at learner.local_step, or "
                "seed the generator that draws it with learner.seed() after entering the learner",
            )

    def _part_twins(self, name: str) -> None:
        """Notes that a learner no longer trains on the batches of another."""
        self._twins = {a: b for a, b in self._twins.items() if name not in (a, b)}
        if not self._twins:
            self._warnings.resolve(Reason.SAME_BATCHES, _FLEET)

    def _warn_of_end(self, name: str) -> None:
        state = self._state
        step = state.committed
        total = state.settings.total_global_steps
        self._has_ended = True
        if state.progress.is_early:
            who = f"too few learners remain for a round, because the script of {name}"
            self._warnings.warn(Reason.ENDED_EARLY, _FLEET, state.progress.describe_early_end(who))
        if step < state.num_fragments and not 0 < total < state.num_fragments:
            remedy = LOOP_ADVICE if state.settings.has_end else "let the scripts train longer"
            self._warn_of_unmerged(step, remedy)

    def _warn_of_unmerged(self, last_step: int, remedy: str) -> None:
        count = self._state.num_fragments
        self._warnings.warn(
            Reason.FRAGMENTS_UNMERGED,
            _FLEET,
            f"the run ends at global step {last_step}, and each global step merges one fragment, "
            f"so {count - last_step} of the {count} fragments keep their initial weights; {remedy}",
        )

    def _has_quorum(self) -> bool:
        return len(self._state.roster.taking_part()) >= self._state.quorum


def _opening_from(message: pb.BatchOpening) -> Opening | None:
    return Opening(message.digest, message.local_step, message.recurs) if message.digest else None
