"""Chooses how each call of ``batches`` reads its loader, and ends the call after its passes.

A call is read in one of three ways:

- *Divided* by leases, which is the usual way; see `dividing`.
- *Leased* by the script itself, through a ``FleetBatchSampler`` or ``learner.data``.
- *Recorded*: the learner reads all of the loader, and records its position. That is for a run
  without leases, and for a loader whose position the script or its own state determines.

If the run has no length of its own, a call ends after its passes over the data. The learner then
rests at a meeting, from which it may return with the samples that another site has lost.

Such a call may have nothing for this site, as when a restarted script repeats its epochs. It then
yields one *stand-in*, so that code like ``total / num_batches`` works. A step on it is undone,
and so is its gradient.
"""

import itertools
import logging
import math
import weakref
from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass
from typing import Any, Final, cast

import torch
from torch import Tensor, nn

from decoupled_diloco.errors import invalid
from decoupled_diloco.settings import RunSettings
from learner_client.data.cursor import Cursor, LeasedCursor, empty_loader_error, nested_parts
from learner_client.data.dividing import DividedCursor, Divider, Fleet, is_map_style
from learner_client.data.leased_data import LeasedData
from learner_client.data.loaders import inspection
from learner_client.data.loaders.reader import Reader
from learner_client.services.script import Script
from learner_client.step.rest import Outcome

_LOG: Final = logging.getLogger("learner_client")
_STAND_IN_LINE: Final = (
    "diloco: the fleet has made this pass already; the loop gets one batch, whose step is undone"
)

_PARTS_OF_A_PASS: Final = 1_000_000
"""A recorded loader's progress counts in these, because its samples may be unknown."""
_MAX_ACCUMULATED: Final = 64


@dataclass
class OneProcess:
    """The `Fleet` of a learner that is no island."""

    _data: Callable[[], LeasedData]
    group = (0, 1)
    are_all_reading = True

    def on_root[T](self, work: Callable[[LeasedData], T]) -> T:
        """See `Fleet`."""
        return work(self._data())

    def share[T](self, value: T) -> list[T]:
        """See `Fleet`."""
        return [value]


class Gradients:
    """Returns a model's gradients to what the batches before a stand-in have left.

    It writes in place, because DDP's buckets and CUDA graphs may hold the tensors.
    """

    def __init__(self, model: object) -> None:
        self._model = model
        self._is_accumulating = False
        self._kept: dict[Tensor, Tensor] | None = None  # None unless a stand-in has come.

    def before_stand_in(self) -> None:
        """Copies the gradients, unless a step has used them already."""
        if self._kept is None:
            pending = self._list_parameters() if self._is_accumulating else []
            self._kept = {x: x.grad.detach().clone() for x in pending if x.grad is not None}

    def before_batch(self) -> None:
        """Undoes the stand-ins since the last batch that is to be trained."""
        self._is_accumulating = True
        kept = self._kept
        self._kept = None
        if kept is None:
            return
        for parameter in self._list_parameters():
            if parameter.grad is None:
                parameter.grad = kept.get(parameter)
            elif parameter in kept:
                parameter.grad.detach().copy_(kept[parameter])
            else:
                parameter.grad.detach().zero_()

    def on_step(self) -> None:
        """Notes that a step has trained the batches so far."""
        self._is_accumulating = False
        self._kept = None

    def _list_parameters(self) -> list[nn.Parameter]:
        return list(self._model.parameters()) if isinstance(self._model, nn.Module) else []


