"""Decides by how much a round's merged gradient is scaled down after a fault.

The outer optimizer is tuned for the usual pushes of the whole fleet. It overshoots on the long
pushes that follow an outage, and on the noisy mean that results when only a small part of the fleet
is left. See docs/outer-optimizers.md#damping.
"""

import math
import statistics
from collections.abc import Iterable
from dataclasses import dataclass, field
from typing import Final

from synchronizer_server.core.departures import sizes_of
from synchronizer_server.core.records import ContributionRecord
from synchronizer_server.core.rounds import Round
from synchronizer_server.core.state import CoreState

_TOLERANCE: Final = 2
"""Pushes may grow, and the fleet may shrink, by this factor without any damping."""

_REMEMBERED_SYNCS: Final = 7
_MIN_PUSHES_PER_SYNC: Final = 3


@dataclass(slots=True)
class _PushLengths:
    """The recent lengths of one learner's pushes, in inner steps.

    Attributes:
        usual: the median, over recent syncs, of each sync's longest push; None in the first sync.
            The longest push allows for an uneven link, and the median ignores earlier outages.
    """

    usual: float | None = None
    _peaks: list[float] = field(default_factory=list)
    _peak: float = 0.0
    _count: int = 0

    def add(self, num_steps: float, pushes_per_sync: int) -> None:
        self._peak = max(self._peak, num_steps)
        self._count = self._count + 1
        if self._count >= pushes_per_sync:
            self.end_sync(self._peak)

    def end_sync(self, peak: float) -> None:
        if self.usual is not None:
            # A lasting change becomes usual in stages, so a series of outages stays damped.
            peak = min(peak, _TOLERANCE * self.usual)
        self._peaks = [*self._peaks, peak][-_REMEMBERED_SYNCS:]
        self.usual = statistics.median_low(self._peaks)
        self._peak = 0.0
        self._count = 0


class Damper:
    """Learns what is usual during one term, and damps the rounds that are far from it."""

    def __init__(self, state: CoreState) -> None:
        self._state = state
        self._lengths: dict[str, _PushLengths] = {}

    def on_full(self, round_: Round) -> float:
        """Records a round's pushes. Returns its factor in (0, 1], exactly 1 in a healthy fleet."""
        return self._length_factor(round_.accepted.values()) * self._fleet_factor(round_)

    def _length_factor(self, pushes: Iterable[ContributionRecord]) -> float:
        """Returns the factor that scales unusually long pushes back to the usual mean norm.

        It assumes that a norm grows with the square root of the number of steps.
        """
        interval = self._state.settings.sync_interval
        pushes_per_sync = max(self._state.num_fragments, _MIN_PUSHES_PER_SYNC)
        usual_norm = norm = 0.0
        for push in pushes:
            if (lengths := self._lengths.get(push.learner_id)) is None:
                lengths = self._lengths[push.learner_id] = self._lengths_before(push)
            if lengths.usual is not None:
                ratio = push.num_steps / lengths.usual
                usual_norm += push.weight
                norm += push.weight * (math.sqrt(ratio) if ratio > _TOLERANCE else 1.0)
            lengths.add(max(push.num_steps, interval), pushes_per_sync)
        return usual_norm / norm if norm else 1.0

    def _lengths_before(self, first: ContributionRecord) -> _PushLengths:
        """Estimates a learner's history under earlier leaders from its first push to this one.

        The push says at which local and global step it began, so the estimate excludes the outage.
        """
        state = self._state
        lengths = _PushLengths()
        if state.first_step > max(first.base.global_step, 1):
            num_syncs = max(first.base.global_step / state.num_fragments, 1.0)
            mean = (first.local_step - first.num_steps) / num_syncs
            lengths.end_sync(max(mean, state.settings.sync_interval))
        return lengths

    def _fleet_factor(self, round_: Round) -> float:
        """Returns the factor for a shrunken fleet: the square root of the share that is left.

        This is the usual rule for scaling a learning rate with the batch size.
        """
        state = self._state
        live = {*round_.live, *round_.accepted}
        num_vacant = state.settings.num_learners - len(live)
        if num_vacant <= 0:
            return 1.0
        sizes = sizes_of(state.roster.recent(), state.account)
        absent = [*state.departed.sizes, *(x for name, x in sizes.items() if name not in live)]
        if not absent:
            return 1.0
        present = [size for name, size in sizes.items() if name in live] or absent
        lost_tokens = min(len(absent), num_vacant) * statistics.fmean(absent)
        # Round the lost tokens to a whole number of average remaining learners. Otherwise noise
        # would decide whether one of two equal learners is less than half of the fleet.
        full = len(live) + round(lost_tokens / statistics.fmean(present))
        return math.sqrt(len(live) / full) if _TOLERANCE * len(live) < full else 1.0
