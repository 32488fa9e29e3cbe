"""One direction of a connection, and the order of simultaneous events."""

from __future__ import annotations

import random
from typing import Final

from diloco_fleet.planning.model import FleetModel
from diloco_fleet.planning.timeline import on_grid

TIMER: Final = -1
MESSAGE: Final = 0
STEP: Final = 1
"""Ranks for `Kernel.schedule`; steps and reports of learner i have STEP + i."""

_RETRANSMISSION_S: Final = 0.2  # Linux's minimum TCP retransmission delay, beyond a round trip


class Pipe:
    """Carries one message at a time, in order. A lost packet delays everything behind it.

    Attributes:
        latency_s: one-way latency, seconds.
        free_at: when everything sent so far has left, seconds.
    """

    __slots__ = ("_loss", "_rng", "free_at", "latency_s")

    def __init__(self, model: FleetModel, rng: random.Random) -> None:
        self._loss = model.loss
        self._rng = rng
        self.latency_s = on_grid(model.latency)
        self.free_at = 0.0

    def send(self, now: float, transfer_s: float = 0.0) -> float:
        """Occupies the link for ``transfer_s`` and returns when the last byte arrives."""
        while self._loss and self._rng.random() < self._loss:
            now += _RETRANSMISSION_S + 2 * self.latency_s
        self.free_at = (now if now > self.free_at else self.free_at) + transfer_s  # noqa: FURB136
        return self.free_at + self.latency_s
