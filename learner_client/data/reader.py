"""One loader that a script or a trainer reads, with the batches that each inner step has taken."""

from __future__ import annotations

import itertools
from collections import deque
from collections.abc import Iterable, Iterator
from typing import Final, Generic, TypeVar

import torch

from learner_client.data import loaders
from learner_client.data.epochs import Epochs
from learner_client.data.recognition import Match, recognize
from learner_client.data.record import EpochStart, Mark, Place

T = TypeVar("T")

_MAX_AHEAD: Final = 256


class Reader(Generic[T]):
    """One call of ``batches`` or ``resume_loader``.

    Attributes:
        start: the number of batches that the script asked to skip, if it did.
        batches_per_step: as a trainer has stated it; None for ``batches``.
        mark: the mark at which it resumed.
        match: its own place for that mark, or for the local step if there was no record.
        num_skipped: the batches before the place at which it began.
        num_given: batches since the last inner step, and those that were ahead then.
        num_ahead: batches that a trainer has fetched, but does not train on in this step.
        num_steps: inner steps that took batches from it.
        ended_at: the local step at which it last told the script to stop.
    """

    def __init__(
        self,
        loader: Iterable[T],
        start: int | None,
        shuffle_seed: int | None,
        batches_per_step: int | None,
    ) -> None:
        self.epochs = Epochs(loader, shuffle_seed)
        self.start = start
        self.shuffle_seed = shuffle_seed
        self.batches_per_step = batches_per_step
        self.mark: Mark | None = None
        self.match: Match | None = None
        self.num_skipped = self.num_given = self.num_ahead = self.num_steps = 0
        self.has_begun = self.is_closed = self.is_rewound = False
        self.ended_at: int | None = None
        self._num_nodes: int | None = None
        """`_num_autograd_nodes` when the last batch was given."""
        self._has_dropped = False
        self._most_per_step = 0
        self._fewest_per_step: int | None = None
        self._earlier: deque[tuple[EpochStart | None, Place]] = deque(maxlen=_MAX_AHEAD)

    @property
    def is_restartable(self) -> bool:
        """Whether the loader has no position of its own, which the script may have set."""
        parts = loaders.parts_of(self.epochs.loader)
        return not any(isinstance(x, Iterator) or loaders.has_state(x) for x in parts)

    @property
    def has_dropped_batch(self) -> bool:
        """Whether one of its batches was not followed by a forward pass with gradients."""
        return self._has_dropped or self._num_nodes == _num_autograd_nodes()

    def take(self, *, within_epoch: bool) -> T:
        """Returns the next batch. Raises what the loader raises."""
        self._has_dropped = self.has_dropped_batch
        before = self.epochs.start, self.epochs.place
        batch = self.epochs.next_in_epoch() if within_epoch else next(self.epochs)
        self._earlier.append(before)
        self.num_given += 1
        self._num_nodes = _num_autograd_nodes()
        return batch

    def end_step(self) -> Mark | None:
        """Returns the place after the trained batches, if this loader feeds the training."""
        num_ahead = max(min(self.num_ahead, self.num_given, len(self._earlier)), 0)
        num_trained = self.num_given - num_ahead
        self.num_given = num_ahead
        self.num_steps += bool(num_trained)
        self._most_per_step = max(self._most_per_step, num_trained)
        if self._fewest_per_step is None or num_trained < self._fewest_per_step:
            self._fewest_per_step = num_trained
        now = self.epochs.start, self.epochs.place
        start, place = self._earlier[-num_ahead] if num_ahead else now
        # An evaluation's iterator may be left open, but serves no later step.
        is_feeding = num_trained or self.num_steps > 1 or self.mark is not None
        if not is_feeding or start is None:
            return None
        # A first step may include batches that the script dropped, or that a GradScaler skipped.
        fewest = self._fewest_per_step if self.num_steps > 1 else min(num_trained, 1)
        return Mark(start, place, self._most_per_step, fewest)

    def fits(self, mark: Mark, *, is_current: bool, is_inherited: bool) -> bool:
        """Whether the loader continues at a mark. If so, `resume` or `give_up` must follow."""
        epochs = self.epochs
        # A state includes the loader's generators, and only the first epoch begins without it.
        if self._can_load(mark) and (not is_inherited or mark.place.epoch):
            self.match = Match(mark.place)
        else:
            is_current &= not loaders.follows_local_step(epochs.loader)
            self.match = recognize(
                epochs, mark.start, mark.place, is_current=is_current, is_inherited=is_inherited
            )
        return self.match is not None

    def give_up(self) -> None:
        """Undoes `fits`."""
        self.epochs.give_up()
        self.match = None

    def resume(self, mark: Mark, num_later_steps: int) -> None:
        """Goes to a mark that `fits`, and past the batches of the steps that followed it."""
        assert self.match is not None, "it fits"
        epochs = self.epochs
        if mark.state is not None and self._can_load(mark):
            state, place = mark.state
            epochs.load(state, place, mark.start.draws if place.epoch == mark.place.epoch else {})
        epochs.advance(mark.start, self.match.place)
        num_samples = num_later_steps * (mark.fewest_per_step or 0) * mark.start.batch_size
        if mark.place.num_samples:  # A resized island has another share of them.
            num_samples = num_samples * self.match.place.num_samples // mark.place.num_samples
        self.skip_to(mark.place.num_batches + num_samples // epochs.batch_size)
        self.mark = mark
        self._most_per_step = mark.most_per_step

    def skip_to(self, num_batches: int) -> None:
        """Loads and drops batches, unless this many are behind it already."""
        num_left = max(num_batches - self.epochs.place.num_batches, 0)
        deque(itertools.islice(self.epochs, num_left), maxlen=0)
        self.num_skipped = self.epochs.place.num_batches

    def _can_load(self, mark: Mark) -> bool:
        has_state = mark.state is not None and loaders.has_state(self.epochs.loader)
        return has_state and mark.start.loader == self.epochs.description


def _num_autograd_nodes() -> int:
    """Counts the operations that autograd has recorded on this thread. It needs no hook."""
    return torch._C._autograd._get_sequence_nr()
