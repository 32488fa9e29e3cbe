"""Slows a join or a recovery down while learners that train fall behind.

The leader does not know which learners share a link, so it watches for signs of congestion. A
transfer runs at full speed until a learner that usually keeps up falls behind. The transfer then
drops to its lowest speed, and speeds up again once that learner has caught up. It also speeds up if
the learner stays behind, because the transfer is then not the cause.
"""

import asyncio
import math
from collections.abc import Callable
from typing import Final

from synchronizer_server.core.state import CoreState

_ROUNDS_TO_DOUBLE: Final = 12
_SYNCS_IN_VAIN: Final = 2


class Yielder:
    """Paces the pieces of one transfer.

    Args:
        state: state of the core, which is only read.
        clock: the core's clock, seconds.
    """

    def __init__(self, state: CoreState, clock: Callable[[], float]) -> None:
        self._state = state
        self._clock = clock
        self._behind_since: dict[str, float] = {}
        self._looked_at = self._harmed_at = self._sent_at = -math.inf

    async def wait(self, num_rounds: float, on_wait: Callable[[], None] = lambda: None) -> None:
        """Returns when the next piece may be sent, after at most a quarter of ``push_timeout_s``.

        Args:
            num_rounds: the rounds that this piece takes at the lowest speed.
            on_wait: called every ``recovery_notice_s`` while it waits.
        """
        settings = self._state.settings
        latest = self._clock() + settings.push_timeout_s / 4
        while (left_s := min(self._due_at(num_rounds), latest) - self._clock()) > 1e-3:
            on_wait()
            await asyncio.sleep(min(left_s, settings.recovery_notice_s))
        self._sent_at = self._clock()

    def _due_at(self, num_rounds: float) -> float:
        state = self._state
        now = self._clock()
        if not (round_s := state.pace.opening_interval_s()):
            return now
        if now >= self._looked_at + round_s:  # A look costs O(M P).
            self._looked_at = now
            behind = state.links.behind(state.rounds, state.committed, now)
            self._behind_since = {x: self._behind_since.get(x, now) for x in behind}
            patience_s = _SYNCS_IN_VAIN * state.pace.full_sync_s()
            if any(now - since < patience_s for since in self._behind_since.values()):
                self._harmed_at = now
        slowness = math.exp2((self._harmed_at - now) / (_ROUNDS_TO_DOUBLE * round_s))
        return self._sent_at + num_rounds * round_s * slowness