@dataclass(eq=False)
class Passes:
    """The calls of ``batches`` in one process.

    Attributes:
        fleet: reaches the leases and the other ranks.
        meet: rests at the next meeting. It returns None if the caller is not the training thread.
        adopt: overwrites the weights with the published ones.
        follow_run: brings the run's progress to the schedulers on all ranks.
        has_untrained_stand_in: whether the newest batch is one, and no step has followed it.
        gradients: those of the batches that await their step.
        is_seeded: whether the script has asked for a seed of its own to draw its data.
        is_complete: whether the newest call has made its passes, and no step has followed.
        has_length: whether a call has set the length of the run.
        samples_per_step: the leased samples in the fullest step of the newest divided loader, or 0.
    """

    script: Script
    fleet: Fleet
    meet: Callable[[], Outcome | None]
    adopt: Callable[[], None]
    follow_run: Callable[[], None]
    has_untrained_stand_in: bool = False
    is_seeded: bool = False
    is_complete: bool = False
    has_length: bool = False
    samples_per_step: int = 0
    recorded_epochs: float = 0.0
    """The passes that earlier calls have made over recorded loaders."""

    def __post_init__(self) -> None:
        self.gradients = Gradients(self.script.model)
        self._divider = Divider(self.fleet)
        self._calls: weakref.WeakSet[Call[Any]] = weakref.WeakSet()
        self._asked_at = 0
        self._has_trained_so = False
        """Whether the last step was in training mode. Some scripts train after ``eval()``."""

    def open[T](
        self,
        loader: Iterable[T],
        run: RunSettings,
        *,
        epochs: float | None,
        start: int | None,
        shuffle_seed: int | None,
    ) -> Call[T]:
        """Returns the cursor of a call, which has not started the loader yet.

        Raises:
            UsageError: ``CONFIG_INVALID`` unless ``epochs`` is a finite number above 0.
        """
        if epochs is not None and not (hasattr(epochs, "__float__") and 0 < epochs < math.inf):
            raise invalid(f"epochs is {epochs!r}; give a number above 0")
        call = Call(self, loader, 0.0 if run.has_end else float(epochs or run.epochs), shuffle_seed)
        may_lease = run.data_mode == "leases"
        if may_lease and (sampler := find_fleet_sampler(loader)) is not None and not start:
            sampler.read_by(loader)
            call.cursor = LeasedCursor(loader, self._divider.is_exhausted)
        elif not may_lease or start is not None or self._keeps_position(loader):
            call.record(start)
        self._calls.add(call)
        return call

    def _keeps_position(self, loader: object) -> bool:
        """Whether something other than the leases must position a loader."""
        session = self.script.session
        if session is not None and not session.data.may_wait:
            return True  # Under ``async with``, waiting for a lease would block its arrival.
        if inspection.follows_local_step(loader):
            return True
        is_stream = not is_map_style(loader)
        return is_stream and (inspection.has_state(loader) or self.is_seeded)

    def divide[T](self, call: Call[T]) -> None:
        """Gives a call its cursor, when the script asks for the first batch."""
        length = inspection.length_of(call.loader)
        waiting = [other for other in self._calls if other.cursor is None and not other.is_closed]
        alike = [other for other in waiting if inspection.length_of(other.loader) == length]
        if not self.fleet.are_all_reading:
            call.record()
        elif length and len(alike) > 1:
            # They may hold pairs, as for zip(), which separate leases would tear apart.
            for other in sorted(alike, key=lambda other: other.number):
                other.record()
        elif not self.is_evaluation(call):
            is_restarting = self.script.position.is_restarting
            call.cursor = self._divider.open(
                call.loader, call.shuffle_seed, is_restarting=is_restarting
            )
        if call.cursor is None:
            call.record()

    def is_evaluation[T](self, call: Call[T]) -> bool:
        """Whether a call that begins now trains none of its batches, and so must read them all."""
        has_left_training = self._has_trained_so and not self._is_in_training_mode
        return not call.is_trainers and (has_left_training or not torch.is_grad_enabled())

    @property
    def _is_in_training_mode(self) -> bool:
        return getattr(self.script.model, "training", False)

    @property
    def is_step_void(self) -> bool:
        """Whether a step would train a stand-in now."""
        are_open = (call.has_stood_in and not call.is_closed for call in list(self._calls))
        return self.has_untrained_stand_in or any(are_open)

    def before_step(self) -> None:
        """Tells the leases how many of the batches so far this step has trained."""
        self.is_complete = False
        self.gradients.on_step()
        session = self.script.session
        self._has_trained_so = self._is_in_training_mode
        position = self.script.position
        num_ahead = 0
        for call in list(self._calls):
            if isinstance(cursor := call.cursor, DividedCursor):
                call.undo_skip()
                position.batches_per_step = max(position.batches_per_step, call.num_given)
                batch_size = sum(cursor.division.sizes)
                size = (call.num_given - call.num_ahead) * batch_size
                # A call's first step may have only completed the last one of the call before.
                if size > 0 and call.samples_per_step:
                    self.samples_per_step = max(call.samples_per_step, size)
                elif size > 0 and not self.samples_per_step:
                    recorded = position.loaded_record.batches_per_step * batch_size
                    self.samples_per_step = max(size, recorded)
                call.samples_per_step = max(call.samples_per_step, size)
            if isinstance(cursor, Reader):
                cursor.num_ahead = call.num_ahead
            else:
                num_ahead += call.num_ahead
            call.num_given = call.num_ahead
        if session is None:
            return
        session.data.num_ahead = num_ahead
        global_step = session.exchange.core.due.global_step  # Its update may still be pending.
        if session.data.goals.epochs and global_step != self._asked_at:
            self._asked_at = global_step
            session.data.ask()  # The answer has the fleet's progress.

    def has_leased_data(self) -> bool:
        """Whether rank 0 has drawn leased samples that are more than the numbers of steps."""
        session = self.script.session
        are_numbers = any(type(call.loader) in (range, itertools.count) for call in self._calls)
        return session is not None and session.data.status.num_samples > 0 and not are_numbers

    def close(self) -> None:
        """Releases the loaders."""
        self._divider.close()


