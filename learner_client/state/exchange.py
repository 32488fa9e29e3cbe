"""The state that the training thread and the background thread share.

It changes only through its own methods. One lock guards the fields that must change together. The
lock is held only for a few assignments, never during a tensor copy, a network call or a wait. A
training step therefore never blocks on the network.

A fragment passes through it as follows:

- At a boundary, the training thread copies the fragments whose rounds are near. Each copy is a
  `Capture`, and its `Stamp` says when it was made.
- When the leader pulls, the background thread pushes the difference between the capture and its
  *base*, the published copy that was applied last.
- An update waits here until the next boundary writes it into the model.

A capture and its base must belong together, so applying an update drops the fragment's capture. If
the run *keeps steps*, a pushed capture is retained until its update, which then writes
``(now - pushed) + published``. A capture's buffer is reused only once it has been replaced or
dropped, no push reads it, and it is not retained.

``core`` keeps the counters and versions, and ``trace`` logs the steps and updates for a replay.
"""

from __future__ import annotations

import logging
import threading
from collections.abc import Callable, Mapping
from concurrent.futures import Future

from decoupled_diloco.errors import DilocoError, Reason
from decoupled_diloco.layout import Layout
from decoupled_diloco.layout.in_flight import most_retained
from decoupled_diloco.telemetry.logs import StartUp
from decoupled_diloco.v1.synchronizer_pb2 import LeaveResponse
from decoupled_diloco.values.endings import RunProgress
from decoupled_diloco.values.versions import Version
from learner_client.checkpoint.snapshots import SnapshotDirectory, SnapshotExchange
from learner_client.checkpoint.tracing import Tracer
from learner_client.compat.prefixes import NO_PREFIXES, Prefixes
from learner_client.core.connection import Change, Connection, Event, State
from learner_client.core.learner_core import AnswerDecline, LearnerCore, PullRequest, Stamp
from learner_client.core.pending import PendingUpdates
from learner_client.core.progress import ProgressMeter
from learner_client.core.reports import Signals, StepReport
from learner_client.core.retention import Retention
from learner_client.data.leased_data import LeasedData
from learner_client.data.leases.values import LeaseProgress
from learner_client.model.buffer_pool import BufferPool
from learner_client.model.captures import Capture, HostCapture, PushWork
from learner_client.model.handles import Published
from learner_client.state.grants import Grant, Update
from learner_client.state.totals import Counts
from learner_client.state.warnings import PendingWarnings

_LOG = logging.getLogger("learner_client")

_FAILED_STATES = (State.FENCED, State.REFUSED)
_FINAL_STATES = (*_FAILED_STATES, State.FINISHED, State.DRAINING, State.LEFT)


