"""Keeps slow links from setting the pace of the fleet, and lets them push all the time.

A link is *slow* if its pushes delay rounds that already have their quorum. As long as the other
learners can form a quorum, rounds *spare* a slow learner: they do not wait for its push. They pull
it *early* instead, for a later round of the same fragment, which is far enough ahead for the push
to arrive. Such a link carries one push at a time, and every fragment once before any comes again.

A slow link that has recently kept up is *congested*, and any other slow link is *always slow*.
Under ``classic``, a spared learner loses most of its work. If many of the learners have always slow
links, rounds of that recipe therefore wait for them.
"""

import math
from collections import defaultdict
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field
from typing import Final

from synchronizer_server.core.pacing import Pace
from synchronizer_server.core.roster import Learner, Roster
from synchronizer_server.core.rounds import Pending, Round

_SHARE_TO_WAIT_FOR: Final = 0.25
"""If at least this share of the learners is always slow, rounds of ``classic`` wait for them."""

_PUSHES_TO_JUDGE: Final = 2
_PUSHES_TO_KEEP_UP: Final = 8
_SYNCS_OF_CONGESTION: Final = 16
_MARGIN: Final = 1.25
_GROWTH: Final = 2.0


@dataclass(slots=True)
class _Link:
    """The recent pushes of one learner id.

    Attributes:
        num_on_time: consecutive pushes that were on time.
        num_behind: consecutive pushes that were not.
        kept_up_at: when ``num_on_time`` was last high enough, seconds.
        needs_s: the time to allow for its next push, seconds.
        is_silent: whether its last push was dropped before any of its payload had arrived.
        served: the fragments of its early pushes, since it last had pushed them all.
    """

    num_on_time: int = 0
    num_behind: int = 0
    kept_up_at: float = -math.inf
    needs_s: float = 0.0
    is_silent: bool = False
    served: set[int] = field(default_factory=set)


