"""Keeps slow links from setting the pace of the fleet, and gives them turns to contribute.

A link is *slow* if its pushes delay rounds that already have their quorum. As long as the other
learners can form a quorum, rounds *spare* a slow learner: they wait for its push only while the
wait delays nothing. If the push needs longer, the learner *rests*, which means that rounds do not
pull it. After the rest it gets a *turn*: a round that waits longer for it, in proportion to the
rest. Rests grow until a turn is long enough for a push, and shrink with each push that is on time.

A slow link that has recently kept up is *congested*, and any other slow link is *always slow*.
Turns are rare, so rounds do wait for always slow links if many of the learners have them.
"""

from __future__ import annotations

import math
from collections import defaultdict
from collections.abc import Collection, Sequence
from dataclasses import dataclass
from typing import Final

from synchronizer_server.core.pacing import Pace
from synchronizer_server.core.roster import Learner, Roster
from synchronizer_server.core.rounds import Pending, Round

_SHARE_OF_TIME: Final = 0.05
"""The share of the time for which turns may delay the rounds, for all slow links together."""

_SHARE_TO_WAIT_FOR: Final = 0.25
"""If at least this share of the learners is always slow, rounds wait for them as usual."""

_PUSHES_TO_KEEP_UP: Final = 8
_PUSHES_TO_MEASURE: Final = 4
_SYNCS_OF_CONGESTION: Final = 16
_GROWTH: Final = 4.0
_MARGIN: Final = 1.25


@dataclass(slots=True)
class _Link:
    """The recent pushes of one learner id. Times are in seconds.

    Attributes:
        num_on_time: consecutive pushes that were on time, with no rest between them.
        num_behind: consecutive pushes that were accepted, but not on time.
        kept_up_at: when ``num_on_time`` was last high enough.
        rest_s: the length of its rest.
        turn_at: the end of that rest.
        tried_at: when its last push ended.
    """

    num_on_time: int = 0
    num_behind: int = 0
    kept_up_at: float = -math.inf
    rest_s: float = 0.0
    turn_at: float = -math.inf
    tried_at: float = -math.inf


