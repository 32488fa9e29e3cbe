"""Counts refused and delayed calls, and logs them at a limited rate."""

import logging
import time
from collections import Counter, OrderedDict
from collections.abc import Callable
from dataclasses import dataclass
from typing import Final

from decoupled_diloco.errors import DilocoError

logger = logging.getLogger(__name__)

SAME_S: Final = 60.0
"""Minimum time between identical log lines about one peer, seconds."""

MOST_LINES: Final = 30
"""Limit on all log lines per `SAME_S`, so that refused callers cannot fill the disk."""

_MAX_REMEMBERED: Final = 1024


@dataclass(slots=True)
class _Logged:
    at: float
    since: int = 0


class Refusals:
    """Counts refusals for the metrics, and logs them.

    Args:
        clock: monotonic seconds.

    Attributes:
        calls: calls and streams refused, by method (without its service) and reason.
        num_delayed: messages and calls that the rate limit delayed.
    """

    def __init__(self, clock: Callable[[], float] = time.monotonic) -> None:
        self._clock = clock
        self._logged: OrderedDict[tuple[str, str, str], _Logged] = OrderedDict()
        self._window_at = clock()
        self._num_lines = 0
        self._num_suppressed = 0
        self.calls: Counter[tuple[str, str]] = Counter()
        self.num_delayed = 0

    def refused(self, method: str, error: DilocoError, peer: str) -> DilocoError:
        """Records a refused call, and returns its error.

        Args:
            method: its name, without the service.
            error: the reason for the refusal.
            peer: the caller, without details such as the port that differ between connections.
        """
        self.calls[method, str(error.reason)] += 1
        self._log(method, str(error.reason), peer, error.message)
        return error

    def delayed(self, method: str, peer: str, per_s: float) -> None:
        """Records a message that the rate limit delayed."""
        self.num_delayed += 1
        self._log(method, "too fast", peer, f"its messages are read at {per_s:g} per second")

    def _log(self, method: str, reason: str, peer: str, detail: str) -> None:
        now = self._clock()
        key = (method, reason, peer)
        logged = self._logged.get(key)
        if logged is not None and now - logged.at < SAME_S:
            logged.since += 1
            return
        if not self._has_room(now):
            self._num_suppressed += 1
            return
        if logged is not None and logged.since:
            detail += f" ({logged.since} more since the last such line)"
        if self._num_suppressed:
            detail += f" ({self._num_suppressed} other lines were suppressed)"
        self._num_suppressed = 0
        self._logged[key] = _Logged(now)
        self._logged.move_to_end(key)
        if len(self._logged) > _MAX_REMEMBERED:
            self._logged.popitem(last=False)
        facts = {"method": method, "peer": peer, "reason": reason}
        logger.warning("%s of %s: %s: %s", method, peer, reason, detail, extra=facts)

    def _has_room(self, now: float) -> bool:
        if now - self._window_at >= SAME_S:
            self._window_at = now
            self._num_lines = 0
        self._num_lines += 1
        return self._num_lines <= MOST_LINES
