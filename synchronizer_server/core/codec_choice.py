"""The ``auto`` codec: picks the most exact codec that a link can carry in time."""

from collections import defaultdict, deque
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from typing import Final

RECENT_PUSHES: Final = 8
"""Number of recent pushes from which a link's speed is estimated."""

_SHARE_OF_INTERVAL: Final = 0.5  # the other half is for the other direction


@dataclass(frozen=True, slots=True, kw_only=True)
class CodecCost:
    """The cost of sending one tensor element with a codec.

    Attributes:
        codec: name of the codec.
        num_bytes: bytes on the wire.
        cpu_s: time to encode and decode it, seconds.
    """

    codec: str
    num_bytes: float
    cpu_s: float


class CodecChoice:
    """Estimates the speed of each learner's link from its pushes.

    Args:
        costs: the codecs to choose from, ordered from most exact to smallest.
    """

    def __init__(self, costs: Sequence[CodecCost]) -> None:
        self._costs = costs
        self._recent: dict[str, deque[tuple[int, float]]] = defaultdict(
            lambda: deque(maxlen=RECENT_PUSHES)
        )
        self._recent_bytes: dict[str, int] = {}
        self._byte_s: dict[str, float] = {}

    def observe(self, learner_id: str, num_bytes: int, seconds: float) -> None:
        """Records the bytes of a push, complete or not, and the time since its header.

        Latency is not counted. It delays header and bytes alike, and no codec would shorten it.
        """
        recent = self._recent[learner_id]
        recent.append((num_bytes, seconds))
        sizes, times_s = zip(*recent, strict=True)
        self._recent_bytes[learner_id] = sum(sizes)
        self._byte_s[learner_id] = sum(times_s) / max(sum(sizes), 1)

    def byte_s(self, learner_ids: Iterable[str]) -> float | None:
        """Returns the seconds per byte of the slowest measured link among these learners."""
        return max((self._byte_s[x] for x in learner_ids if x in self._byte_s), default=None)

    def has_carried(self, learner_id: str, num_bytes: int, within_s: float) -> bool:
        """Whether a link's recent pushes show that it carries so many bytes in that time.

        Returns False if the recent pushes total fewer bytes. Such small pushes may have arrived
        together with their headers, which makes the link look faster than it is.
        """
        is_measured = self._recent_bytes.get(learner_id, 0) >= num_bytes
        return is_measured and num_bytes * self._byte_s[learner_id] <= within_s

    def choose(self, byte_s: float, num_elements: int, interval_s: float) -> str:
        """Returns the codec for a link that takes ``byte_s`` seconds per byte.

        This is the most exact codec that takes at most half of ``interval_s``, the time between two
        rounds. If none does, it is the fastest.
        """
        in_time_s = _SHARE_OF_INTERVAL * interval_s

        def seconds(cost: CodecCost) -> float:
            return max(num_elements * (cost.cpu_s + cost.num_bytes * byte_s), in_time_s)

        return min(self._costs, key=seconds).codec
