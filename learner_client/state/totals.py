"""Counters for a learner's status and metrics."""

from collections import Counter
from dataclasses import dataclass, field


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

    def count_bytes(self, *, up: int = 0, down: int = 0) -> None:
        """Counts the payload bytes of pushes and updates."""
        self.bytes_up += up
        self.bytes_down += down

    def on_digest_mismatch(self) -> None:
        """Counts an update that did not lead to the published version."""
        self.num_digest_mismatches += 1
