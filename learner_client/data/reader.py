"""One loader that a script or a trainer reads, with the batches that each inner step has taken."""

from __future__ import annotations

import itertools
from collections import deque
from collections.abc import Iterable, Iterator
from typing import Any, Final, Generic, TypeVar

from torch.utils.data import DataLoader

from learner_client.data import loaders
from learner_client.data.epochs import Epochs
from learner_client.data.recognition import Candidate, Continuation, Similarity, recognize
from learner_client.data.record import EpochStart, LoaderPosition, Place
from learner_client.data.sources import SourceMeter
from learner_client.private_names import Warn

T = TypeVar("T")

MANY_STEPS: Final = 20
"""A ``GradScaler`` skips fewer steps in a row."""
_MAX_AHEAD: Final = 256


class Reader(Generic[T]):
    """One call of ``batches`` or ``resume_loader``.

    Attributes:
        is_self_positioned: whether it reads from one of this library's sources.
        meter: that of the source, if the size of the batches is known.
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
        warn: Warn,
    ) -> None:
        self.epochs = Epochs(loader, shuffle_seed, warn)
        self.is_self_positioned = loaders.follows_local_step(loader)
        self.meter, self._samples_per_batch = _meter_of(loader)
        self.start = start
        self.shuffle_seed = shuffle_seed
        self.batches_per_step = batches_per_step
        self.mark: LoaderPosition | None = None
        self.match: Continuation | None = None
        self.num_skipped = self.num_given = self.num_ahead = self.num_steps = 0
        self.has_begun = self.is_closed = False
        self.ended_at: int | None = None
        self._most_per_step = 0
        self._fewest_per_step: int | None = None
        self._earlier: deque[tuple[EpochStart | None, Place]] = deque(maxlen=_MAX_AHEAD)

    @property
    def is_restartable(self) -> bool:
        """Whether the loader has no position of its own, which the script may have set."""
        parts = loaders.parts_of(self.epochs.loader)
        return not any(isinstance(x, Iterator) or loaders.has_state(x) for x in parts)

    @property
    def has_skipped_too(self) -> bool:
        """Whether the script took far more batches for its first step than for any step before."""
        if self.mark is None or self.batches_per_step:
            return False
        size = self.epochs.batch_size
        usual = self.mark.most_per_step * max(self.mark.start.batch_size, size)
        return self.num_given * size > MANY_STEPS * usual

    def advice(self, text: str) -> str:
        """Returns advice on ``start``, unless a trainer reads the loader or it was followed."""
        return text if self.start is None and not self.batches_per_step else ""

    def take(self, *, within_epoch: bool) -> T:
        """Returns the next batch. Raises what the loader raises."""
        before = self.epochs.start, self.epochs.place
        batch = self.epochs.next_in_epoch() if within_epoch else next(self.epochs)
        self._earlier.append(before)
        self.num_given += 1
        if self.meter is not None:
            self.meter.on_given(self._samples_per_batch)
        return batch

    def end_step(self) -> LoaderPosition | None:
        """Returns the place after the trained batches, if this loader feeds the training."""
        num_ahead = max(min(self.num_ahead, self.num_given, len(self._earlier)), 0)
        num_trained = self.num_given - num_ahead
        self.num_given = num_ahead
        if self.meter is not None:
            self.meter.num_ahead = num_ahead * self._samples_per_batch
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
        return LoaderPosition(start, place, self._most_per_step, fewest)

    def fits(
        self, mark: LoaderPosition, similarity: Similarity | None, *, is_inherited: bool
    ) -> bool:
        """Whether the loader continues at a mark. If so, `resume` or `give_up` must follow."""
        # A state includes the loader's generators, and only the first epoch begins without it.
        if self._can_load(mark) and (not is_inherited or mark.place.epoch):
            self.match = Continuation(mark.place)
        elif self.is_self_positioned:
            self.match = None
        else:
            is_current = mark.fewest_per_step is not None
            candidate = Candidate(mark.start, mark.place, is_current, is_inherited)
            self.match = recognize(self.epochs, candidate, similarity)
        return self.match is not None

    def give_up(self) -> None:
        """Undoes `fits`."""
        self.epochs.give_up()
        self.match = None

    def resume(self, mark: LoaderPosition, num_later_steps: int) -> None:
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

    def _can_load(self, mark: LoaderPosition) -> bool:
        has_state = mark.state is not None and loaders.has_state(self.epochs.loader)
        return has_state and mark.start.loader == self.epochs.kind


def _meter_of(loader: object) -> tuple[SourceMeter | None, int]:
    """Returns the meter of the source that a loader reads directly, and the samples per batch."""
    parts = [loader]
    group = 1
    # Accelerate's loaders have this attribute, and may cut or join the batches.
    if isinstance(loader, DataLoader) and not hasattr(loader, "base_dataloader"):
        parts = [loader.dataset, loader.batch_sampler, loader.sampler]
        group = loader.batch_size or 1
    for part in parts:
        if getattr(type(part), "follows_local_step", False) and hasattr(part, "_meter"):
            source: Any = part
            return source._meter, group * source._samples_per_item
    return None, 0
