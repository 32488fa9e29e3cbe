"""Waits for updates between two steps, for as long as they keep arriving."""

from __future__ import annotations

import logging
import time
from collections.abc import Callable
from typing import Final

from learner_client.core.progress import Reminder
from learner_client.state.exchange import Exchange
from learner_client.state.view import count_not_final
from learner_client.step.boundary import Boundary

_LOG = logging.getLogger("learner_client.learner")

PATIENCE_S: Final = 10.0
"""A wait without a timeout ends after a period of this many seconds in which nothing arrived."""


def catch_up_patiently(
    learner_id: str,
    boundary: Boundary,
    exchange: Exchange,
    until: Callable[[bool], bool],
    count_chunks: Callable[[], int],
) -> bool:
    """Repeats `Boundary.catch_up` while the learner is behind and chunks keep arriving."""
    reminder = Reminder(time.monotonic)
    while True:
        num_chunks = count_chunks()
        if boundary.catch_up(until, PATIENCE_S):
            return True
        is_behind = count_not_final(exchange) or not exchange.is_caught_up
        if count_chunks() == num_chunks or not is_behind:
            return False
        if reminder.is_due():
            text = "%s: updates are still arriving; the model is at global step %d"
            _LOG.info(text, learner_id, exchange.core.global_step)
