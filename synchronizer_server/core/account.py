"""The account of work: what became of the tokens that each learner has trained.

An inner step trains every fragment. In each fragment, the step ends up in one of three states:

- *merged*: a committed push includes it.
- *overwritten*: the step ran between a push and its update, within the delay that ``overlap``
  allows. This is the normal cost of never waiting. A learner that keeps its delayed steps avoids
  the cost: each of its pushes begins where the previous push ended.
- *discarded*: it was lost to a crash or a refusal, or under ``classic`` to a missed round.

Each round *settles* the learners' work on its fragment, which means that it assigns these states.
Later work is pending, and so is the recent work that a learner keeps when a round leaves it out.
The account needs only step reports and push headers. Learners send both to the leader, even if
their tensors go to shards or a relay. A report costs constant time, and a round costs constant time
per learner that has not departed.
"""

import statistics
from collections.abc import Callable, ItemsView
from dataclasses import dataclass, field
from itertools import pairwise
from typing import Final

from decoupled_diloco.errors import HARMFUL
from decoupled_diloco.values.counts import MAX_COUNT
from decoupled_diloco.values.versions import Incarnation
from decoupled_diloco.values.work import Work
from synchronizer_server.core.coverage import Coverage
from synchronizer_server.core.data.records import MarkRecord
from synchronizer_server.core.events import LearnerJoined, StepReported
from synchronizer_server.core.pacing import Pace
from synchronizer_server.core.records import AccountRecord, ContributionRecord
from synchronizer_server.core.roster import Learner, Roster
from synchronizer_server.core.rounds import Round
from synchronizer_server.core.weights import FRESH_SYNCS

_AVERAGED_SYNCS: Final = 4


@dataclass(slots=True, kw_only=True)
class LearnerAccount:
    """The work of one learner id, over all its incarnations.

    Attributes:
        trained, merged, overwritten: see `Work`.
        settled: the sum of ``settled_by_fragment``.
        settled_by_fragment: how many of the trained tokens are settled in each fragment.
        pushed_steps: by fragment, the local step of its last committed push in this term.
        trained_at_push: what ``trained`` was when its last push of any fragment was committed.
        tokens_per_sync: its usual tokens in H steps of the median learner; 0 if it is unknown.
        num_averaged: the pushes in that moving average.
        local_step: the last step that ``trained`` includes.
        has_reported: whether its newest incarnation has reported a step.
        continues: whether the next report continues from ``local_step``, but on a new stream.
        coverage: the steps that have reached a fragment; kept only with data leases.
        covered_since: the first incarnation whose pushes belong to ``coverage``.
        marks: see `AccountRecord`; as of the last commit.
    """

    trained: int = 0
    merged: int = 0
    overwritten: int = 0
    settled: int = 0
    settled_by_fragment: dict[int, int] = field(default_factory=dict)
    pushed_steps: dict[int, int] = field(default_factory=dict)
    trained_at_push: int = 0
    tokens_per_sync: float = 0.0
    num_averaged: int = 0
    local_step: int = 0
    has_reported: bool = False
    continues: bool = False
    coverage: Coverage = field(default_factory=Coverage)
    covered_since: Incarnation | None = None
    marks: tuple[MarkRecord, ...] = ()

    @property
    def discarded(self) -> int:
        """See `Work`. It decreases when a late push delivers work that had missed a round."""
        return _countable(self.settled - self.merged - self.overwritten)

    @property
    def work(self) -> Work:
        """The current totals."""
        return Work(self.trained, self.merged, self.overwritten, self.discarded)

    @property
    def record(self) -> AccountRecord:
        """The account as a round record stores it, apart from ``trained`` and ``merged``."""
        return AccountRecord(
            overwritten=self.overwritten,
            discarded=self.discarded,
            tokens_per_sync=_countable(round(self.tokens_per_sync)),
            reached_step=self.coverage.reached_step,
            marks=self.marks,
        )

    def count_pending(self, fragment: int) -> int:
        """Returns how many of the tokens that the learner keeps may still reach a fragment.

        A slow link delivers one fragment after the other, however long that takes. Once it stops,
        old work may never arrive. If it does, its push corrects the count.
        """
        num_unsettled = self.trained - self.settled_by_fragment.get(fragment, 0)
        num_fresh = int(FRESH_SYNCS * self.tokens_per_sync)
        is_delivering = self.trained - self.trained_at_push <= num_fresh
        return num_unsettled if is_delivering else min(num_fresh, num_unsettled)

    def settle(self, fragment: int, num_pending: int = 0) -> int:
        """Settles all but the newest tokens in a fragment. Returns how many that adds."""
        num_settled = max(self.trained - num_pending, 0)
        num_added = num_settled - self.settled_by_fragment.get(fragment, 0)
        self.settled_by_fragment[fragment] = num_settled
        self.settled += num_added
        return num_added


