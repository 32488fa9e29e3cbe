"""Limits the bytes that probes may send and receive in a time window."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable
from typing import Final

from decoupled_diloco.errors import DilocoError, Reason
from synchronizer_server.rpc.refusals import Refusals

WINDOW_S: Final = 60.0
PEER_BYTES: Final = 512 << 20
TOTAL_BYTES: Final = 2048 << 20
"""Padding per window, both directions together.

Excess is refused rather than delayed, because a delay would look like a slow link.
"""


class ProbeBudget:
    """Counts the bytes of probes, per peer and in total.

    Args:
        refusals: records refused calls.
        clock: monotonic seconds.
    """

    def __init__(self, refusals: Refusals, clock: Callable[[], float]) -> None:
        self._refusals = refusals
        self._clock = clock
        self._spent: Counter[str] = Counter()
        self._window_ends = clock()

    def spend(self, peer: str, num_bytes: int) -> None:
        """Charges bytes to a peer.

        Raises:
            DilocoError: OUT_OF_MEMORY_BUDGET if the peer's budget or the total one is used up.
        """
        now = self._clock()
        if now >= self._window_ends:
            self._spent.clear()
            self._window_ends = now + WINDOW_S
        if num_bytes > min(PEER_BYTES - self._spent[peer], TOTAL_BYTES - self._spent.total()):
            error = DilocoError(
                Reason.OUT_OF_MEMORY_BUDGET,
                f"probes have used their share of the link; try again in {WINDOW_S:g} s",
            )
            self._refusals.refused("Probe", error, peer)
            raise error
        self._spent[peer] += num_bytes
