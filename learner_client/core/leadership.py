"""Tracks which synchronizer is the leader, and decides when to search for a new one.

A learner follows the synchronizer with the highest term that it has seen. A leader of a lower term
is partitioned from its peers without knowing it, so the learner never returns to it.
"""

import math
from collections import deque
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from itertools import islice
from typing import Final

from decoupled_diloco.protocol import TIMEOUTS_BETWEEN_PROBES

MAX_LEARNT: Final = 16
"""Maximum addresses to keep besides the configured ones. The oldest are dropped first."""

_MAX_READ: Final = 64
_NUM_GAPS: Final = 32


@dataclass(frozen=True, slots=True, kw_only=True)
class Answer:
    """A synchronizer's response to a leader probe.

    Attributes:
        leads: True if it claims to be the leader.
        follows: True if it denies being the leader. Both flags are False if it did not respond.
        term: the term of its claim, or else the highest term that it has seen, or 0.
        detail: a human-readable reason why it is not the leader.
    """

    address: str
    leads: bool = False
    follows: bool = False
    term: int = 0
    detail: str = ""


@dataclass(frozen=True, slots=True, kw_only=True)
class Move:
    """A learner's switch from one synchronizer to another, passed to ``on_move``.

    Attributes:
        left: address of the previous synchronizer.
        address: address of the new leader.
        term: the new leader's term.
        why: why the learner left the previous synchronizer.
    """

    left: str
    address: str
    term: int
    why: str


class Leadership:
    """The synchronizer addresses and terms that this process has seen.

    Args:
        configured: addresses from the settings, at least one; they are never dropped.

    Attributes:
        current: the address of the current synchronizer.
        term: the term that it claims to lead, or 0 if unknown.
        highest: the highest term seen, or 0.
    """

    def __init__(self, configured: Sequence[str]) -> None:
        assert configured, "there is at least one address"
        self._configured = tuple(dict.fromkeys(configured))
        self._learnt: tuple[str, ...] = ()
        self.current = self._configured[0]
        self.term = 0
        self.highest = 0
        self._joined = 0
        self._is_declined = False

    @property
    def addresses(self) -> tuple[str, ...]:
        """All known addresses: the configured ones, then the discovered ones, newest first."""
        return self._configured + self._learnt

    @property
    def is_current_latest(self) -> bool:
        """Whether no term later than the current synchronizer's has been seen."""
        return self.term >= self.highest

    def add_addresses(self, addresses: Iterable[str]) -> None:
        """Adds valid addresses received from a peer, up to a fixed limit."""
        named = (*islice(addresses, _MAX_READ), *self._learnt)
        new = [a for a in dict.fromkeys(named) if a not in self._configured]
        kept = new[:MAX_LEARNT]
        if self.current in new[MAX_LEARNT:]:
            kept[-1] = self.current
        self._learnt = tuple(kept)

    def observe(self, term: int) -> None:
        """Records a term seen in any message."""
        self.highest = max(self.highest, term)

    def chosen(self, answer: Answer) -> None:
        """Makes the synchronizer that gave this answer the current one."""
        if answer.address != self.current:
            self._is_declined = False
        self.current = answer.address
        self.term = answer.term
        self.observe(answer.term)

    def joined(self, term: int) -> None:
        """Records that the current synchronizer accepted a join as the leader of ``term``."""
        self.term = self._joined = term
        self._is_declined = False
        self.observe(term)

    def declined(self) -> None:
        """Records that the current synchronizer rejected a call with NOT_LEADING."""
        self._is_declined = True

    def drop_forged_claim(self) -> None:
        """Falls back to the term of the last join, because the highest claim was forged."""
        self.highest = self._joined

    def choose(self, answers: Sequence[Answer]) -> Answer | None:
        """Picks the synchronizer to follow after a disconnect, or None if no leader qualifies.

        The highest term wins. Ties go to the current synchronizer, and otherwise to the first. A
        synchronizer that has just rejected a call loses ties.
        """
        own = -1 if self._is_declined else 1
        for answer in answers:
            self.observe(answer.term)
        return max(
            (a for a in answers if self.is_acceptable(a)),
            key=lambda a: (a.term, own if a.address == self.current else 0),
            default=None,
        )

    def is_acceptable(self, answer: Answer) -> bool:
        """Whether the answer comes from a leader of the highest term seen."""
        return answer.leads and answer.term >= self.highest

    def stays(self, answers: Sequence[Answer]) -> bool:
        """Whether to stay with the current synchronizer, which is still connected.

        A lack of updates is no reason to leave, because the leader may be waiting for a quorum.
        """
        for answer in answers:
            self.observe(answer.term)
        has_declined = any(a.follows for a in answers if a.address == self.current)
        return self.is_current_latest and not has_declined


class Stall:
    """Detects when updates have stopped for long enough to probe the other synchronizers.

    Only time spent online counts. A disconnected learner probes them anyway.

    Args:
        lease_timeout_s: seconds after which an unrenewed leader lease expires.
    """

    def __init__(self, lease_timeout_s: float) -> None:
        self._lease_timeout_s = lease_timeout_s
        self._limit_s = TIMEOUTS_BETWEEN_PROBES * lease_timeout_s
        self._gaps_s: deque[float] = deque(maxlen=_NUM_GAPS)
        self._waited_s = 0.0
        self._probes_at_s = self._limit_s
        self._doubts_at_s = math.inf
        self._looked_at: float | None = None
        self._num_versions = 0

    def is_due(self, now: float, *, online: bool, num_versions: int) -> bool:
        """Whether to probe now. Returning True restarts the timer.

        Args:
            now: monotonic time, in seconds.
            online: whether the connection appears to be up.
            num_versions: versions received so far.
        """
        before = self._looked_at
        self._looked_at = now
        if num_versions != self._num_versions:
            self._num_versions = num_versions
            self._gaps_s.append(self._waited_s)
            self._waited_s = 0.0
            self._probes_at_s = self._limit_s
            self._doubts_at_s = max(2 * max(self._gaps_s), self._lease_timeout_s)
        elif online and before is not None:
            self._waited_s += now - before
        if self._waited_s < self._probes_at_s:
            return False
        self._probes_at_s = self._waited_s + self._limit_s
        return True

    def raises_doubt(self) -> bool:
        """Whether to check that the leader still answers, although no probe is due yet.

        It returns True once per wait, when the wait has lasted both a lease timeout and twice as
        long as any recent wait. A run with long rounds therefore costs the leader no further calls.
        """
        if self._waited_s < self._doubts_at_s:
            return False
        self._doubts_at_s = math.inf
        return True

    def on_probed(self, *, has_leader: bool) -> None:
        """Brings the next probe forward if a failover may be under way.

        Without a leader, it is due at once. Early in an unusual wait, it is due after one lease
        timeout, because a leader that is cut off from its peers never learns that it was replaced.
        """
        if not has_leader:
            self._probes_at_s = self._waited_s
        elif 2 * max(self._gaps_s, default=math.inf) < self._waited_s < 2 * self._limit_s:
            self._probes_at_s = min(self._probes_at_s, self._waited_s + self._lease_timeout_s)
