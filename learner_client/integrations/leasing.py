"""Gives a trainer its epochs in a run that leases its data, by the mechanism of ``batches``.

In a run without a length, each of the trainer's epochs is one pass of the whole fleet, which ends
with a meeting. The fleet thus trains what the script would train alone, and the sites validate the
same model. The *position* is the step at which the script would be if it were alone. The trainer's
own steps end nothing, because a site takes as many as its speed allows.

If the run has a length, or the script draws its leases itself, an epoch is as many of this site's
batches as the trainer has planned, and the trainer's limits count this site's steps.

An *item* is what a lease counts: a sample, or a batch of a stream or of a batch sampler.
"""

# ruff: noqa: ANN401 - any iterable is a loader

import itertools
import math
from collections.abc import Callable, Iterator, Mapping
from dataclasses import replace
from typing import Any, Final, NamedTuple

from torch.utils.data import SequentialSampler

from decoupled_diloco.errors import UsageError
from learner_client import Island, Learner
from learner_client.core.trainer_count import Count, Data
from learner_client.data.cursor import set_epoch
from learner_client.data.dividing import DividedCursor, Division, is_map_style
from learner_client.data.leased_data import LeasedData
from learner_client.data.loaders.inspection import follows_local_step, length_of
from learner_client.services.passes import Call, find_fleet_sampler

_PASS: Final = 1 << 40
"""A count holds whole numbers, so passes are counted in so many parts."""
_KEPT_SOURCES: Final = 8


class Limits(NamedTuple):
    """Where a trainer would end alone. 0 means no limit.

    Attributes:
        follows_batch: whether ``steps`` is computed from epochs, and so changes with the batch.
    """

    steps: int = 0
    epochs: int = 0
    follows_batch: bool = False


class _Mark(NamedTuple):
    """How far the trainers have asked for a source. ``passes`` is in parts of `_PASS`."""

    passes: int = 0
    items: int = 0


def _read_marks(totals: Mapping[str, int], when: str) -> dict[str, _Mark]:
    """Returns a count's marks by source, "before" or "after" its epoch."""
    prefix = f"passes {when} "
    names = [key.removeprefix(prefix) for key in totals if key.startswith(prefix)]
    return {x: _Mark(totals[prefix + x], totals[f"items {when} {x}"]) for x in names}


def _write_marks(marks: Mapping[str, _Mark], when: str) -> dict[str, int]:
    return {
        f"{unit} {when} {name}": value
        for name, mark in list(marks.items())[-_KEPT_SOURCES:]
        for unit, value in mark._asdict().items()
    }


def can_lease(learner: Learner | Island, loader: object, *, may_divide: bool) -> bool:
    """Whether a `LeasedFeed` can read a loader. Otherwise its position is recorded."""
    if learner.settings.data_mode != "leases":
        return False
    if find_fleet_sampler(loader) is not None:
        return True
    is_seeded = learner._passes.is_seeded and not is_map_style(loader)
    return may_divide and not (is_seeded or follows_local_step(loader))


class _Stream:
    """A loader that is read from its start, in epochs that a trainer's limits may cut short."""

    # A walker that begins an epoch again restores the ``__dict__``, and would lose `has_room`.
    __slots__ = ("_loader", "_max_batches", "dataset", "generator", "has_room")

    def __init__(self, loader: Any, max_batches: int | None) -> None:
        self.dataset = getattr(loader, "dataset", None)
        self.generator = getattr(loader, "generator", None)
        self.has_room: Callable[[], bool] = lambda: True
        self._loader = loader
        self._max_batches = max_batches

    def set_epoch(self, epoch: int) -> None:
        set_epoch(self._loader, epoch)

    def __len__(self) -> int:
        return self._max_batches or length_of(self._loader)

    def __iter__(self) -> Iterator[Any]:
        batches = itertools.islice(self._loader, self._max_batches)
        return itertools.takewhile(lambda _: self.has_room(), batches)


