"""A learner's state in the run, as both threads see it, with its failure and its warnings.

The background thread drives it. `on_joined` follows each join, and `on_all_fragments_held` ends
the training thread's wait for ``synced``. From then on, `on_disconnected` and `on_connected`
alternate, and training ignores both. Only `fail` reaches the script: the next step raises its
error. A drain or the run's end arrives through `on_event`, from either thread or from SIGTERM.
"""

import contextlib
import logging
import threading
import time
from collections import deque
from collections.abc import Callable, Iterator
from concurrent.futures import Future
from typing import Final

from decoupled_diloco.errors import DilocoError, Reason
from decoupled_diloco.telemetry.logs import StartUp
from decoupled_diloco.v1.synchronizer_pb2 import LeaveResponse
from learner_client.core.connection import TRANSITIONS, Change, Event, State
from learner_client.core.progress import ProgressMeter
from learner_client.state.errands import Errands

_LOG = logging.getLogger("learner_client")

_FAILED_STATES = (State.FENCED, State.REFUSED)
_FINAL_STATES = (*_FAILED_STATES, State.FINISHED, State.DRAINING, State.LEFT)
_MAX_PENDING: Final = 16
_MAX_CHARACTERS: Final = 1000


class SharedConnection:
    """Tracks the connection, and logs its changes. Thread-safe.

    Args:
        on_change: called with every change of state, outside the lock.

    Attributes:
        state, online, reason, detail: as in `Change`.
        last_failure: the most recent error with its reason, even after a reconnection.
        failure: the error that ends this process's training, if any.
        synced: done once the learner holds every fragment, and training may start.
        join_progress: advances while the initial parameters or a peer's state are transferred.
        errands: runs the join's work on the script's objects, on the training thread.
        farewell: the leader's response to the leave, if one has arrived.
    """

    def __init__(self, learner_id: str, on_change: Callable[[Change], None] | None = None) -> None:
        self.state = State.JOINING
        self.online = False
        self.reason = "joining"
        self.detail = "not connected yet"
        self.last_failure = ""
        self.failure: DilocoError | None = None
        self.keeps_warnings = False
        self._warnings: deque[tuple[Reason, str]] = deque(maxlen=_MAX_PENDING)
        self.synced: Future[None] = Future()
        self.join_progress = ProgressMeter()
        self.errands = Errands()
        self.farewell: LeaveResponse | None = None
        self._data_wait = ""
        self._lock = threading.Lock()
        self._learner_id = learner_id
        self._past_outages_s = 0.0
        self._offline_since: float | None = None
        self._on_change = on_change
        self._start_up = StartUp()
        self._offline_log_level = logging.WARNING
        self._may_train: Callable[[], bool] = lambda: True

    @property
    def is_final(self) -> bool:
        """Whether the learner has ended its training, or has been told to."""
        return self.state in _FINAL_STATES

    @property
    def is_waiting_for_data(self) -> bool:
        """Whether the training waits for a data lease."""
        return bool(self._data_wait)

    @property
    def offline_s(self) -> float:
        """Total seconds without a synchronizer since the first connection. It never decreases."""
        with self._lock:
            return self._past_outages_s + self._measure_outage()

    def raise_if_failed(self) -> None:
        """Raises `failure`, if there is one."""
        if self.failure is not None:
            raise self.failure

    def on_event(self, event: Event, reason: str = "", detail: str = "") -> None:
        """Applies an event to the connection's state."""
        with self._changing():
            self._apply(event, reason, detail)

    def warn(self, reason: Reason, message: str) -> None:
        """Logs a warning, and queues it for the run's status. An empty message withdraws it."""
        if message:
            _LOG.warning("%s: %s: %s", self._learner_id, reason, message)
        self._warnings.append((reason, message[:_MAX_CHARACTERS]))  # An outage keeps the newest.

    def keep_warnings_for_leave(self) -> None:
        """Leaves the warnings to the ``Leave`` request. A closing report stream could lose them."""
        self.keeps_warnings = True

    def take_warnings(self) -> Iterator[tuple[Reason, str]]:
        """Removes and yields the warnings, oldest first. Only the background thread calls it."""
        while self._warnings:
            yield self._warnings.popleft()

    def on_joined(self, *, is_seeding: bool) -> None:
        """Records a successful join. The learner that seeds a new run uploads its weights next."""
        with self._changing():
            self._apply(Event.SEED_GRANTED if is_seeding else Event.JOINED)
            self._come_online()

    def on_connected(self) -> None:
        """Records that the synchronizer responded on a stream."""
        if not self.online:
            with self._changing():
                self._come_online()

    def on_disconnected(self, error: DilocoError) -> None:
        """Records a lost connection or a transient error. A repeated reason is no change."""
        self.record_failure(error)
        # While a fleet starts, a missing synchronizer is expected, and is logged at a low level.
        level = self._start_up.level(error.reason)
        with self._changing(level):
            self._apply(Event.LOST)
            if self.online:
                self._offline_since = time.monotonic()
            if is_change := self.online or self.reason != error.reason:
                self.online = False
                self.reason = str(error.reason)
                self.detail = error.message
        if is_change:
            # The reserve may run out before the learner notices that the leader is gone.
            self._log_data_wait(level)
        else:
            self.detail = error.message
            if level > self._offline_log_level:
                _LOG.log(level, "%s: still waiting for a synchronizer: %s", self._learner_id, error)
        self._offline_log_level = level

    def record_failure(self, error: DilocoError) -> None:
        """Records the error of a call that will be retried, in case the join times out first."""
        self.last_failure = f"{error.reason}: {error.message}"

    def record_wait(self, reason: str, detail: str) -> None:
        """Records what the learner is waiting for, and logs it once."""
        with self._changing():
            self.reason = reason
            self.detail = detail

    def on_quarantine(self, reason: str, seconds: float) -> None:
        """Records a quarantine. An empty ``reason`` ends it, but clears no other wait."""
        if reason:
            period = f" for {seconds:.0f} s" if seconds else ""
            detail = f"excluded{period}, training continues: {reason}"
            self.record_wait(str(Reason.QUARANTINED), detail)
        elif self.reason == Reason.QUARANTINED:
            self.record_wait("", "")

    def fail(self, error: DilocoError) -> None:
        """Records a permanent error, which the next step raises."""
        event = Event.FENCE if error.reason is Reason.FENCED else Event.REFUSE
        with self._changing():
            self.failure = error
            self._apply(event, str(error.reason), error.message)
        if not self.synced.done():
            self.synced.set_exception(error)

    def on_worker_ended(self) -> None:
        """Fails any wait for the initial parameters, because the background work has ended."""
        if not self.synced.done():
            why = f"the connection ended before the parameters came: {self.detail}"
            self.synced.set_exception(DilocoError(Reason.UNAVAILABLE, why))

    def hold_training_until(self, may_train: Callable[[], bool]) -> None:
        """Delays training until ``may_train`` returns True.

        Only `on_all_fragments_held` calls it, so call that method again when the answer changes.
        """
        self._may_train = may_train

    def on_all_fragments_held(self) -> None:
        """Lets training start once every fragment is held, unless a recovery is still pending."""
        if not self._may_train():
            return
        self.on_event(Event.SYNCED)
        if not self.synced.done():
            self.synced.set_result(None)

    def on_data_wait(self, detail: str) -> None:
        """Records why training waits for a data lease. An empty ``detail`` ends the wait."""
        self._data_wait = detail
        if self.online:
            self.record_wait("data" if detail else "", detail)
        else:
            self._log_data_wait(logging.WARNING)

    def _log_data_wait(self, level: int) -> None:
        if detail := self._data_wait:
            _LOG.log(level, "%s: training is waiting for data: %s", self._learner_id, detail)

    def _apply(self, event: Event, reason: str = "", detail: str = "") -> None:
        if (target := TRANSITIONS.get((self.state, event))) is not None:
            self.state = target
            self.reason = reason
            self.detail = detail

    def _come_online(self) -> None:
        self._start_up.end()
        if not self.online:
            self.online = True
            self.reason = self.detail = ""
            self._past_outages_s += self._measure_outage()
            self._offline_since = None

    def _measure_outage(self) -> float:
        return 0.0 if self._offline_since is None else time.monotonic() - self._offline_since

    @contextlib.contextmanager
    def _changing(self, fault_level: int = logging.WARNING) -> Iterator[None]:
        """Locks the block, then logs its change, at ``fault_level`` if it is a fault."""
        with self._lock:
            before = Change(self.state, self.online, self.reason, self.detail)
            yield
            change = Change(self.state, self.online, self.reason, self.detail)
        if change == before:
            return
        is_cut_off = not change.online and change.state is not State.LEFT
        is_fault = (
            is_cut_off or change.reason == Reason.QUARANTINED or change.state in _FAILED_STATES
        )
        level = fault_level if is_fault else logging.INFO
        mode = "online" if change.online else "offline"
        text = f"{self._learner_id}: {change.state}, {mode}"
        if change.reason:
            text += f", {change.reason}: {change.detail}"
        elif change.state is State.TRAINING and not change.online:
            text += ", training continues"
        _LOG.log(level, text)
        if self._on_change is not None:
            self._on_change(change)
