"""The fragments and reports that the training thread and the background thread share.

`Exchange` changes only through its own methods. One lock guards the fields that must change
together. The lock is held only for a few assignments, never during a tensor copy, a network call or
a wait. A training step therefore never blocks on the network.

A fragment passes through it as follows:

- At a boundary, the training thread copies the fragments whose rounds are near. Each copy is a
  `Capture`, and its `Stamp` says when it was made.
- When the leader pulls, the background thread pushes the difference between the capture and its
  *base*, the published copy that was applied last.
- An update waits here until a boundary writes it into the model. That is the next one, unless the
  outcome of a push of its fragment is open.

A capture and its base must belong together, so applying an update drops the fragment's capture. If
the run *keeps steps*, the update leaves the learner its unpushed work; see `retention`.

``core`` keeps the counters and versions. ``trace`` logs the steps and updates for a replay, and
counts a step under the same lock as ``core``. ``connection`` is the learner's state in the run.
"""

import threading
from collections import Counter
from collections.abc import Callable, Container, Mapping
from typing import Any

from decoupled_diloco.errors import Reason, conflict
from decoupled_diloco.layout import Layout
from decoupled_diloco.layout.in_flight import most_retained
from decoupled_diloco.values.endings import RunProgress
from decoupled_diloco.values.versions import Version
from learner_client.checkpoint.tracing import Tracer
from learner_client.compat.prefixes import NO_PREFIXES, Prefixes
from learner_client.core.connection import Change, State
from learner_client.core.learner_core import LearnerCore, PendingUpdates, PullRequest, Stamp
from learner_client.core.reports import Signals, StepReport
from learner_client.data.leases.values import LeaseProgress
from learner_client.model.handles import Capture, Kept, Published, PushWork
from learner_client.state.captures import CaptureStore
from learner_client.state.connection import SharedConnection
from learner_client.state.grants import Grant, Update, View
from learner_client.state.totals import Counts