class SlowLinks:
    """Judges each learner's link by its pushes.

    Args:
        pace: the pace of the fleet.
        roster: the learners.

    Attributes:
        slow: ids of the learners whose links are slow.
    """

    def __init__(self, pace: Pace, roster: Roster) -> None:
        self._pace = pace
        self._roster = roster
        self.slow: set[str] = set()
        self._links: dict[str, _Link] = defaultdict(_Link)
        self._on_time_s = 0.0
        self._num_sharing = 1

    # -- decisions -------------------------------------------------------------------------------

    def spared(self, quorum: int, now: float) -> set[str]:
        """Returns the ids of the slow learners that rounds should not wait for."""
        learners = self._roster.taking_part()
        slow = {x.learner_id for x in learners} & self.slow
        always_slow = {x for x in slow if not self._has_kept_up(self._links[x], now)}
        if len(always_slow) >= _SHARE_TO_WAIT_FOR * len(learners):
            slow -= always_slow
        return slow if len(learners) - len(slow) >= quorum else set()

    def limits_s(
        self, spared: Collection[str], rounds: Sequence[Round], now: float
    ) -> dict[str, float]:
        """Returns the time limit of each spared learner that does not rest now, seconds.

        The learners of one site rest and push together, because a relay sends their sum only once.
        """
        sites: dict[tuple[str, str], list[str]] = defaultdict(list)
        for x in self._roster.taking_part() if spared else ():
            if x.learner_id in spared:
                sites[x.site, "" if x.site else x.learner_id].append(x.learner_id)
        self._num_sharing = max(len(sites), 1)
        found: dict[str, float] = {}
        for names in sites.values():
            if not any(self._is_resting(name, rounds, now) for name in names):
                links = [self._links[name] for name in names]
                rested_s = max(x.rest_s if now >= x.turn_at else 0.0 for x in links)
                earned_s = rested_s * _SHARE_OF_TIME / self._num_sharing
                limit_s = self._pace.on_time_s(self._on_time_s) + earned_s
                found |= dict.fromkeys(names, min(limit_s, self._pace.settings.push_timeout_s))
        return found

    def _is_resting(self, learner_id: str, rounds: Sequence[Round], now: float) -> bool:
        """Whether to skip this learner. It is still tried once per sync, to test its link."""
        link = self._links[learner_id]
        ends_at = min(link.turn_at, link.tried_at + self._pace.full_sync_s())
        return link.rest_s > 0.0 and (now < ends_at or any(learner_id in r.pending for r in rounds))

    def behind(self, rounds: Sequence[Round], committed: int, now: float) -> list[str]:
        """Returns the ids of the learners that usually keep up, but now push or update late."""
        on_time_s = self._pace.on_time_s(self._on_time_s)
        round_s = self._pace.opening_interval_s()
        late = {k for r in rounds for k, x in r.pending.items() if x.took_s(now) > on_time_s}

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
            and (x.learner_id in late or self._links[x.learner_id].rest_s or lacks_updates(x))
        ]

    # -- evidence --------------------------------------------------------------------------------

    def on_accepted(
        self, round_: Round, learner_id: str, pending: Pending, now: float, *, is_needed: bool
    ) -> None:
        """Records an accepted push. A push that the quorum needed always counts as on time."""
        link = self._links[learner_id]
        took_s = pending.took_s(now)
        on_time_s = self._pace.on_time_s(round_.on_time_s)
        if is_needed or took_s <= on_time_s:
            if is_needed or learner_id not in self.slow:  # or slow links would excuse each other
                round_.on_time_s = max(round_.on_time_s, took_s)
            self._on_time(learner_id, now)
            return
        link.num_on_time = 0
        link.num_behind = link.num_behind + 1
        wanted_s = self._rest_for(_MARGIN * took_s - on_time_s)
        if learner_id in self.slow or self._has_kept_up(link, now):
            self._on_behind(learner_id, pending, now, wanted_s)
        elif link.num_behind >= _PUSHES_TO_MEASURE:
            self.slow.add(learner_id)
            self._rest(link, wanted_s, now)

    def on_late(self, learner_id: str, pending: Pending, now: float) -> None:
        """Records that a round with its quorum has waited in vain for a push.

        A learner that has never kept up is not marked as slow here. Its push limit grows instead,
        until its transfers have been measured. A learner that has sent nothing at all may be
        frozen, which the quarantine handles.
        """
        link = self._links[learner_id]
        link.num_on_time = 0
        is_congested = pending.progressed_at is not None and self._has_kept_up(link, now)
        if learner_id in self.slow or is_congested:
            most_s = self._rest_for(self._pace.settings.push_timeout_s)
            self._on_behind(learner_id, pending, now, most_s)

    def on_full(self, round_: Round) -> None:
        """Remembers the duration of the slowest on-time push of a full round."""
        self._on_time_s = round_.on_time_s

    def _on_time(self, learner_id: str, now: float) -> None:
        link = self._links[learner_id]
        link.num_behind = 0
        if link.rest_s:
            rest_s = min(link.rest_s, self._pace.full_sync_s()) / _GROWTH
            self._rest(link, rest_s if rest_s >= self._pace.opening_interval_s() else 0.0, now)
            return
        link.num_on_time += 1
        if link.num_on_time >= _PUSHES_TO_KEEP_UP:
            link.kept_up_at = now
            self.slow.discard(learner_id)

    def _on_behind(self, learner_id: str, pending: Pending, now: float, most_s: float) -> None:
        link = self._links[learner_id]
        link.tried_at = now
        if learner_id not in self.slow:  # A single hiccup costs no rest.
            self.slow.add(learner_id)
            self._rest(link, 0.0, now)
        elif pending.asked_at >= link.turn_at:
            grown_s = max(_GROWTH * link.rest_s, self._pace.opening_interval_s())
            self._rest(link, min(grown_s, most_s), now)

    def _rest(self, link: _Link, seconds: float, now: float) -> None:
        link.rest_s = seconds
        link.turn_at = now + seconds
        link.tried_at = now

    def _rest_for(self, delay_s: float) -> float:
        """Returns how long a learner must rest before its turn may delay a round by ``delay_s``."""
        return delay_s * self._num_sharing / _SHARE_OF_TIME

    def _has_kept_up(self, link: _Link, now: float) -> bool:
        """False if a slow link is always slow, rather than congested."""
        return now - link.kept_up_at <= _SYNCS_OF_CONGESTION * self._pace.full_sync_s()
