"""Finds the learners whose work keeps missing the model, and says why and what helps."""

from collections import Counter, defaultdict
from dataclasses import dataclass, field
from enum import StrEnum
from typing import Final

from decoupled_diloco.errors import Reason
from decoupled_diloco.values.work import Work
from synchronizer_server.core.effects import RoundSummary
from synchronizer_server.core.roster import Learner
from synchronizer_server.core.state import CoreState

_LOW_SHARE: Final = 0.7
_RECOVERED_SHARE: Final = 0.75
_PERIOD_SYNCS: Final = 4
_PERIOD_S: Final = 5.0
_LASTING_PERIODS: Final = 2
"""One crash or one hiccup of a link spoils only one period."""

_MAX_NAMED: Final = 8
"""Limit on the learners with a warning, so that a large fleet does not displace other warnings."""


class Cause(StrEnum):
    """Why work is lost, and the remedy."""

    SHORT_SYNC = (
        "The steps between a push and its update are a large part of a sync. Raise "
        "sync_interval, or lower overlap"
    )
    LATE_UPDATES = (
        "Each update arrives long after its push, and replaces the steps in between. Shorten the "
        "transfers with a higher num_fragments or a smaller codec_up and codec_down, or raise "
        "sync_interval"
    )
    SLOW_LINK = (
        "Rounds go without it, because its link is too slow. Choose a smaller codec_up and "
        "codec_down, down to int2, before you raise sync_interval. With a quorum of all learners, "
        "rounds wait for it instead"
    )
    SLOW_STEPS = (
        "Rounds go without it, because it has no new step when they pull. Raise sync_interval, "
        "keep grace on, or give it a smaller batch"
    )
    UNEVEN_STEPS = (
        "Rounds go without it, because it keeps waiting between steps, or some of its steps take "
        "far longer than the others. Speed up its data loader or whatever else it waits for, even "
        "out its batches, or raise sync_interval"
    )
    REFUSED = (
        "Its pushes are refused, or it is in quarantine; `diloco status` gives the reason. Repair "
        "the learner, or drain it"
    )
    ABSENT = (
        "It keeps restarting or losing its connection; its log says which. A lower sync_interval "
        "loses less each time"
    )


_CAUSES: Final[dict[str, Cause]] = {
    Reason.TOO_LATE: Cause.SLOW_LINK,
    Reason.NO_PROGRESS: Cause.SLOW_LINK,
    Reason.OUT_OF_MEMORY_BUDGET: Cause.SLOW_LINK,
    Reason.STALE_BASE: Cause.SLOW_LINK,
    Reason.ALREADY_MERGED: Cause.SLOW_LINK,
    Reason.NOT_READY: Cause.SLOW_STEPS,
    Reason.LEARNER_GONE: Cause.ABSENT,
    Reason.FENCED: Cause.ABSENT,
    Reason.UNAVAILABLE: Cause.ABSENT,
}
"""By the reason for which a round dropped a learner. Any other reason is a refusal."""


@dataclass(slots=True)
class _History:
    """One learner's totals at the start of the period, and the rounds that it has missed since."""

    before: Work = field(default_factory=Work)
    missed: Counter[Cause] = field(default_factory=Counter)
    num_low_periods: int = 0


class ShareJudge:
    """Reads each learner's merged share from the account, in periods of a few syncs.

    Args:
        state: the core's state, which is only read.
    """

    def __init__(self, state: CoreState) -> None:
        self._state = state
        self._histories: dict[str, _History] = defaultdict(_History)
        self._named: set[str] = set()
        self._num_rounds = 0
        self._began_at = 0.0

    def on_published(self, summary: RoundSummary) -> dict[str, str]:
        """Records a round. Returns new warnings by learner id; an empty text resolves one."""
        state = self._state
        if summary.global_step < state.first_step + state.num_fragments:
            self._begin_period()  # A term's first sync is unlike the others.
            return {}
        self._num_rounds += 1
        contributors = {x.learner_id for x in summary.contributions}
        dropped = {x.learner_id: x.reason for x in summary.dropped}
        for learner in state.roster.recent():
            if (name := learner.learner_id) not in contributors:
                self._histories[name].missed[self._why_missed(learner, dropped.get(name))] += 1
        has_syncs = self._num_rounds >= _PERIOD_SYNCS * state.num_fragments
        return self._end_period() if has_syncs and state.now >= self._began_at + _PERIOD_S else {}

    def _why_missed(self, learner: Learner, reason: str | None) -> Cause:
        if not (learner.live and learner.stepped):
            return Cause.ABSENT
        if learner.quarantine:
            is_for_link = _CAUSES.get(learner.last_reason) is Cause.SLOW_LINK
            return Cause.SLOW_LINK if is_for_link else Cause.REFUSED
        if reason is not None:
            cause = _CAUSES.get(reason, Cause.REFUSED)
        elif learner.learner_id in self._state.links.slow:
            cause = Cause.SLOW_LINK
        else:
            cause = Cause.SLOW_STEPS
        is_uneven = cause is Cause.SLOW_STEPS and learner.span.stalls.recurring_s > 0.0
        return Cause.UNEVEN_STEPS if is_uneven else cause

    def _begin_period(self) -> None:
        self._num_rounds = 0
        self._began_at = self._state.now
        for name, account in self._state.account.items():
            self._histories[name].before = account.work
            self._histories[name].missed.clear()

    def _end_period(self) -> dict[str, str]:
        low: list[tuple[float, str, str]] = []
        for name, account in self._state.account.items():
            history = self._histories[name]
            work = account.work.since(history.before)
            share = work.merged_share
            limit = _RECOVERED_SHARE if name in self._named else _LOW_SHARE
            if share is None or share >= limit or not work.trained:
                history.num_low_periods = 0
            else:
                history.num_low_periods += 1
                if history.num_low_periods >= _LASTING_PERIODS:
                    low.append((share, name, self._describe(work, history.missed)))
        self._begin_period()
        changes = dict.fromkeys(sorted(self._named.difference(name for _, name, _ in low)), "")
        self._named.difference_update(changes)
        others = f". In all, {len(low)} learners have a low share" if len(low) > _MAX_NAMED else ""
        for _, name, text in sorted(low):
            if name not in self._named and len(self._named) < _MAX_NAMED:
                self._named.add(name)
                changes[name] = text + others
        return changes

    def _describe(self, work: Work, missed: Counter[Cause]) -> str:
        discarded = work.discarded / work.settled
        overwritten = work.overwritten / work.settled
        # A missed round loses about one round's part of the work. Delays have lost the rest.
        losses = {cause: count / self._num_rounds for cause, count in missed.items()}
        losses[Cause.LATE_UPDATES] = discarded - sum(losses.values())
        losses[Cause.SHORT_SYNC] = overwritten
        return (
            f"only {work.merged_share:.0%} of its work reached the model in the last "
            f"{self._num_rounds // self._state.num_fragments} syncs: {discarded:.0%} was "
            f"discarded, and {overwritten:.0%} overwritten in the ordinary delay. "
            f"{max(losses, key=losses.__getitem__)}"
        )