class Account:
    """The work of all learners since the seed.

    Args:
        pace: the pace of the fleet, with the run's settings and number of fragments.

    Attributes:
        num_trained: tokens trained by all learners.
        restored_term: the first term after the last restore of a snapshot; 0 without one.
    """

    def __init__(self, pace: Pace, roster: Roster) -> None:
        self.num_trained = 0
        self._num_merged = 0
        self._pace = pace
        self._roster = roster
        self.restored_term = 0
        self._learners: dict[str, LearnerAccount] = {}

    def of(self, learner_id: str) -> LearnerAccount:
        """Returns the account of a learner in the roster."""
        return self._learners[learner_id]

    def items(self) -> ItemsView[str, LearnerAccount]:
        """Returns each learner's id and account."""
        return self._learners.items()

    @property
    def num_merged(self) -> int:
        """Tokens merged from all learners; each counts once per fragment."""
        return _countable(self._num_merged)

    def is_settled(self, learner_id: str) -> bool:
        """Whether none of a learner's work is pending."""
        own = self._learners[learner_id]
        return own.settled == self._pace.num_fragments * own.trained

    def on_joined(self, event: LearnerJoined) -> None:
        """Registers a new incarnation. The next rounds settle its predecessor's pending work."""
        own = self._learners.setdefault(event.learner_id, LearnerAccount())
        # The steps that a restore has undone are no longer part of the run.
        is_rejoin = event.previous is not None and event.previous.term >= self.restored_term
        own.continues = is_rejoin and (own.has_reported or own.continues)
        own.has_reported = False
        if not event.sources:
            own.coverage = Coverage()
            own.marks = ()
            own.covered_since = event.incarnation

    def on_stream_opened(self, learner_id: str) -> None:
        """Registers a new report stream. The previous stream may have lost its last reports."""
        own = self._learners[learner_id]
        own.continues |= own.has_reported

    def on_reported(self, event: StepReported) -> None:
        """Counts the steps of a report that the roster has accepted."""
        own = self._learners[event.learner_id]
        num_tokens = event.num_tokens
        if own.continues and event.local_step >= own.local_step:
            # Reports were lost with a stream or a leader, or one of them is sent again.
            num_tokens = num_tokens * (event.local_step - own.local_step) // event.num_steps
        if not own.has_reported and own.covered_since == event.incarnation:
            own.coverage.settled_step = max(event.local_step - event.num_steps, 0)
        own.has_reported = True
        own.continues = False
        own.local_step = event.local_step
        own.trained = _countable(own.trained + num_tokens)
        self.num_trained = _countable(self.num_trained + num_tokens)

    def on_commit(self, round_: Round, is_harmful: Callable[[str], bool]) -> None:
        """Settles the learners' work on the fragment of a round whose record is due."""
        pushes = round_.accepted
        lengths = [max(x.num_steps // round_.num_syncs[name], 1) for name, x in pushes.items()]
        usual_steps = statistics.median_high(lengths or [1])
        has_leases = self._pace.settings.data_mode == "leases"
        for learner_id in pushes:
            self._roster.recall(learner_id)
        for learner in self._roster.recent():
            learner_id = learner.learner_id
            own = self._learners[learner_id]
            if (push := pushes.get(learner_id)) is not None:
                self._credit(own, push, round_, usual_steps)
                if has_leases and (own.covered_since or push.incarnation) <= push.incarnation:
                    start = push.local_step - push.num_steps
                    own.coverage.on_merged(round_.fragment, start, push.local_step)
                continue
            is_kept = not is_harmful(learner_id) and self._keeps_work(learner, round_)
            num_pending = own.count_pending(round_.fragment) if is_kept and learner.live else 0
            own.settle(round_.fragment, num_pending)
            if has_leases and own.has_reported and not is_kept:
                own.coverage.on_missed(
                    round_.fragment, round_.global_step, own.local_step, learner.known_global_steps
                )

    def _keeps_work(self, learner: Learner, round_: Round) -> bool:
        """Whether a learner that a round has left out will still have its work after the update."""
        is_refused = round_.dropped.get(learner.learner_id) in HARMFUL
        has_none = learner.rest is not None and round_.fragment not in learner.rest.owed
        is_lost = round_.rolled_back or is_refused or has_none
        return self._pace.settings.keeps_delayed_steps and not is_lost

    def _credit(
        self, own: LearnerAccount, push: ContributionRecord, round_: Round, usual_steps: int
    ) -> None:
        """Counts a push as merged, and the unmerged steps before it as overwritten or discarded.

        ``usual_steps`` is the median number of inner steps per sync in the round's pushes.
        """
        fragment = round_.fragment
        settings = self._pace.settings
        # An error in this estimate does not add up: the fragment's next round settles the rest.
        num_later = max(own.local_step - push.local_step, 0) * push.num_tokens // push.num_steps
        num_lost = max(own.settle(fragment, num_later) - push.num_tokens, 0)
        # The ordinary delay is in steps of the median learner, or in its own if those are longer.
        num_ordinary = settings.overlap * push.num_tokens // min(push.num_steps, usual_steps)
        is_seamless = own.pushed_steps.get(fragment) == push.local_step - push.num_steps
        if is_seamless and settings.keeps_delayed_steps:
            num_lost = 0  # The gap is only an estimation error, which the next round corrects.
        own.pushed_steps[fragment] = push.local_step
        own.trained_at_push = own.trained
        own.merged = _countable(own.merged + push.num_tokens)
        self._num_merged += push.num_tokens
        own.overwritten = _countable(own.overwritten + min(num_lost, num_ordinary))
        # An outage or a slow link lengthens all pushes alike, and so leaves this figure as it is.
        num_steps = usual_steps * round_.num_syncs[push.learner_id]
        per_sync = settings.sync_interval * push.num_tokens / num_steps
        own.num_averaged = min(own.num_averaged + 1, _AVERAGED_SYNCS * self._pace.num_fragments)
        own.tokens_per_sync += (per_sync - own.tokens_per_sync) / own.num_averaged

    def restore(
        self,
        learner_id: str,
        record: AccountRecord | None,
        *,
        trained: int,
        merged: int,
        local_step: int,
        global_step: int,
    ) -> None:
        """Restores a learner's account from the record of the round ``global_step``."""
        num_fragments = self._pace.num_fragments
        record = record or self._estimate(trained, merged, local_step)
        own = self._learners[learner_id] = LearnerAccount(
            trained=trained,
            merged=merged,
            trained_at_push=trained,
            overwritten=record.overwritten,
            tokens_per_sync=record.tokens_per_sync,
            num_averaged=_AVERAGED_SYNCS * num_fragments if record.tokens_per_sync else 0,
            local_step=local_step,
            continues=trained > 0,
            coverage=Coverage(record.reached_step),
            marks=record.marks,
        )
        for before, mark in pairwise(record.marks):
            if mark.has_reached:
                own.coverage.add_interval(before.local_step, mark.local_step)
        self.num_trained = _countable(self.num_trained + trained)
        self._num_merged += merged
        # A record stores only the total of the pending work. Spread it so that the fragments that
        # were merged longest ago get the most.
        num_left = max(num_fragments * trained - merged - record.overwritten - record.discarded, 0)
        for age in reversed(range(num_fragments)):
            num_pending = min(2 * num_left // (age + 2), trained)
            own.settle((global_step - age) % num_fragments, num_pending)
            num_left -= num_pending

    def _estimate(self, trained: int, merged: int, local_step: int) -> AccountRecord:
        """Estimates an account that the record lacks, assuming half a sync of pending work."""
        settings = self._pace.settings
        per_sync = settings.sync_interval * trained // max(local_step, 1)
        num_settled = self._pace.num_fragments * max(trained - per_sync // 2, 0)
        num_lost = _countable(num_settled - merged)
        overwritten = min(num_lost, num_settled * settings.overlap // settings.sync_interval)
        return AccountRecord(
            overwritten=overwritten,
            discarded=num_lost - overwritten,
            tokens_per_sync=per_sync if merged else 0,
            reached_step=local_step,
        )


def _countable(num_tokens: int) -> int:
    """Clamps a count, so that absurd reports cannot overflow a record."""
    return num_tokens if 0 <= num_tokens <= MAX_COUNT else max(min(num_tokens, MAX_COUNT), 0)