class SlowLinks:
    """Judges each learner's link by its pushes.

    Args:
        pace: the pace of the fleet.

    Attributes:
        slow: ids of the learners whose links are slow.
    """

    def __init__(self, pace: Pace, roster: Roster) -> None:
        self._pace = pace
        self._roster = roster
        self.slow: set[str] = set()
        self._links: dict[str, _Link] = defaultdict(_Link)
        self._others_s = 0.0

    @property
    def on_time_s(self) -> float:
        """How long a push may take without setting the pace, seconds."""
        return self._pace.on_time_s(self._others_s)

    # -- decisions -------------------------------------------------------------------------------

    def spared(self, quorum: int, now: float) -> set[str]:
        """Returns the ids of the slow learners that rounds should not wait for.

        A learner that rests is not among them, because no later round may come for its last sync.
        """
        learners = self._roster.taking_part()
        slow = {x.learner_id for x in learners if x.rest is None} & self.slow
        if not self._pace.settings.keeps_delayed_steps:
            always_slow = {x for x in slow if self._is_worth_waiting_for(self._links[x], now)}
            if len(always_slow) >= _SHARE_TO_WAIT_FOR * len(learners):
                slow -= always_slow
        return slow if len(learners) - len(slow) >= quorum else set()

    def plan_early(
        self, spared: Sequence[Learner], round_: Round, rounds: Iterable[Round]
    ) -> list[tuple[Learner, int]]:
        """Returns the spared learners that a round pulls early, and the global step for each.

        The learners of one site push together, because a relay sends their sum only once.

        Args:
            spared: those that have a copy of the round's fragment.
            round_: the round that pulls.
            rounds: all that have pending pushes, early ones included.
        """
        pushes = [(r, *x) for r in rounds for x in r.pending.items() if x[0] in self.slow]
        sending = {name for _, name, push in pushes if not push.has_arrived}
        sent = {name for r, name, _ in pushes if r.fragment == round_.fragment}
        sites: dict[tuple[str, str], list[Learner]] = defaultdict(list)
        for x in spared:
            sites[x.site, "" if x.site else x.learner_id].append(x)
        num_fragments = self._pace.num_fragments
        sync_s = num_fragments * self._pace.round_s() or math.inf
        planned = []
        for learners in sites.values():
            links = {x.learner_id: self._links[x.learner_id] for x in learners}
            if sending & links.keys() or sent & links.keys():
                continue
            if all(round_.fragment in link.served for link in links.values()):
                continue
            num_syncs = max(math.ceil(max(x.needs_s for x in links.values()) / sync_s), 1)
            planned += [(x, round_.global_step + num_syncs * num_fragments) for x in learners]
        return planned

    def behind(self, rounds: Sequence[Round], committed: int, now: float) -> list[str]:
        """Returns the ids of the learners that usually keep up, but now push or update late."""
        on_time_s = self.on_time_s
        round_s = self._pace.opening_interval_s()
        late = {k for r in rounds for k, x in r.pending.items() if x.path_s(now) > on_time_s}

        def lacks_updates(learner: Learner) -> bool:
            if not learner.known_global_steps or learner.reported_at is None:
                return False
            # An update is applied at the end of a step, and is known here by that step's report.
            unseen_s = now - learner.reported_at + (learner.step_s or 0.0)
            return (committed - max(learner.known_global_steps)) * round_s > on_time_s + unseen_s

        return [
            x.learner_id
            for x in self._roster.taking_part()
            if x.stepped
            and self._has_kept_up(self._links[x.learner_id], now)
            and (x.learner_id in late or x.learner_id in self.slow or lacks_updates(x))
        ]

    # -- evidence --------------------------------------------------------------------------------

    def on_accepted(
        self, round_: Round, learner_id: str, pending: Pending, now: float, *, is_needed: bool
    ) -> None:
        """Records an accepted push that is not early. One that the quorum needed is on time."""
        took_s = pending.path_s(now)
        is_on_time = is_needed or took_s <= self._pace.on_time_s(round_.on_time_s)
        if is_needed or (is_on_time and learner_id not in self.slow):  # or they excuse each other
            round_.on_time_s = max(round_.on_time_s, took_s)
        self._judge(learner_id, _MARGIN * took_s, now, is_on_time=is_on_time)

    def on_arrived(self, round_: Round, learner_id: str, pending: Pending, now: float) -> None:
        """Records that an early push is complete."""
        served = self._links[learner_id].served
        served.add(round_.fragment)
        if len(served) == self._pace.num_fragments:
            served.clear()
        took_s = pending.path_s(now)
        self._judge(learner_id, _MARGIN * took_s, now, is_on_time=took_s <= self.on_time_s)

    def on_late(self, learner_id: str, pending: Pending, now: float) -> None:
        """Records that a round with its quorum has waited in vain for a push.

        A learner that has sent nothing at all may be frozen, which the quarantine handles.
        """
        if pending.progressed_at is not None:
            self.slow.add(learner_id)
            self._judge(learner_id, _GROWTH * pending.path_s(now), now, is_on_time=False)
            self._links[learner_id].is_silent = not (pending.staged_bytes or pending.was_preparing)

    def on_full(self, round_: Round) -> None:
        """Remembers the duration of the slowest on-time push of a full round."""
        self._others_s = round_.on_time_s

    def _judge(self, learner_id: str, needs_s: float, now: float, *, is_on_time: bool) -> None:
        link = self._links[learner_id]
        link.needs_s = needs_s
        link.is_silent = False
        link.num_on_time = link.num_on_time + 1 if is_on_time else 0
        link.num_behind = 0 if is_on_time else link.num_behind + 1
        if link.num_behind >= _PUSHES_TO_JUDGE:
            self.slow.add(learner_id)
        elif link.num_on_time >= _PUSHES_TO_JUDGE:
            self.slow.discard(learner_id)
        if link.num_on_time >= _PUSHES_TO_KEEP_UP:
            link.kept_up_at = now

    def _is_worth_waiting_for(self, link: _Link, now: float) -> bool:
        """Whether a slow link is always slow, and yet within the longest wait of a round.

        A silent one may be dead, so only an early push can show what it needs.
        """
        is_in_reach = link.needs_s <= self._pace.settings.push_timeout_s and not link.is_silent
        return is_in_reach and not self._has_kept_up(link, now)

    def _has_kept_up(self, link: _Link, now: float) -> bool:
        """False if a slow link is always slow, rather than congested."""
        return now - link.kept_up_at <= _SYNCS_OF_CONGESTION * self._pace.full_sync_s()
