"""Keeps the run's curves and its chronicle, and hands them to the store and the standbys.

No decision depends on them. They are not written on the store's runner, so no round waits for them.

1. `RunCurves.load` reads them when the term begins, drops the points of discarded rounds, and adds
   those that only the newest round record holds.
2. `before_commit` puts a round's loss into its record, with the recent losses that a file may still
   lack. So every published round's loss is as durable as the round.
3. `on_round` adds that loss, and asks for a write every few seconds. `record` adds an evaluation,
   asks for a write, and confirms the evaluation once that has ended.
4. One task serves these requests. It writes the newest curves, and then rests for a time that grows
   with their size. All requests that arrive meanwhile share its next write.
5. `flush` cuts that rest short when the term ends.
"""

import asyncio
import logging
import math
import statistics
from collections import defaultdict, deque
from dataclasses import replace
from typing import Final

from decoupled_diloco.errors import DilocoError, Reason
from decoupled_diloco.rpc.wire import curves_to, malformed
from decoupled_diloco.storage.snapshots import SnapshotName
from decoupled_diloco.tasks import is_set_within
from decoupled_diloco.v1 import admin_pb2 as pb
from decoupled_diloco.values.curves import MAX_NAMES, Curves, Point, RunningMean, sampled
from synchronizer_server.core.effects import RoundSummary
from synchronizer_server.core.roster import Learner
from synchronizer_server.leader.chronicler import Chronicler
from synchronizer_server.leader.term import LeaderTerm
from synchronizer_server.store.curves import CurveWriter

logger = logging.getLogger(__name__)

_SKETCH_POINTS: Final = 24
_SKETCH_TOTAL: Final = 2048
_LOSSES_EVERY_S: Final = 2.0
"""The shortest time between two writes for the training loss alone."""
_POINTS_PER_S: Final = 4000
"""Bounds the rate of writing, so that no evaluator can load the disk or the link to a standby."""
_POINTS_PER_ENTRY: Final = 4
"""An entry of the chronicle takes about as much room as so many points."""
_CONFIRM_S: Final = 5.0
"""An evaluation is confirmed after this time even if the store hangs."""