def find_fleet_sampler(loader: object) -> Any:  # noqa: ANN401 - its module imports this one's users
    """Returns the ``FleetBatchSampler`` among a loader's parts or their parts, if there is one."""
    return next((part for part in nested_parts(loader) if hasattr(type(part), "read_by")), None)


class Call[T](Cursor[T]):
    """The cursor of one call of ``batches``.

    Attributes:
        epochs: the passes that it makes; 0 if it goes on until the run ends.
        cursor: reads the loader; None until the first batch, if it may be divided.
        number: counts the calls of the process.
        num_given: the batches yielded since the last step, plus that step's `num_ahead`.
        num_ahead: batches that a trainer has fetched, but does not train in this step.
        samples_per_step: see `Passes`.
        needs_batch: whether it is a script's own loop, and has yielded nothing yet.
        has_stood_in: whether it has yielded one.
        is_complete: whether it has made its passes.
        is_trainers: whether a trainer's callback reads it, and so trains all its batches.
    """

    _num_calls = 0

    def __init__(
        self, passes: Passes, loader: Iterable[T], epochs: float, shuffle_seed: int | None
    ) -> None:
        super().__init__(loader)
        self.epochs = epochs
        self.shuffle_seed = shuffle_seed
        self.cursor: Cursor[T] | None = None
        self.number = Call._num_calls = Call._num_calls + 1
        self.num_given = 0
        self.num_ahead = 0
        self.samples_per_step = 0
        self.is_trainers = False
        self.needs_batch = False
        self.has_stood_in = False
        self.is_complete = False
        self._passes = passes
        self._is_first_batch = True
        self._num_dropped = 0

    def record(self, start: int | None = None) -> None:
        """Lets it read all of the loader, at a recorded position."""
        self.cursor = self._passes.script.position.add_reader(self.loader, start, self.shuffle_seed)

    def check(self) -> None:
        """See `Cursor`."""
        if self.cursor is not None:
            self.cursor.check()

    def begin(self) -> None:
        """See `Cursor`."""
        passes = self._passes
        if (session := passes.script.session) is not None:
            session.data.goals.epochs = self.epochs  # A look at the loader may draw leases.
        if self.cursor is None:
            passes.divide(self)
        assert self.cursor is not None, "chosen"
        if isinstance(self.cursor, Reader) and passes.is_evaluation(self):
            self.epochs = 0.0  # Its passes are no part of the run's length.
        self.cursor.check()
        self.cursor.begin()
        passes.has_length |= bool(self.epochs)
        passes.is_complete &= not self.epochs

    def next_batch(self) -> T:
        """See `Cursor`. At the end of its passes, it waits for the other sites."""
        if self.has_stood_in:
            self._passes.adopt()  # Even a forward pass changes buffers.
            self._end(Outcome.MET)
            raise StopIteration
        while True:
            try:
                return self.next_own_batch()
            except StopIteration:
                if self.undo_skip():
                    continue
                outcome = None if self.epochs else Outcome.STOPPED
                if self.epochs and self._passes.fleet.are_all_reading:
                    outcome = self._passes.meet()
                elif isinstance(self.cursor, DividedCursor):
                    self._passes.follow_run()  # Only rank 0 may know that the run has ended.
                is_empty = outcome is Outcome.MET and self.needs_batch
                division = self.cursor.division if isinstance(self.cursor, DividedCursor) else None
                if is_empty and division is not None and division.head:
                    self.has_stood_in = self._passes.has_untrained_stand_in = True
                    self._passes.gradients.before_stand_in()
                    _LOG.warning(_STAND_IN_LINE)
                    return cast("T", division.load_head())
                if outcome is not Outcome.LEASED:
                    self._end(outcome)
                    raise

    def next_own_batch(self) -> T:
        """Like `next_batch`, but raises StopIteration as soon as this site has no batch left."""
        cursor = self.cursor
        assert cursor is not None, "begun"
        walker = cursor.division.walker if isinstance(cursor, DividedCursor) else None
        if walker is not None and walker.is_one_shot and self.num_given >= walker.reach:
            self.undo_skip()  # Any later, it could not give these batches again.
        is_counted = self.epochs and isinstance(cursor, Reader)
        batch = self._next_recorded(cursor) if is_counted else cursor.next_batch()  # type: ignore[arg-type]
        self.num_given += 1
        self.needs_batch = self._passes.has_untrained_stand_in = False
        if self.epochs:
            self._passes.gradients.before_batch()
        if self.epochs and self._is_first_batch and self._passes.fleet.are_all_reading:
            self._is_first_batch = False
            self._passes.follow_run()  # Only now is the run's length known.
        return batch

    def _end(self, outcome: Outcome | None) -> None:
        passes = self._passes
        if outcome is not Outcome.STOPPED:
            self.is_complete = passes.is_complete = True
            if isinstance(self.cursor, Reader):
                self._count_recorded(self.epochs)
                passes.recorded_epochs += self.epochs
            if passes.script.session is not None:
                passes.script.session.data.goals.num_calls += 1
        self.close()

    def _next_recorded(self, reader: Reader[T]) -> T:
        """Returns the next batch of a recorded loader. Raises StopIteration after the passes."""
        passes = self._passes
        for has_epoch_ended in (False, True, True):
            done = reader.epochs.num_passes
            # A `FleetBatchSampler` on a fixed shard has no end, and states its own epochs.
            stated = passes.script.probe.recorded_epochs if reader.is_self_positioned else None
            if stated is not None:
                done = stated - passes.recorded_epochs
            may_end = has_epoch_ended or stated is not None or self.epochs % 1
            if done > self.epochs or (done == self.epochs and may_end):
                raise StopIteration
            if reader.epochs.length or stated is not None or reader.is_self_positioned:
                self._count_recorded(done)
            try:
                return reader.next_batch(within_epoch=True)
            except StopIteration:
                if isinstance(self.loader, Iterator):
                    raise
        raise empty_loader_error()

    def _count_recorded(self, done: float) -> None:
        """Sets the progress by this learner's own passes, of which the leader knows nothing."""
        before = self._passes.recorded_epochs
        if (session := self._passes.script.session) is not None:
            counts = (round(_PARTS_OF_A_PASS * (before + part)) for part in (done, self.epochs))
            session.exchange.on_samples_counted(*counts)

    def undo_skip(self) -> bool:
        """Takes the batches back if a restarted script drops those that it has trained before.

        The leases hold only untrained samples, so those would be lost. The sign is that the script
        has taken more batches before its first step than any step before the restart took.

        Returns:
            Whether it has taken them back.
        """
        position = self._passes.script.position
        cursor = self.cursor
        if self.is_trainers or not (isinstance(cursor, DividedCursor) and position.is_restarting):
            return False
        num_dropped = self._num_dropped + self.num_given
        per_step = position.loaded_record.batches_per_step
        # A loop that never steps must come to an end.
        most = max(per_step, _MAX_ACCUMULATED) * (position.joined.local_step + 1)
        if not (self.num_given and per_step < num_dropped <= most):
            return False
        self._num_dropped = num_dropped
        cursor.restart()
        self._passes.fleet.on_root(LeasedData.take_back)
        self.num_given = 0
        return True

    def close(self) -> None:
        """See `Cursor`."""
        self.is_closed = True
        if self.cursor is not None:
            self.cursor.close()
