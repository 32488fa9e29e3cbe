"""Quarantine: temporarily excludes a learner whose pushes keep failing or harm its peers.

Only consecutive failures count, and only if the learner caused them: invalid content and pushes
that never arrive. A late push, a declined pull or an older base is normal in a healthy fleet.
"""

from dataclasses import dataclass
from typing import Final

from decoupled_diloco.errors import Reason
from decoupled_diloco.settings import RunSettings

FAILURES: Final = frozenset(
    {
        Reason.NON_FINITE,
        Reason.NORM_BOUND,
        Reason.BAD_COUNTERS,
        Reason.CORRUPT,
        Reason.CODEC_MISMATCH,
        Reason.TRUNCATED,
        Reason.OVERSIZED,
        Reason.MALFORMED,
        Reason.UNKNOWN_FRAGMENT,
        Reason.BASE_MISMATCH,
        Reason.NO_PROGRESS,
    }
)
"""Reasons that always count. ``TOO_LATE`` counts only once the time limit is at its cap."""

_FIRST_TIMEOUTS: Final = 2.0
_MOST_TIMEOUTS: Final = 120.0


@dataclass(slots=True)
class _History:
    num_failures: int = 0
    num_quarantines: int = 0
    until: float | None = None
    probing: bool = False


_CLEAN: Final = _History()


class Quarantine:
    """Tracks each learner's consecutive failures and its quarantine.

    The first quarantine lasts two heartbeat timeouts (10 s by default). Each further one lasts
    twice as long, up to 120 timeouts (10 min). An accepted push resets the count. The state belongs
    to the learner id, so rejoining does not end a quarantine.
    """

    def __init__(self, settings: RunSettings) -> None:
        self._settings = settings
        self._histories: dict[str, _History] = {}
        self._held: set[str] = set()

    @property
    def is_empty(self) -> bool:
        """True if no learner has failed since its last accepted push."""
        return not self._histories

    def counts(self, reason: Reason, limit_s: float) -> bool:
        """Whether a pulled push that ended for this reason counts as a failure.

        Args:
            reason: why it was not accepted.
            limit_s: its time limit, seconds. A slow transfer first gets a longer limit.
        """
        if reason is Reason.TOO_LATE:
            return limit_s >= self._settings.push_timeout_s
        return reason in FAILURES

    def failed(self, learner_id: str, now: float) -> float | None:
        """Counts a failure. Returns the duration in seconds if a quarantine starts now."""
        after = self._settings.quarantine_after
        if after == 0 or learner_id in self._held:
            return None
        history = self._histories.setdefault(learner_id, _History())
        history.num_failures += 1
        if history.until is not None or (history.num_failures < after and not history.probing):
            return None
        timeout_s = self._settings.heartbeat_timeout_s
        seconds = timeout_s * min(_FIRST_TIMEOUTS * 2.0**history.num_quarantines, _MOST_TIMEOUTS)
        history.num_quarantines = min(history.num_quarantines + 1, 16)
        history.until = now + seconds
        history.probing = False
        return seconds

    def hold(self, learner_id: str) -> None:
        """Begins a quarantine that lasts until `lift`. It replaces any timed quarantine."""
        self._held.add(learner_id)
        self._histories.pop(learner_id, None)

    def lift(self, learner_id: str) -> None:
        """Ends a quarantine that `hold` began."""
        self._held.discard(learner_id)

    def is_held(self, learner_id: str) -> bool:
        """True between `hold` and `lift`."""
        return learner_id in self._held

    def accepted(self, learner_id: str) -> None:
        """Clears the learner's failures after an accepted push."""
        self._histories.pop(learner_id, None)

    def num_failures(self, learner_id: str) -> int:
        """The learner's number of consecutive failures."""
        return self._histories.get(learner_id, _CLEAN).num_failures

    def probing(self, learner_id: str) -> bool:
        """True from the end of a quarantine until the next push succeeds or fails."""
        return self._histories.get(learner_id, _CLEAN).probing

    def until(self, learner_id: str) -> float | None:
        """When the learner's quarantine ends, seconds; None if it is not quarantined."""
        return self._histories.get(learner_id, _CLEAN).until

    def release(self, now: float) -> list[str]:
        """Ends expired quarantines and returns those learners, to be probed with one pull."""
        over = [k for k, x in self._histories.items() if x.until is not None and now >= x.until]
        for learner_id in over:
            self._histories[learner_id].until = None
            self._histories[learner_id].probing = True
        return over

    def next_at(self) -> float | None:
        """When the next quarantine ends, seconds; None if there is none."""
        return min((x.until for x in self._histories.values() if x.until is not None), default=None)