class RunCurves:
    """The curves during one term.

    Attributes:
        current: the curves now. The object never changes, so any thread may read it.
    """

    def __init__(self, term: LeaderTerm) -> None:
        self._term = term
        self.chronicler = Chronicler(term, self.save_soon)
        self._writer = CurveWriter(term.store)
        self._first_step = term.state.committed
        # Exists while a write is requested and has not begun, and is set when that write ends.
        self._next_write: asyncio.Event | None = None
        self._write_task: asyncio.Task[object] | None = None
        self._written_at = term.clock()
        self._is_term_ending = asyncio.Event()
        self._has_dropped_names = False
        self._sketch: tuple[Curves | None, pb.Curves] = None, pb.Curves()
        self.current = Curves(term=term.state.term)
        self._written = self.current  # what the store holds, or is being given
        # The last steps of the two newest writes. A standby may still be storing the newer one.
        self._stored_steps = deque([0, 0], maxlen=2)
        self._committing: Point | None = None
        # For each learner with an open warning: how many finite losses it has reported in a row.
        self._finite_steps: dict[str, int] = {}
        self._mean_losses: dict[str, RunningMean] = defaultdict(RunningMean)

    def load(self) -> None:
        """Reads the stored curves, and drops the points of discarded rounds; blocks."""
        went_back = self._term.went_back
        restored_term = went_back.term if went_back else 0
        try:
            stored = self._term.store.read_curves()
        except DilocoError as error:
            logger.error("the run's curves begin anew: %s", error.message)
            stored = None
        # Curves without a point are false, and may still have a chronicle.
        stored = Curves() if stored is None else stored
        self.chronicler.load(stored.chronicle)
        kept = replace(stored, chronicle=b"").until(self._first_step)
        # Curves that are older than the last restore still have the points that it discarded.
        if went_back is not None and stored.term < restored_term:
            kept = kept.until(SnapshotName.parse(went_back.snapshot).global_step)
        rows = self._term.state.extensions.losses
        ending = (Point(a, b, math.nan if x is None else x, n) for a, b, x, n in rows)
        kept = kept.with_ending(tuple(x for x in ending if x.global_step <= self._first_step))
        self.current = replace(kept, term=self.current.term, restored_term=restored_term)
        if not (stored or kept):
            self._written = self.current

    def on_loss(self, learner_id: str, loss: float) -> None:
        """Takes a step's loss. One that is not finite is a warning, until a sync of finite ones."""
        warnings = self._term.warnings
        if not math.isfinite(loss):
            self._finite_steps[learner_id] = 0
            message = f"it reported a loss of {loss}. Check its data, learning rate and precision"
            warnings.warn(Reason.LOSS_NOT_FINITE, learner_id, message)
            return
        self._mean_losses[learner_id].add(loss)
        if learner_id in self._finite_steps:
            self._finite_steps[learner_id] += 1
            if self._finite_steps[learner_id] >= self._term.state.settings.sync_interval:
                del self._finite_steps[learner_id]
                warnings.resolve(Reason.LOSS_NOT_FINITE, learner_id)

    def latest_loss(self, learner: Learner) -> float | None:
        """Returns a learner's newest loss, which may be NaN. The core knows only finite ones."""
        return math.nan if self._finite_steps.get(learner.learner_id) == 0 else learner.loss

    def before_commit(self, summary: RoundSummary) -> None:
        """Fixes a round's loss, and leaves the curve's end in the extensions for its record."""
        state = self._term.state
        loss = self._loss_of(summary)
        point = None if loss is None else Point(summary.global_step, state.num_tokens, loss)
        self._committing = point
        curves = self.current if point is None else self.current.with_loss(point)
        rows = (
            (x.global_step, x.num_tokens, None if math.isnan(x.value) else x.value, x.num_rounds)
            for x in curves.training
            if x.global_step > self._stored_steps[0]
        )
        state.extensions = replace(state.extensions, losses=tuple(rows))

    def _loss_of(self, summary: RoundSummary) -> float | None:
        """Returns the median over the contributors of their mean loss since their last round.

        The mean would be dominated by one learner with an extreme loss. A learner whose newest loss
        is not finite counts as the highest.
        """
        names = (x.learner_id for x in summary.contributions)
        means = (
            math.inf if self._finite_steps.get(name) == 0 else self._mean_losses[name].take()
            for name in names
        )
        losses = [mean for mean in means if mean is not None]
        return statistics.median(losses) if losses else None

    @property
    def round_loss(self) -> float | None:
        """The loss of the round that was committed last; None unless it has a finite one."""
        point = self._committing
        return point.value if point is not None and math.isfinite(point.value) else None

    def on_round(self) -> None:
        """Adds the loss of the round that was committed last, and is now published."""
        state = self._term.state
        if self._committing is not None:
            self.current = self.current.with_loss(self._committing)
        is_due = self._term.clock() >= self._written_at + _LOSSES_EVERY_S
        if is_due or state.finished or state.are_all_resting:
            self.save_soon()

    async def record(self, request: pb.RecordEvaluationRequest) -> pb.RecordEvaluationResponse:
        """Adds the figures of one published copy, unless the run has abandoned that copy.

        Raises:
            DilocoError: MALFORMED for a copy that was not published; CONFIG_INVALID for names.
        """
        state = self._term.state
        step = request.global_step
        if 0 < request.term < state.term and (
            step > self._first_step or request.term < self.current.restored_term
        ):
            return pb.RecordEvaluationResponse(is_abandoned=True)
        if not (state.seeded and 0 < request.term <= state.term and step <= state.committed):
            raise malformed(f"term {request.term} has published no copy at global step {step}")
        num_tokens = min(request.num_tokens, state.num_tokens)
        self.current = self.current.with_evaluation(step, num_tokens, request.values)
        dropped = sorted(set(request.values) - self.current.evaluations.keys())
        if dropped and not self._has_dropped_names:
            self._has_dropped_names = True
            logger.warning("the curves have %d names, and leave out any further one", MAX_NAMES)
        self.save_soon()
        if self._next_write is not None:
            await is_set_within(self._next_write, _CONFIRM_S)
        return pb.RecordEvaluationResponse(dropped_names=dropped)

    def with_chronicle(self) -> Curves:
        """Returns the curves and the chronicle as they are now."""
        return replace(self.current, chronicle=self.chronicler.encode())

    def sketch(self) -> pb.Curves:
        """Returns a few points of each curve, with the newest, for the status."""
        curves = self.current
        if self._sketch[0] is not curves:
            few = curves.thin_out(_SKETCH_POINTS, _SKETCH_TOTAL)
            losses = sampled(curves.training, _SKETCH_POINTS)
            self._sketch = curves, curves_to(replace(few, losses=losses, gaps=()))
        return self._sketch[1]

    def save_soon(self) -> None:
        """Stores and replicates the curves in the background, if they have changed."""
        has_news = self.chronicler.has_news and self._term.state.seeded
        has_changed = has_news or self.current is not self._written
        if has_changed and self._next_write is None and not self._term.closed:
            self._next_write = asyncio.Event()
            if self._write_task is None or self._write_task.done():
                self._write_task = self._term.spawn(self._save())

    async def flush(self, timeout_s: float) -> None:
        """Stores the curves without a pause, at the end of the term."""
        self._is_term_ending.set()
        self.chronicler.end_term()
        self.save_soon()
        if self._write_task is not None:
            await asyncio.wait([self._write_task], timeout=timeout_s)

    async def _save(self) -> None:
        while (this_write := self._next_write) is not None:
            self._written = self.current
            self.chronicler.has_news = False
            curves = self.with_chronicle()
            # A point that arrives from here on is not in `curves`, so it needs another write.
            self._next_write = None
            self._written_at = self._term.clock()
            if self._term.replicas is not None:
                self._term.replicas.leader.send_file(curves)
            if await self._writer.write(curves):
                self._stored_steps.append(max((x.global_step for x in curves.training), default=0))
            else:
                self._written = Curves()  # The next request then tries again.
            this_write.set()
            num_points = len(curves.losses) + sum(map(len, curves.evaluations.values()))
            num_points += _POINTS_PER_ENTRY * self.chronicler.num_entries
            await is_set_within(self._is_term_ending, num_points / _POINTS_PER_S)