class Exchange:
    """Passes updates, fragment copies and reports between the two threads. Thread-safe.

    Args:
        learner_id: for log lines.
        on_change: called with every change of state, outside the lock.
        is_divided: whether copies lie on the ranks of an island, and need no buffer here.
        idle_seconds: returns for how long the training thread has shown no activity, if known.
        is_paused: returns whether that thread has a reason not to step.
    """

    def __init__(
        self,
        learner_id: str,
        *,
        on_change: Callable[[Change], None] | None = None,
        is_divided: bool = False,
        idle_seconds: Callable[[], float | None] = lambda: None,
        is_paused: Callable[[], bool] = lambda: False,
    ) -> None:
        self._lock = threading.Lock()
        self._update_offered = threading.Condition(self._lock)
        self._learner_id = learner_id
        self._on_change = on_change
        self._connection = Connection()
        self._start_up = StartUp()
        self._offline_log_level = logging.WARNING
        self._pending: PendingUpdates[Update] = PendingUpdates()
        self._captures: dict[int, Capture] = {}
        self._retained: Retention[Capture] = Retention()
        self._overwritten_at_step = -1
        self._bases: dict[int, Published] = {}
        self._newest_versions: dict[int, Version] = {}
        self._core: LearnerCore | None = None
        self._buffers = BufferPool(most=0)
        self._failure: DilocoError | None = None
        self._final_global_step = 0  # 0 until the leader has announced the run's end.
        self._run_tokens = 0
        self.grant: Grant | None = None
        self.layout: Layout | None = None
        self.prefixes = NO_PREFIXES
        """The wrapper's prefixes, such as ``module.``, under which the run knows the tensors."""
        self.counts = Counts()
        self.warnings = PendingWarnings()
        self.signals = Signals()
        self.trace = Tracer()
        self.snapshots = SnapshotExchange()
        self.synced: Future[None] = Future()
        """Done once the learner holds every fragment, and training may start."""
        self.join_progress = ProgressMeter()
        """Advances while the initial parameters or a peer's inner state are transferred."""
        self.is_divided = is_divided
        self.is_caught_up = False
        self.is_waiting_for_data = False
        self.pushed_global_step = 0
        """The round of the newest push that has begun."""
        self.farewell: LeaveResponse | None = None
        """The leader's response to the leave, if one has arrived."""
        self.non_finite_step = -1
        """The local step of the newest copy that the synchronizer refused as not finite."""
        self._is_void = False
        """Whether the next boundary must discard the training that no round has merged."""
        self._withheld_step = -1
        self.data = LeasedData(
            is_over=self._is_over,
            failure=lambda: self.failure,
            on_wait=self._on_data_wait,
            warn=self.warn,
        )
        self.data.on_hand_out = self.trace.handed_out
        self._may_train: Callable[[], bool] = lambda: True
        self.idle_seconds = idle_seconds
        self.is_paused = is_paused

    # -- both threads ----------------------------------------------------------------------

    @property
    def core(self) -> LearnerCore:
        """The bookkeeping, available after the first join. Read-only outside this class."""
        assert self._core is not None, "not joined yet"
        return self._core

    @property
    def connection(self) -> Connection:
        """State of the connection. Read-only outside this class."""
        return self._connection

    @property
    def failure(self) -> DilocoError | None:
        """The error that ends this process's training, if any."""
        return self._failure

    @property
    def run_progress(self) -> RunProgress:
        """The run's progress as of the newest applied update."""
        if self.grant is None:
            return RunProgress()
        settings = self.grant.settings
        # Both are 0 in a run of a token budget, until the leader ends it.
        last_step = settings.total_global_steps or self._final_global_step
        branch_step, branch_tokens = self.grant.branch_point  # Where it forked from another run.
        return RunProgress(
            global_step=self.core.global_step,
            last_step=last_step,
            num_tokens=self._run_tokens,
            total_tokens=settings.total_tokens,
            branch_step=branch_step,
            branch_tokens=branch_tokens,
        )

    @property
    def bases(self) -> dict[int, Published]:
        """The last applied published copy of each fragment."""
        with self._lock:
            return dict(self._bases)

    def merged_copy(self, fragment: int, version: Version) -> Capture | None:
        """Returns the pushed copy whose later steps an update keeps, or None if it overwrites them.

        The copy stays intact until the training thread makes its next copies.
        """
        with self._lock:
            pushed = self._retained.merged_into(fragment, version)
        # No push follows the run's last round, so there is nothing to keep the steps for.
        if pushed is None or 0 < self.run_progress.last_step <= version.global_step:
            return None
        return pushed

    def notify(self, change: Change | None, fault_level: int = logging.WARNING) -> None:
        """Logs a state change, at ``fault_level`` if it is a fault, and calls ``on_change``.

        A ``change`` of None means that an event has changed nothing.
        """
        if change is None:
            return
        self.counts.offline.update(online=change.online)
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

    def warn(self, reason: Reason, message: str) -> None:
        """Logs a warning, and queues it for the run's status and report."""
        _LOG.warning("%s: %s: %s", self._learner_id, reason, message)
        self.warnings.add(reason, message)

    def keep_snapshots_in(self, directory: SnapshotDirectory | None) -> None:
        """Sets where this learner writes its checkpoints for snapshots, before it joins."""
        self.snapshots.directory = directory

    def on_event(self, event: Event, reason: str = "", detail: str = "") -> None:
        """Applies an event to the connection's state."""
        with self._lock:
            change = self._connection.on_event(event, reason, detail)
        self.notify(change)

    # -- background thread -----------------------------------------------------------------

    def adopt_prefixes(self, prefixes: Prefixes) -> None:
        """Records the prefixes that precede the model's names in the run."""
        self.prefixes = prefixes

    def hold_training_until(self, may_train: Callable[[], bool]) -> None:
        """Delays training until ``may_train`` returns True.

        Only `on_all_fragments_held` asks it, so call that again once the answer has changed.
        """
        self._may_train = may_train

    def begin(self, core: LearnerCore, layout: Layout, bases: Mapping[int, Published]) -> None:
        """Installs the layout and the bookkeeping after the first join."""
        with self._lock:
            self._core = core
            self.layout = layout
            self._bases = dict(bases)
            self._newest_versions = core.versions
            # A due fragment needs two buffers: a new capture is filled before the old is dropped.
            self._buffers = BufferPool(most=2 * len(core.due.now()))

    def on_joined(self, grant: Grant) -> None:
        """Records a successful join."""
        self.snapshots.joined(grant.term, grant.snapshot)
        self.data.begin(grant.settings, grant.sources)
        with self._lock:
            # A restored learner may need no update, and then learns the run's tokens only here.
            if self.grant is None:
                self._run_tokens = grant.num_tokens
            self._final_global_step = grant.global_step if grant.is_final else 0
            self.grant = grant
            self.core.joined(
                term=grant.term, local_step=grant.local_step, global_step=grant.global_step
            )
            self.trace.joined(self.core.local_step)
            # The learner that seeds a new run uploads its initial weights.
            event = Event.SEED_GRANTED if grant.seed else Event.JOINED
            change = self._connection.on_event(event)
            came_online = self._connection.up()
        self.notify(came_online or change)

    def on_last_step(self, global_step: int) -> None:
        """Records that the leader has committed the run's last global step."""
        self._final_global_step = global_step

    def on_connected(self) -> None:
        """Records that the synchronizer responded on a stream."""
        if self._connection.online:
            return
        with self._lock:
            change = self._connection.up()
        self._start_up.end()
        self.notify(change)

    def on_disconnected(self, error: DilocoError) -> None:
        """Records a lost connection or a transient error."""
        with self._lock:
            self._connection.on_event(Event.LOST)
            change = self._connection.down(error.reason, error.message)
        # While a fleet starts, a missing synchronizer is expected, and is logged at a low level.
        level = self._start_up.level(error.reason)
        if change is None and level > self._offline_log_level:
            _LOG.log(level, "%s: still waiting for a synchronizer: %s", self._learner_id, error)
        self._offline_log_level = level
        self.notify(change, level)

    def record_failure(self, error: DilocoError) -> None:
        """Records the error of a call that will be retried, in case the join times out first."""
        with self._lock:
            self._connection.record_failure(error.reason, error.message)

    def record_wait(self, reason: str, detail: str) -> None:
        """Records what the learner is waiting for, and logs it once."""
        with self._lock:
            change = self._connection.waits(reason, detail)
        self.notify(change)

    def fail(self, error: DilocoError) -> None:
        """Records a permanent error, which the next step raises."""
        event = Event.FENCE if error.reason is Reason.FENCED else Event.REFUSE
        with self._lock:
            self._failure = error
            change = self._connection.on_event(event, str(error.reason), error.message)
        self.notify(change)
        if not self.synced.done():
            self.synced.set_exception(error)

    def on_left(self, response: LeaveResponse) -> None:
        """Records the leader's response to the leave."""
        self.farewell = response

    def on_worker_ended(self) -> None:
        """Fails any wait for the initial parameters, because the background work has ended."""
        if not self.synced.done():
            self.synced.set_exception(
                DilocoError(
                    Reason.UNAVAILABLE,
                    f"the connection ended before the parameters came: {self._connection.detail}",
                )
            )

    def on_watch_ended(self) -> None:
        """Records that updates may be missed from now on, until a new stream has caught up."""
        self.is_caught_up = False

    def on_caught_up(self) -> None:
        """Records that all updates from before the stream opened have been offered."""
        if not self.is_caught_up:
            self.snapshots.confirm(self._newest_versions)
        self.is_caught_up = True

    def on_digest_mismatch(self) -> None:
        """Counts an update that did not lead to the published version."""
        self.counts.num_digest_mismatches += 1

    def count_bytes(self, *, up: int = 0, down: int = 0) -> None:
        """Counts the payload bytes of pushes and updates."""
        self.counts.bytes_up += up
        self.counts.bytes_down += down

    def offer(self, update: Update) -> None:
        """Queues an update for the next boundary, unless the fragment already has that version."""
        self.snapshots.confirm({update.fragment: update.version})
        with self._lock:
            self.counts.num_updates += 1
            self.core.observe(update.version)
            if self._newest_versions.get(update.fragment) == update.version:
                # A checkpoint may have restored the version without its values, which pushes need.
                self._bases.setdefault(update.fragment, update.vector)
                return
            self._newest_versions[update.fragment] = update.version
            self._pending.offer(update.fragment, update)
            self._update_offered.notify_all()

    def on_all_fragments_held(self) -> None:
        """Lets training start once every fragment is held, unless a recovery is still pending."""
        if not self._may_train():
            return
        with self._lock:
            change = self._connection.on_event(Event.SYNCED)
        self.notify(change)
        if not self.synced.done():
            self.synced.set_result(None)

    def answer_pull(self, pull: PullRequest) -> PushWork | AnswerDecline:
        """Returns the capture and the base with which to answer a pull, or the reason to decline.

        The caller must `release` the capture once it has encoded the push.
        """
        with self._lock:
            answer = self.core.pull(pull)
            if isinstance(answer, AnswerDecline):
                self.counts.declined[str(answer.reason)] += 1
                return answer
            capture = self._captures[pull.fragment]
            assert capture.stamp is answer.stamp, "the newest copy is the one that is stamped"
            capture.num_readers += 1
            self.pushed_global_step = pull.global_step
            self._retain(capture, pull)
            return PushWork(answer=answer, capture=capture, base=self._bases[pull.fragment])

    def release(self, capture: Capture) -> None:
        """Releases a copy that a push has finished reading."""
        with self._lock:
            capture.num_readers -= 1
            self._recycle(capture)

    def on_push_result(self, stamp: Stamp, *, accepted: bool, outcome: str) -> None:
        """Records the outcome of a push."""
        with self._lock:
            self.counts.pushes[outcome] += 1
            if accepted:
                self.core.accepted(stamp)
            elif outcome == Reason.NON_FINITE:
                self.non_finite_step = max(self.non_finite_step, stamp.local_step)

    def on_push_merged(self, work: PushWork) -> None:
        """Records that a round has accepted this capture, so that its update may keep steps.

        Do not call it for a duplicate, where the round may have taken an earlier capture instead.
        """
        pull = work.answer.pull
        with self._lock:
            self._retained.on_accepted(
                pull.fragment, work.capture, term=pull.term, global_step=pull.global_step
            )

    def take_report(self) -> StepReport | None:
        """Takes the pending report."""
        with self._lock:
            return self.core.take_report()

    def give_back(self, report: StepReport) -> None:
        """Puts back a report that could not be sent."""
        with self._lock:
            self.core.give_back(report)

    def on_schedule(
        self, global_step: int, fragments: tuple[int, ...], *, is_lockstep: bool = False
    ) -> None:
        """Records the synchronizer's schedule of upcoming fragments."""
        with self._lock:
            self.core.due.scheduled(global_step, fragments, is_lockstep=is_lockstep)

    # -- training thread, in this order ----------------------------------------------------

    def record_signals(self, signals: Signals) -> None:
        """Records this step's observations, such as the learning rate, for the next reports."""
        self.signals = signals

    def count_step(self, num_tokens: int) -> list[Update]:
        """Counts a step and takes the pending updates, in order."""
        with self._lock:
            self.core.count(num_tokens)
            self.trace.stepped()
            return self._pending.take()

    def take_updates(self) -> list[Update]:
        """Takes the pending updates without a step."""
        with self._lock:
            return self._pending.take()

    def wait_for_updates(self, timeout_s: float) -> None:
        """Blocks until an update is pending or the time is up. A step never calls this."""
        with self._update_offered:
            self._update_offered.wait_for(lambda: len(self._pending), timeout_s)

    def on_update_applied(self, update: Update, pushed: Stamp | None = None) -> None:
        """Records that an update was written into the model, and makes it the fragment's base.

        ``pushed`` stamps the capture whose later steps the update kept. It is None if it overwrote
        them.
        """
        self.snapshots.applied(update.version)
        self.trace.applied(update.fragment, update.version, pushed.local_step if pushed else 0)
        with self._lock:
            self.counts.num_applied += 1
            self._run_tokens = update.num_tokens
            self._drop_capture(update.fragment)
            self._drop_retained(update.fragment)
            self._bases[update.fragment] = update.vector
            self.core.applied(update.fragment, update.version, pushed)

    def on_model_overwritten(self) -> None:
        """Records that the whole model was reset to the published copy.

        ``now - pushed`` would now include the reset, so no capture up to this step may be retained.
        """
        self.trace.discarded()
        with self._lock:
            self._overwritten_at_step = self.core.local_step
            for fragment in self._bases:
                self._drop_retained(fragment)

    def withhold_step(self) -> None:
        """Makes no copies of the step that is about to be counted. A later push has its work."""
        with self._lock:
            self._withheld_step = self.core.local_step + 1

    def prepare_captures(self) -> list[Capture]:
        """Returns an empty capture for each fragment that this boundary must copy.

        The caller fills them and passes them to `offer_copy`. Captures that are no longer due are
        dropped.
        """
        with self._lock:
            is_withheld = self.core.local_step == self._withheld_step
            due = () if is_withheld else self.core.to_copy(keeps_steps=self._keeps_steps)
            for fragment in self._captures.keys() - set(self.core.due.now()):
                self._drop_capture(fragment)
            return [self._allocate_capture(fragment) for fragment in due]

    def offer_copy(self, capture: Capture) -> None:
        """Makes a copy available to pushes. An incomplete copy must have its ``wait`` set."""
        with self._lock:
            if self._is_void:  # `void_progress` was called while the copy was being made.
                capture.is_current = False
                self._recycle(capture)
                return
            self._drop_capture(capture.stamp.fragment)
            self._captures[capture.stamp.fragment] = capture
            self.core.copied(capture.stamp)

    def report(
        self,
        *,
        num_tokens: int,
        loss: float | None,
        step_s: float,
        overhead_s: float,
        progress: LeaseProgress,
    ) -> None:
        """Queues this step's report."""
        with self._lock:
            self.counts.count_step(num_tokens, loss)
            self.core.report(
                num_tokens=num_tokens,
                loss=loss,
                step_s=step_s,
                overhead_s=overhead_s,
                data_lease_id=progress.lease_id,
                data_position=progress.position,
                data_places=progress.named,
            )

    # -- leased data -----------------------------------------------------------------------

    def on_leases_lost(self) -> None:
        """Voids the unmerged progress, because its samples were reassigned to other learners."""
        self.data.lost()
        with self._lock:
            if self._core is not None:  # A snapshot's leases may be lost before the first join.
                self._core.forget_places()  # How far those leases had been read.
        self.void_progress()

    def void_progress(self) -> None:
        """Stops pushing copies. The next boundary resets the model to the published copy."""
        with self._lock:
            self._is_void = True
            for fragment in list(self._captures):
                self._drop_capture(fragment)

    def is_void(self, progress: LeaseProgress) -> bool:
        """Whether this boundary must discard the progress since the last updates."""
        return self._is_void or progress.is_lost

    def on_progress_discarded(self) -> None:
        """Records that the model was reset to the published copy."""
        with self._lock:
            self._is_void = False
            for fragment in self._bases:
                self._drop_capture(fragment)
                self.core.counters.applied(fragment)  # Resets its count of unmerged work.

    def _is_over(self) -> bool:
        return self._connection.state in _FINAL_STATES or self.run_progress.is_complete

    def _on_data_wait(self, detail: str) -> None:
        """Records why training waits for a data lease. An empty ``detail`` ends the wait."""
        self.is_waiting_for_data = bool(detail)
        if self._connection.online:
            self.record_wait("data" if detail else "", detail)
        elif detail:
            _LOG.warning("%s: training is waiting for data: %s", self._learner_id, detail)

    # -- under the lock --------------------------------------------------------------------

    @property
    def _keeps_steps(self) -> bool:
        return self.grant is not None and self.grant.settings.keeps_delayed_steps

    def _allocate_capture(self, fragment: int) -> Capture:
        assert self.layout is not None, "not joined yet"
        stamp = self.core.stamp(fragment)
        size = self.layout.fragments[fragment].num_elements
        if self.is_divided:  # An island's ranks hold the values.
            return Capture(stamp=stamp, may_be_kept=self._keeps_steps)
        buffer = self._buffers.take(size)
        return HostCapture(stamp=stamp, buffer=buffer, vector=buffer.narrow(0, 0, size))

    def _drop_capture(self, fragment: int) -> None:
        capture = self._captures.pop(fragment, None)
        if capture is not None:
            self.core.forget(fragment)
            capture.is_current = False
            self._recycle(capture)

    def _retain(self, capture: Capture, pull: PullRequest) -> None:
        """Holds a pushed capture until its update, if the run keeps steps and there is room."""
        self._drop_retained(pull.fragment)
        if self.grant is None or not self.grant.settings.keeps_delayed_steps:
            return
        # It grows with the rounds in flight, and with those that one step of this learner serves.
        limit = most_retained(self.grant.settings.overlap, self.core.due.span)
        has_room = len(self._retained) < limit
        is_after_reset = capture.stamp.local_step > self._overwritten_at_step
        if has_room and capture.may_be_kept and is_after_reset:
            capture.num_readers += 1  # Keeps its buffer from being reused.
            self._retained.add(pull.fragment, capture, term=pull.term, global_step=pull.global_step)

    def _drop_retained(self, fragment: int) -> None:
        if (capture := self._retained.drop(fragment)) is not None:
            capture.num_readers -= 1
            self._recycle(capture)

    def _recycle(self, capture: Capture) -> None:
        """Returns a capture's buffer to the pool, if nothing can use it any more."""
        is_unused = not capture.is_current and not capture.num_readers
        # With ``wait`` set, a copy from the device is pending, and the thread of a cancelled push
        # may yet complete it into this buffer.
        if is_unused and isinstance(capture, HostCapture) and capture.wait is None:
            self._buffers.give(capture.buffer)
