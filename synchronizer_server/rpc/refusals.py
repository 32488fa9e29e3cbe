"""What is refused or slowed down on principle: counted all of it, and said, but seldom."""

from __future__ import annotations

import logging
import time
from collections import Counter, OrderedDict
from collections.abc import Callable
from dataclasses import dataclass
from typing import Final

from decoupled_diloco.errors import DilocoError

logger = logging.getLogger(__name__)

SAME_S: Final = 60.0
"""The same of one peer is said again after so long, seconds."""

MOST_LINES: Final = 30
"""Lines within `SAME_S`, whoever they are about: nobody fills a disk by being refused."""

_MOST_KNOWN: Final = 1024


@dataclass(slots=True)
class _Said:
    at: float
    since: int = 0


class Refusals:
    """Keeps count for the metrics, and writes the log.

    Args:
        clock: monotonic seconds.

    Attributes:
        calls: calls and streams refused, by method (without its service) and reason.
        num_delayed: messages and calls that were read later than they came.
    """

    def __init__(self, clock: Callable[[], float] = time.monotonic) -> None:
        self._clock = clock
        self._said: OrderedDict[tuple[str, str, str], _Said] = OrderedDict()
        self._window_at = clock()
        self._num_lines = 0
        self._num_unsaid = 0
        self.calls: Counter[tuple[str, str]] = Counter()
        self.num_delayed = 0

    def refused(self, method: str, error: DilocoError, peer: str) -> None:
        """A call was refused.

        Args:
            method: its name, without the service.
            error: why.
            peer: who called, without what changes from one connection to the next.
        """
        self.calls[method, str(error.reason)] += 1
        self._say(method, str(error.reason), peer, error.message)

    def delayed(self, method: str, peer: str, per_s: float) -> None:
        """A message is read later than it came."""
        self.num_delayed += 1
        self._say(method, "too fast", peer, f"its messages are read at {per_s:g} per second")

    def _say(self, method: str, reason: str, peer: str, detail: str) -> None:
        now, key = self._clock(), (method, reason, peer)
        said = self._said.get(key)
        if said is not None and now - said.at < SAME_S:
            said.since += 1
            return
        if not self._has_room(now):
            self._num_unsaid += 1
            return
        more = f" ({said.since} more of these since)" if said is not None and said.since else ""
        unsaid = f" ({self._num_unsaid} about others were not written)" if self._num_unsaid else ""
        self._num_unsaid = 0
        self._said[key] = _Said(now)
        self._said.move_to_end(key)
        if len(self._said) > _MOST_KNOWN:
            self._said.popitem(last=False)
        logger.warning(
            "%s of %s: %s: %s%s%s",
            method,
            peer,
            reason,
            detail,
            more,
            unsaid,
            extra={"method": method, "peer": peer, "reason": reason},
        )

    def _has_room(self, now: float) -> bool:
        if now - self._window_at >= SAME_S:
            self._window_at, self._num_lines = now, 0
        self._num_lines += 1
        return self._num_lines <= MOST_LINES
