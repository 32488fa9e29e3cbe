"""A learner's wait at a meeting: after a pass of its script, or when the run's budget is spent.

The training thread has no batch left, so no step boundary will come. It therefore does a boundary's
work here, again and again: it writes updates, and copies the fragments that have unpushed steps.
The leader pulls these without a new step, which is the *last sync*. The wait ends when the leader
says so, or when it leases samples that another learner has lost. A learner that is drained has a
last sync too, but meets no other.
"""

import logging
import math
import time
from collections.abc import Callable
from enum import StrEnum
from typing import Final

from learner_client.core.progress import Reminder
from learner_client.data.leased_data import LeasedData
from learner_client.data.leases.values import LAST_MEETING, Rest
from learner_client.state.exchange import Exchange

_LOG: Final = logging.getLogger("learner_client")

_ASK_EVERY_S: Final = 0.05
_STALLED_S: Final = 2.0


class Outcome(StrEnum):
    """Why a rest has ended."""

    MET = "met"
    LEASED = "leased"
    STOPPED = "stopped"


def rest(
    exchange: Exchange,
    data: LeasedData,
    cross: Callable[[], None],
    *,
    is_last: bool,
    offline_s: float | None,
) -> Outcome:
    """Waits at the script's next meeting.

    Args:
        exchange: shared with the background thread.
        data: carries the learner's place to the leader.
        cross: does the work of a boundary, and serves a snapshot or a peer that restarts.
        is_last: whether the script has ended.
        offline_s: how long the leader may be unreachable; None for ever.

    Raises:
        DilocoError: the error that ended this learner's training.
    """
    meeting = LAST_MEETING if is_last else data.goals.num_met + 1
    patience_s = math.inf if offline_s is None else offline_s
    may_train = not (is_last or exchange.run_progress.is_spent)
    num_leases = data.status.num_leases
    incarnation = None
    online_at = time.monotonic()
    reminder = Reminder(time.monotonic)
    has_met = False
    try:
        while not has_met:
            exchange.connection.raise_if_failed()
            view = exchange.view
            online_at = time.monotonic() if exchange.connection.online else online_at
            if view.finished or view.draining or time.monotonic() > online_at + patience_s:
                return Outcome.STOPPED
            if may_train and data.status.num_leases > num_leases:
                return Outcome.LEASED
            if view.incarnation != incarnation:  # The last report may have gone to a lost leader.
                incarnation = view.incarnation
                exchange.repeat_report()
            cross()
            data.ask(Rest(meeting, view.local_step, exchange.list_owed()))
            if reminder.is_due():
                _LOG.info("this site has trained its part, and waits for the others")
            exchange.wait_for_updates(_ASK_EVERY_S)
            met_at = data.goals.met_at
            has_met = met_at is not None and exchange.holds_updates_to(met_at)
    finally:
        data.end_rest(has_met=has_met)
    return Outcome.MET


def deliver(exchange: Exchange, data: LeasedData, cross: Callable[[], None], most_s: float) -> None:
    """Holds the last sync of a learner that is drained, until it stalls or ``most_s`` are over."""
    began = moved_at = time.monotonic()
    connection = exchange.connection
    global_step = exchange.view.global_step
    while connection.online and connection.failure is None:
        cross()
        view = exchange.view
        owed = exchange.list_owed()
        now = time.monotonic()
        if view.global_step != global_step:
            global_step = view.global_step
            moved_at = now
        is_done = view.finished or not (owed or global_step < exchange.pushed_global_step)
        if is_done or now > min(began + most_s, moved_at + _STALLED_S):
            return
        data.ask(Rest(0, view.local_step, owed))
        exchange.wait_for_updates(_ASK_EVERY_S)
