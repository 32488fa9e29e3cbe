"""Counters for a learner's status and metrics."""

import threading
import time
from collections import Counter
from dataclasses import dataclass, field


@dataclass(slots=True)
class OfflineTime:
    """Total time without a synchronizer, counted from the first successful connection.

    One thread updates it and others read it. The value never decreases.
    """

    _past_outages_s: float = 0.0
    _offline_since: float | None = None
    _was_online: bool = False
    _lock: threading.Lock = field(default_factory=threading.Lock, repr=False, compare=False)

    def update(self, *, online: bool) -> None:
        """Records whether the synchronizer is reachable now."""
        with self._lock:
            self._was_online = self._was_online or online
            if online:
                self._past_outages_s = self._until_now()
                self._offline_since = None
            elif self._was_online and self._offline_since is None:
                self._offline_since = time.monotonic()

    @property
    def seconds(self) -> float:
        """Total seconds offline, including the current outage."""
        with self._lock:
            return self._until_now()

    def _until_now(self) -> float:
        since = self._offline_since
        return self._past_outages_s + (0.0 if since is None else time.monotonic() - since)


@dataclass(slots=True, kw_only=True)
class Counts:
    """A learner's counters since the process started.

    Attributes:
        pushes: answers to pushes, by outcome or by reason code.
        declined: pulls declined, by reason code.
        loss: the latest reported training loss, in nats per token.
        num_updates: updates received and verified.
        num_applied: updates written into the model.
        num_digest_mismatches: updates whose result did not match the synchronizer's digest.
        bytes_up: payload bytes of pushes.
        bytes_down: payload bytes of updates.
        offline: time without the synchronizer.
    """

    pushes: Counter[str] = field(default_factory=Counter)
    declined: Counter[str] = field(default_factory=Counter)
    num_tokens: int = 0
    loss: float | None = None
    num_updates: int = 0
    num_applied: int = 0
    num_digest_mismatches: int = 0
    bytes_up: int = 0
    bytes_down: int = 0
    offline: OfflineTime = field(default_factory=OfflineTime)

    def count_bytes(self, *, up: int = 0, down: int = 0) -> None:
        """Counts the payload bytes of pushes and updates."""
        self.bytes_up += up
        self.bytes_down += down

    def on_digest_mismatch(self) -> None:
        """Counts an update that did not lead to the published version."""
        self.num_digest_mismatches += 1