class Exchange:
    """Passes updates, fragment copies and reports between the two threads. Thread-safe.

    Args:
        on_change: called with every change of state, outside the lock.
        is_divided: whether an island's ranks hold the copies, so that no buffer is needed here.

    Attributes:
        layout, core: exist once ``has_layout`` is True. The core is read-only outside this class.
    """

    layout: Layout
    core: LearnerCore
    _captures: CaptureStore

    def __init__(
        self,
        learner_id: str,
        *,
        on_change: Callable[[Change], None] | None = None,
        is_divided: bool = False,
    ) -> None:
        self.learner_id = learner_id
        self._lock = threading.Lock()
        self._update_offered = threading.Condition(self._lock)
        self._pending: PendingUpdates[Update] = PendingUpdates()
        self._bases: dict[int, Published] = {}
        self._newest_versions: dict[int, Version] = {}
        self.last_grant: Grant | None = None
        self.has_layout = False
        self.run_progress = RunProgress()
        """The run's progress as of the newest applied update."""
        self.may_wait = False
        """Whether a thread of its own brings the updates, so that training can wait for them."""
        self.is_fine_tuning = False
        self._scheduled_step = 0
        """The newest schedule's paced step. Like an update, it takes effect at a boundary."""
        self.prefixes = NO_PREFIXES
        """The wrapper's prefixes, such as ``module.``, under which the run knows the tensors."""
        self.counts = Counts()
        self.connection = SharedConnection(learner_id, on_change)
        self.signals = Signals()
        """The last step's observations, such as the learning rate, for the next reports."""
        self.trace = Tracer()
        self.is_divided = is_divided
        self.is_caught_up = False
        self.pushed_global_step = 0
        """The round of the newest push that has begun."""
        self.non_finite_step = -1
        """The local step of the newest copy that the synchronizer refused as not finite."""
        self._is_void = False
        """Whether the next boundary must discard the training that no round has merged."""
        self._withheld_step = -1

    # -- both threads ----------------------------------------------------------------------

    @property
    def grant(self) -> Grant:
        """The response to the newest join. Raises ``CONFIG_CONFLICT`` before the first."""
        if self.last_grant is None:
            raise conflict(
                "the learner has not joined; enter it first, and call this inside 'with learner:'"
            )
        return self.last_grant

    @property
    def view(self) -> View:
        """The present state. Raises ``CONFIG_CONFLICT`` before the join."""
        grant = self.grant
        progress = self.run_progress
        return View(
            finished=self.is_finished,
            draining=self.connection.state is State.DRAINING,
            global_step=progress.global_step,
            progress=progress,
            local_step=self.core.local_step,
            shard=grant.shard,
            incarnation=grant.incarnation,
            settings=grant.settings,
        )

    @property
    def is_finished(self) -> bool:
        """Whether the run is complete."""
        return self.connection.state is State.FINISHED or self.run_progress.is_complete

    def count_not_final(self) -> int:
        """Counts the fragments that lack their last update; 0 while the run goes on."""
        if not self.is_finished:
            return 0
        # The n fragments are merged in turn, so a fragment is final if its version comes from the
        # run's last n rounds. All are checked, because updates may arrive out of order.
        versions = self.core.versions.values()
        last_step = self.run_progress.last_step
        num_last_rounds = min(last_step, len(versions))
        num_final = sum(version.global_step > last_step - num_last_rounds for version in versions)
        return max(num_last_rounds - num_final, 0)

    @property
    def bases(self) -> dict[int, Published]:
        """The last applied published copy of each fragment."""
        with self._lock:
            return dict(self._bases)

    def pushed_copy(self, fragment: int) -> Capture | None:
        """Returns the capture that the fragment's next update will probably subtract."""
        with self._lock:
            return self._captures.retained.copy_of(fragment)

    # -- background thread -----------------------------------------------------------------

    def adopt_prefixes(self, prefixes: Prefixes) -> None:
        """Records the prefixes that precede the model's names in the run."""
        self.prefixes = prefixes

    def allow_waiting(self) -> None:
        """Sets `may_wait`, before the first join."""
        self.may_wait = True

    def begin(self, core: LearnerCore, layout: Layout, bases: Mapping[int, Published]) -> None:
        """Installs the layout and the bookkeeping after the first join."""
        with self._lock:
            self.core = core
            self.layout = layout
            self._bases = dict(bases)
            self._newest_versions = core.versions
            self._captures = CaptureStore(core, layout, is_divided=self.is_divided)
            self.has_layout = True

    def on_joined(self, grant: Grant) -> None:
        """Records a successful join."""
        with self._lock:
            last_grant = self.last_grant
            if last_grant is not None and last_grant.origin.is_discarded_by(grant.origin):
                self._distrust_all()
                self._captures.on_model_overwritten()
            self._drop_lost_pushes(grant.term, grant.global_step - grant.num_rounds_of_term)
            self.last_grant = grant
            self.core.joined(
                term=grant.term, local_step=grant.local_step, global_step=grant.global_step
            )
            self.trace.joined(self.core.local_step)
            final_step = grant.global_step if grant.is_final else 0
            self._renew_progress(
                # With a token budget, this is 0 until the leader ends the run.
                last_step=grant.settings.total_global_steps or final_step,
                # A restored learner may need no update, and then learns the run's tokens only here.
                num_tokens=(grant if last_grant is None else self.run_progress).num_tokens,
                total_tokens=grant.settings.total_tokens,
                branch_step=grant.branch_point[0],
                branch_tokens=grant.branch_point[1],
            )
        self.connection.on_joined(is_seeding=grant.seed)

    def on_last_step(self, global_step: int) -> None:
        """Records that the leader has committed the run's last global step."""
        with self._lock:
            self._renew_progress(last_step=self.grant.settings.total_global_steps or global_step)

    def on_schedule_decided(self, *, is_own: bool) -> None:
        """Records whether the leader takes this branch's data for new."""
        if is_own != self.run_progress.has_own_schedule:
            with self._lock:
                self._renew_progress(has_own_schedule=is_own)

    def on_samples_counted(self, num_samples: int, total: int, own: int = 0) -> None:
        """Records the progress of a run whose length is the script's. Either thread may call it."""
        with self._lock:
            self._renew_progress(num_samples=num_samples, total_samples=total, own_samples=own)

    def on_watch_ended(self) -> None:
        """Records that updates may be missed from now on, until a new stream has caught up."""
        self.is_caught_up = False

    def on_caught_up(self, confirm: Callable[[Mapping[int, Version]], None]) -> None:
        """Records that all updates from before the stream opened have been offered.

        Args:
            confirm: called once per stream, with the newest version of each fragment.
        """
        if not self.is_caught_up:
            confirm(self._newest_versions)
        self.is_caught_up = True

    def offer(self, update: Update) -> None:
        """Queues an update for the next boundary, unless the fragment already has that version."""
        with self._lock:
            self.counts.num_updates += 1
            self.core.observe(update.version)
            if self._newest_versions.get(update.fragment) == update.version:
                # A checkpoint may have restored the version without its values, which pushes need.
                self._bases.setdefault(update.fragment, update.vector)
                return
            # No join has told of its term, if that came and went while the learner was away.
            self._drop_lost_pushes(update.version.term, update.version.global_step - 1)
            self._newest_versions[update.fragment] = update.version
            self._pending.offer(update.fragment, update)
            self._update_offered.notify_all()

    def answer_pull(self, pull: PullRequest) -> PushWork | Reason:
        """Returns the capture and the base with which to answer a pull, or the reason to decline.

        The caller must `release` the capture once it has encoded the push, and call `on_push_ended`
        in any case.
        """
        with self._lock:
            repeated = self._captures.to_repeat(pull)
            stamp = None if repeated is None else repeated.stamp
            answer = self._captures.retained.answer(self.core, pull, self._most_retained(), stamp)
            if isinstance(answer, Reason):
                self.counts.declined[str(answer)] += 1
                return answer
            capture = self._captures.begin_push(pull, self._most_retained())
            assert capture.stamp is answer.stamp, "the answer describes this copy"
            self.pushed_global_step = pull.global_step
            return PushWork(answer=answer, capture=capture, base=self._bases[pull.fragment])

    def release(self, capture: Capture) -> None:
        """Releases a copy that a push has finished reading."""
        with self._lock:
            self._captures.release(capture)

    def on_push_ended(self, fragment: int) -> None:
        """Records that a push is no longer in flight, so that no update waits for it."""
        with self._lock:
            self._captures.retained.unanswered -= Counter([fragment])

    def on_push_result(self, stamp: Stamp, *, accepted: bool, outcome: str) -> None:
        """Records the outcome of a push."""
        with self._lock:
            self.counts.pushes[outcome] += 1
            if accepted:
                self.core.accepted(stamp)
            elif outcome == Reason.NON_FINITE:
                self.non_finite_step = max(self.non_finite_step, stamp.local_step)

    def on_push_rejected(self, work: PushWork, *, is_harmful: bool) -> None:
        """Records that no round merges a push. The next update keeps its work, unless harmful."""
        stamp = work.answer.stamp
        with self._lock:
            if not self.core.is_on_base(stamp):
                return  # An update has come since, and has taken the push for merged.
            retained = self._captures.retained
            # Two pushes may share a copy, if a round has pulled again what was pushed early.
            is_needed = retained.awaits_later_push(work.answer.pull)
            if retained.copy_of(stamp.fragment) is work.capture and not is_needed:
                self._captures.drop_retained(stamp.fragment)
            retained.on_dropped(work.answer.pull)
            if retained.is_unpushed(stamp.fragment):
                self.core.counters.undo_acceptance(stamp.fragment)
            if is_harmful:
                retained.distrust(stamp.fragment)

    def distrust_work(self) -> None:
        """Lets each fragment's next update overwrite the work that no push has delivered."""
        with self._lock:
            self._distrust_all()

    def take_report(self) -> StepReport | None:
        """Takes the pending report."""
        with self._lock:
            return self.core.take_report()

    def give_back(self, report: StepReport) -> None:
        """Puts back a report that could not be sent."""
        with self._lock:
            self.core.give_back(report)

    def on_schedule(
        self,
        global_step: int,
        fragments: tuple[int, ...],
        *,
        is_lockstep: bool = False,
        paced_step: int = 0,
    ) -> None:
        """Records the synchronizer's schedule of upcoming fragments."""
        with self._lock:
            self.core.due.scheduled(global_step, fragments, is_lockstep=is_lockstep)
            self._scheduled_step = paced_step

    # -- training thread, in this order ----------------------------------------------------

    def claim_fine_tuning(self) -> None:
        """Has the reports state that the weights look trained, or that a branch's data is new."""
        self.is_fine_tuning = True

    def record_signals(self, signals: Signals) -> None:
        """Records this step's observations for the next reports."""
        self.signals = signals

    def count_step(self, num_tokens: int) -> list[Update]:
        """Counts a step and takes the pending updates, in order."""
        with self._lock:
            self.core.count(num_tokens)
            self.trace.stepped()
            self._follow_pace()
            return self._pending.take(but=self._undecided)

    def take_updates(self) -> list[Update]:
        """Takes the pending updates without a step."""
        with self._lock:
            self._follow_pace()
            return self._pending.take()

    def wait_for_updates(self, timeout_s: float) -> None:
        """Blocks until an update is pending or the time is up. A step never calls this."""
        with self._update_offered:
            self._update_offered.wait_for(lambda: len(self._pending), timeout_s)

    def begin_update(self, update: Update) -> Kept | None:
        """Returns the work that an update keeps, or None if it overwrites the fragment.

        A capture in the result stays intact until the training thread makes its next captures.
        """
        fragment = update.fragment
        with self._lock:
            core = self.core
            # A push from the old base must not leave now, or its steps would also be kept.
            self._captures.drop(fragment)
            base = self._bases.get(fragment)
            # No push follows the run's last round, so there is nothing to keep the steps for.
            is_last = 0 < self.run_progress.last_step <= update.version.global_step
            if base is None or is_last or self._is_void or not self._keeps_steps:
                return None
            if (pushed := self._captures.retained.copy_of(fragment)) is not None:
                return Kept(pushed.stamp, pushed)
            if self._captures.retained.is_unpushed(fragment) and core.counters.is_trained(fragment):
                return Kept(core.stamp_of_base(fragment), base)
            return None

    def on_update_applied(self, update: Update, since: Stamp | None = None) -> None:
        """Records that an update was written into the model, and makes it the fragment's base.

        ``since`` is the `Kept.since` of the update, and None if it has overwritten the fragment.
        """
        pushed_step = None if since is None else since.local_step
        self.trace.applied(update.fragment, update.version, pushed_step)
        with self._lock:
            self.counts.num_applied += 1
            self._captures.drop_retained(update.fragment)
            self._captures.retained.on_updated(update.fragment)
            self._bases[update.fragment] = update.vector
            self.core.applied(update.fragment, update.version, since)
            self._renew_progress(num_tokens=update.num_tokens)

    def on_model_overwritten(self) -> None:
        """Records that the whole model was reset to the published copy."""
        self.trace.discarded()
        with self._lock:
            self._captures.on_model_overwritten()

    def withhold_step(self) -> None:
        """Skips the captures of the next step to be counted. A later push includes its work."""
        with self._lock:
            self._withheld_step = self.core.local_step + 1

    def prepare_captures(self) -> list[Capture]:
        """Returns an empty capture for each fragment that this boundary must copy.

        The caller fills them and passes them to `offer_copy`. Captures that are no longer due are
        dropped.
        """
        with self._lock:
            core = self.core
            keeps_steps = self._keeps_steps
            is_withheld = core.local_step == self._withheld_step
            due = () if is_withheld else core.to_copy(keeps_steps=keeps_steps)
            self._captures.drop_all(but=core.due.now())
            return [self._captures.allocate(x, keeps_steps=keeps_steps) for x in due]

    def prepare_last_captures(self) -> list[Capture]:
        """Like `prepare_captures` for a learner that rests, whose copies stay current."""
        with self._lock:
            due = self.core.due.at_rest()
            self._captures.drop_all(but=due)
            lacking = filter(self.core.lacks_copy, due)
            return [self._captures.allocate(x, keeps_steps=False) for x in lacking]

    def list_owed(self) -> tuple[int, ...]:
        """Returns the fragments with steps that no accepted push has."""
        with self._lock:
            return tuple(filter(self.core.counters.is_trained, self._bases))

    def holds_updates_to(self, global_step: int) -> bool:
        """Whether the model has the updates of all rounds up to a global step."""
        with self._lock:
            steps = self.core.known_global_steps
        # The fragments are merged in turn, and their updates may arrive in any order.
        return all(step + len(steps) > global_step for step in steps if step) and (
            sum(map(bool, steps)) >= min(global_step, len(steps))
        )

    def repeat_report(self) -> None:
        """Queues the newest step's report again. A leader that has it already ignores it."""
        with self._lock:
            self.core.repeat_report()

    def offer_copy(self, capture: Capture) -> None:
        """Makes a copy available to pushes. An incomplete copy must have its ``wait`` set."""
        with self._lock:
            if self._is_void:  # `void_progress` was called while the copy was being made.
                self._captures.discard(capture)
            else:
                self._captures.put(capture)

    def report(
        self,
        *,
        num_tokens: int,
        loss: float | None,
        step_s: float,
        overhead_s: float,
        progress: LeaseProgress,
    ) -> StepReport:
        """Queues this step's report, and returns it."""
        with self._lock:
            self.counts.num_tokens += num_tokens
            if loss is not None:
                self.counts.loss = loss
            return self.core.report(
                num_tokens=num_tokens,
                loss=loss,
                step_s=step_s,
                overhead_s=overhead_s,
                data_places=progress.places,
            )

    # -- discarding progress ---------------------------------------------------------------

    def on_leases_lost(self) -> None:
        """Voids the unmerged progress, because its samples were reassigned to other learners."""
        with self._lock:
            if self.has_layout:  # A snapshot's leases may be lost before the first join.
                self.core.forget_places()  # How far those leases had been read.
        self.void_progress()

    def void_progress(self) -> None:
        """Stops pushing copies. The next boundary resets the model to the published copy."""
        with self._lock:
            self._is_void = True
            if self.has_layout:
                self._captures.drop_all()

    def is_void(self, progress: LeaseProgress) -> bool:
        """Whether this boundary must discard the progress since the last updates."""
        return self._is_void or progress.is_lost

    def on_progress_discarded(self) -> None:
        """Records that the model was reset to the published copy."""
        with self._lock:
            self._is_void = False
            self._captures.drop_all()
            for fragment in self._bases:
                self.core.discarded(fragment)

    # -- under the lock --------------------------------------------------------------------

    @property
    def _keeps_steps(self) -> bool:
        return self.grant.settings.keeps_delayed_steps

    @property
    def _undecided(self) -> Container[int]:
        """The fragments whose updates wait for the outcome of a push."""
        is_over = 0 < self.run_progress.last_step <= self.core.due.global_step
        if is_over or not self._keeps_steps or not self._pending:
            return ()
        return self._captures.retained.undecided(self._newest_versions)

    def _drop_lost_pushes(self, term: int, global_step: int) -> None:
        for fragment in self._captures.retained.on_new_term(self.core, term, global_step):
            self._captures.drop_retained(fragment)

    def _distrust_all(self) -> None:
        for fragment in self._bases:
            self._captures.retained.distrust(fragment)

    def _most_retained(self) -> int:
        """Returns how many pushed captures may wait for their updates."""
        if not self._keeps_steps:
            return 0
        # It grows with the rounds in flight, and with those that one step of this learner serves.
        return most_retained(self.grant.settings.overlap, self.core.due.span)

    def _follow_pace(self) -> None:
        if self.run_progress.paced_step != self._scheduled_step:
            self._renew_progress(paced_step=self._scheduled_step)

    def _renew_progress(self, **changes: Any) -> None:  # noqa: ANN401 - fields of RunProgress
        paced_step = changes.get("paced_step", self.run_progress.paced_step)
        # Only the last round's update may complete the run.
        reached = min(paced_step, self.grant.settings.total_global_steps - 1)
        global_step = max(self.core.global_step, reached)
        self.run_progress = self.run_progress._replace(global_step=global_step, **changes)