class LeasedFeed:
    """Yields the batches of a trainer's current epoch. All ranks make the same calls.

    The learner must have joined. ``step_batches`` are the batches that the trainer accumulates.

    Attributes:
        epoch: the trainer's epoch, from 0. It rises as soon as one is over.
        num_batches: the batches that this site has taken in it.
        position: see the module.
        resumed_at: the position before a restart. Unmerged steps are trained again at its rate.
        is_epoch_over: whether `begin_epoch` must precede the next batch.
        is_complete: whether the fleet has trained all that the trainer asks for.
        is_stopped: whether the data has ended because the run has, or the learner is draining.
    """

    def __init__(self, learner: Learner | Island, limits: Limits, step_batches: int) -> None:
        self._learner = learner
        self._passes = learner._passes
        self._limits = limits
        self._step_batches = step_batches
        self.epoch = 0
        self.num_batches = 0
        self.position = 0.0
        self.resumed_at = 0.0
        self.is_epoch_over = True
        self.is_complete = False
        self.is_stopped = False
        self._call: Call[Any] | None = None
        self._ahead: list[Any] = []
        self._marks: dict[str, _Mark] = {}
        """For each source, where the current epoch has begun."""
        self._goal = _Mark()
        self._asked: dict[str, _Mark] = {}
        """For each source, the goal that this learner has stated."""
        self._first_step = 0
        """The position at which the current epoch has begun."""
        self._last_step = math.inf
        self._step_items = 0
        """The items in a step of the plan, which a restart on other ranks keeps."""
        self._counts: list[tuple[int, float]] = []
        """The local step and the fleet's position, at the first and the newest count."""
        self._pace = 0.0
        """The fleet's steps for each of this site's."""

    def read(
        self, loader: Any, epoch_batches: int, *, is_cut: bool = False, seed: int | None = None
    ) -> None:
        """Takes the loader of the next epochs.

        Args:
            loader: any iterable.
            epoch_batches: the batches that the trainer plans for a rank's epoch, or 0 if unknown.
            is_cut: whether those are only the loader's first.
            seed: the ``shuffle_seed`` of ``batches``.
        """
        self.close()
        self._epoch_batches = epoch_batches
        self._shuffle_seed = seed
        # A trainer that cuts an unshuffled epoch short reads the same first batches each time.
        is_sequential = isinstance(getattr(loader, "sampler", None), SequentialSampler)
        self._stream = _Stream(loader, epoch_batches if is_cut else None)
        self._loader = iter(self._stream) if isinstance(loader, Iterator) else self._stream
        if follows_local_step(loader) or (is_map_style(loader) and not (is_cut and is_sequential)):
            self._loader = loader
        self._open()

    def _open(self) -> None:
        """Begins a call of ``batches`` that has no end yet."""
        learner = self._learner
        self._call = call = self._passes.open(
            self._loader, learner.settings, epochs=None, start=None, shuffle_seed=self._shuffle_seed
        )
        call.epochs = 0.0
        call.is_trainers = True
        learner._check_cursor(call)
        self._passes.fleet.on_root(lambda data: setattr(data, "step_batches", self._step_batches))
        with learner.paused():
            call.begin()
        cursor = call.cursor
        self._division = cursor.division if isinstance(cursor, DividedCursor) else None

    def close(self) -> None:
        """Releases the loader, and lets the batches that were read ahead be drawn again."""
        if self._call is not None:
            self._call.close()
            self._call = None
            self._ahead = []
            if self._learner.trainer_record.is_root:
                self._learner._root.data.take_back()

    # -- the trainer's count ---------------------------------------------------------------

    @property
    def sets_length(self) -> bool:
        """Whether the trainer's limits count the fleet's work, and not this site's."""
        return self._division is not None and not self._learner.settings.has_end

    @property
    def _name(self) -> str:
        return "" if self._division is None else self._division.source.name

    def classify(self, recorded: Count | None) -> Data:
        """Tells how the data relates to that of the recorded trainer."""
        totals = {} if recorded is None else recorded.totals
        if not (self._name and (known := _read_marks(totals, "after"))):
            return Data.UNSEEN
        if self._name not in known:
            return Data.NEW
        return Data.LATEST if f"reads {self._name}" in totals else Data.EARLIER

    def continue_at(self, count: Count, recorded: Count | None, ended: Mapping[str, int]) -> None:
        """Moves to the recorded epoch, or begins after the passes of earlier trainers.

        Args:
            count: where the trainer goes on.
            recorded: the count of this site's last step.
            ended: the totals of the last trainer that has ended in this process.
        """
        self.epoch = count.epoch
        self.num_batches = math.ceil(count.batch / count.step_batches) * count.step_batches
        if self._division is None or not self.sets_length:
            return
        totals = {} if recorded is None else recorded.totals
        is_new = self.classify(recorded) is Data.NEW
        has_place = recorded is not None and "first_step" in totals
        if recorded and has_place and count.step and not (is_new and recorded.is_complete):
            self.epoch = recorded.epoch
            self._marks = _read_marks(totals, "before")
            self._first_step = totals["first_step"]
            self._step_items = totals["step_items"]
            self.resumed_at = totals["position"]
            if self._limits.follows_batch and self._step_items != self._own_step_items:
                self.resumed_at *= self._step_items / self._own_step_items
                self._step_items = 0
                self._first_step = self.epoch * count.epoch_steps
            self._skip((totals["position"] - totals["first_step"]) * is_new)
        else:
            self._marks = _read_marks(totals, "after")
            for name, mark in _read_marks(ended, "after").items():
                self._marks[name] = max(mark, self._marks.get(name, mark))
            if recorded is not None and not has_place:  # That trainer's run had a length.
                self._marks[self._name] = _Mark(*self._passes.fleet.on_root(self._find_merged))
            self._first_step = min(count.epoch * count.epoch_steps, count.step)
            self._skip(count.step - self._first_step)
        self.position = self._first_step
        self._passes.fleet.on_root(self._join_meetings)

    def _find_merged(self, data: LeasedData) -> list[int]:
        listed = data._sources.listed.get(self._name)
        return [listed.num_merged * _PASS // listed.length, listed.num_merged] if listed else [0, 0]

    def _skip(self, num_steps: int) -> None:
        """Shortens the first epoch by steps that were trained on other data, or outside the run."""
        assert self._division is not None, "divided"
        source = self._division.source
        passes, items = self._marks.get(self._name, _Mark())
        num_items = num_steps * (self._step_items or self._own_step_items)
        passes -= 0 if source.is_endless else num_items * _PASS // source.length
        self._marks[self._name] = _Mark(passes, items - num_items)

    def _join_meetings(self, data: LeasedData) -> None:
        data.goals.num_met = self.epoch
        data.goals.resumes_loop = False  # The marks tell the earlier passes exactly.

    def update_place(self, count: Count) -> Count:
        """Returns the count with the place after the current step."""
        if not self.sets_length:
            ends_epoch = self.is_last_batch
            batch = 0 if ends_epoch else self.num_batches
            return replace(count, epoch=self.epoch + ends_epoch, batch=batch)
        is_last_epoch = self._is_past_limit(self.epoch + 1, self._find_end()[0])
        return replace(
            count,
            epoch=self.epoch,
            batch=self.num_batches,
            totals={**count.totals, **self.totals},
            is_complete=is_last_epoch and self.is_last_batch,
        )

    @property
    def totals(self) -> dict[str, int]:
        """The values from which a restart or a later trainer continues."""
        if not self.sets_length:
            return {}
        after = self._marks | ({} if self.is_epoch_over else {self._name: self._find_end()[1]})
        return {
            **_write_marks(self._marks, "before"),
            **_write_marks(after, "after"),
            f"reads {self._name}": 1,
            "first_step": self._first_step,
            "step_items": self._step_items,
            "position": int(max(self.position, self.resumed_at)),
        }

    # -- epochs ----------------------------------------------------------------------------

    @property
    def _own_step_items(self) -> int:
        assert self._division is not None, "divided"
        return sum(self._division.sizes) * self._step_batches

    def _is_past_limit(self, epoch: int, step: float) -> bool:
        return 0 < self._limits.epochs <= epoch or 0 < self._limits.steps <= step

    def begin_epoch(self) -> bool:
        """Returns whether the next epoch has a batch for this site. If not, that epoch is over."""
        self.is_stopped = self._learner._view.finished or self._learner._view.draining
        if self.is_stopped:
            return False
        if self._call is None:
            self._open()
        if self._division is not None and self.sets_length:
            self.is_complete = self._is_past_limit(self.epoch, self._first_step)
            self.is_complete = self.is_complete or not self._state_goal(self._division)
            if self.is_complete:
                return False
        self.is_epoch_over = False
        self._num_ends = self._count_ends()
        self._look_ahead()
        self.settle()
        if self.sets_length and not self.is_epoch_over:
            self._passes.follow_run()  # An island's other ranks get the fleet's count.
            self._follow_fleet(0)
        return not self.is_epoch_over

    def _state_goal(self, division: Division) -> bool:
        """Gives the call the end of this epoch. Returns False if that lies before its start."""
        assert self._call is not None, "open"
        self._step_items = step_items = self._step_items or self._own_step_items
        self._marks[self._name] = mark = self._marks.pop(self._name, _Mark())
        most = (self._limits.steps or math.inf) - self._first_step
        self._counts = []
        if (walker := division.walker) is not None and division.source.is_endless:
            stop = mark.items + most * step_items
            self._stream.has_room = lambda: walker._position <= stop
            if not (walker.is_one_shot or self._asked):
                walker.release()  # Its first batches were read before the limit was known.
            self._last_step = self._first_step + most
            self._goal = _Mark((mark.passes // _PASS + 1) * _PASS, 0)
        else:
            num_items = min(
                most * step_items, self._epoch_batches * sum(division.sizes) or math.inf
            )
            num_items = min(num_items, length := division.source.length)
            self._last_step = self._first_step + math.ceil(num_items / step_items)
            passes = mark.passes + int(num_items) * _PASS // length
            self._goal = _Mark(passes, round(passes * length / _PASS))
        epochs = (self._goal.passes - self._asked.get(self._name, _Mark()).passes) / _PASS
        if epochs > 0:
            self._call.epochs = epochs
            self._passes.has_length = True
            self._passes.is_complete = False
            self._passes.fleet.on_root(lambda data: setattr(data.goals, "epochs", epochs))
        return epochs > 0

    def _find_end(self) -> tuple[float, _Mark]:
        """Returns the position and the mark at which the epoch ends, as far as that is known."""
        division = self._division
        if division is None or division.walker is None or not division.source.is_endless:
            return self._last_step, self._goal
        mark = self._marks[self._name]
        stop = division.walker.find_stop(self._goal.passes // _PASS)
        step = self._first_step + math.ceil((stop - mark.items) / self._step_items)
        if not stop or step >= self._last_step:  # A later trainer goes on within this pass.
            step = int(self._last_step if stop else self.position)
            stop = stop or mark.items + (step - self._first_step) * self._step_items
            return step, _Mark(mark.passes, stop)
        return step, _Mark(self._goal.passes, stop)

    def _count_ends(self) -> int:
        """Returns how often all ranks have seen a stream end."""
        return 0 if self._division is None else self._division._num_ends

    def settle(self) -> None:
        """Ends the epoch if this site has no batch left. Call it after the step of each batch.

        It may wait for the other sites, and come back with samples that one of them has lost.
        """
        if self.is_epoch_over:
            return
        if self.sets_length:
            self._ahead = self._ahead or self._fetch(may_meet=True)
            is_over = not self._ahead
        else:
            is_over = self.is_last_batch
            if not is_over:
                self._look_ahead()
                is_over = not self._ahead
                is_over |= not self._epoch_batches and self._count_ends() > self._num_ends
        if is_over:
            self._end_epoch()

    def _end_epoch(self) -> None:
        self.is_epoch_over = True
        if self.sets_length:
            self.is_stopped = not self._passes.is_complete
            if self.is_stopped:
                return
            step, mark = self._find_end()
            walker = self._division and self._division.walker
            is_spent = bool(walker and walker.is_one_shot and step == self._first_step)
            self.position = self._first_step = int(step)
            self._marks[self._name] = mark
            self._asked[self._name] = _Mark(self._goal.passes, mark.items)
            self.is_complete = is_spent or self._is_past_limit(self.epoch + 1, step)
            self._passes.is_complete = self.is_complete
        elif not (self._ahead or self.is_last_batch):
            self.is_stopped = True
            return
        self.epoch += 1
        self.num_batches = 0
        self.close()

    # -- batches ---------------------------------------------------------------------------

    @property
    def is_last_batch(self) -> bool:
        """Whether this site expects no further batch in the epoch."""
        return not self._ahead if self.sets_length else 0 < self._epoch_batches <= self.num_batches

    def __iter__(self) -> LeasedFeed:
        return self

    def __next__(self) -> Any:
        if not (self.is_epoch_over or self.is_last_batch):
            self._look_ahead()
        if self._call is None or not self._ahead:
            raise StopIteration
        batch = self._ahead.pop()
        self.num_batches += 1
        if self.sets_length:  # A trainer must know which batch ends the accumulation.
            self._look_ahead()
        self._call.num_ahead = len(self._ahead)
        self._learner._on_batch(batch)
        return batch

    def _look_ahead(self) -> None:
        self._ahead = self._ahead or self._fetch(may_meet=False)

    def _fetch(self, *, may_meet: bool) -> list[Any]:
        """Returns the next batch in a list, which is empty if there is none."""
        assert self._call is not None, "open"
        try:
            return [self._call.next_batch() if may_meet else self._call.next_own_batch()]
        except StopIteration:
            return []
        except UsageError:  # A loader seems empty once its leases have ended with the run.
            if self._passes.fleet.on_root(lambda data: data._is_over()):
                return []
            raise

    # -- progress --------------------------------------------------------------------------

    def on_step(self) -> None:
        """Moves the position, after an inner step."""
        if self.sets_length and not self.is_epoch_over:
            self._follow_fleet(self._own_step_items / self._step_items)

    def _follow_fleet(self, own_steps: float) -> None:
        """Advances to the leader's count, which is a round old, plus an estimate of the rest."""
        learner = self._learner
        local_step = learner.local_step
        before = sum(mark.items for name, mark in self._asked.items() if name != self._name)
        num_items = learner.trainer_record.progress.own_samples - before
        counted = self._first_step + (num_items - self._marks[self._name].items) / self._step_items
        if not self._counts or counted != self._counts[-1][1]:
            self._counts[1:] = [(local_step, counted)]
        (first_at, first), (newest_at, newest) = self._counts[0], self._counts[-1]
        if newest_at > first_at:
            self._pace = (newest - first) / (newest_at - first_at)
        counted += min(local_step - newest_at, learner.settings.sync_interval) * self._pace
        # The last step of an epoch must not have the rate of its end, which may be 0.
        self.position = min(max(self.position + own_steps, counted), self._last_step - 1)
