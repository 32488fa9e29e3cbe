"""Tracks one loader of a script or a trainer, and the batches that each inner step consumed.

A reader remembers the loader's place before each recent batch, because a trainer may fetch batches
before it trains on them. A step must record the position before these prefetched batches, or a
restart would leave them out.

To resume, call `Reader.try_match` with a recorded position, and then `resume` or `give_up`. The
`epochs` module describes a place, and the `resuming` module a position.
"""

import itertools
from abc import abstractmethod
from collections import deque
from collections.abc import Iterable, Iterator
from typing import Any, Final

from torch.utils.data import DataLoader

from decoupled_diloco.errors import Reason, UsageError
from learner_client.data.cursor import Cursor, loader_parts
from learner_client.data.loaders import inspection
from learner_client.data.loaders.epochs import Epochs
from learner_client.data.loaders.recognition import Continuation, recognize
from learner_client.data.record import EpochStart, LoaderPosition, Place
from learner_client.data.sources import SourceMeter
from learner_client.private_names import Warn

MANY_STEPS: Final = 20
"""No step consumes this many steps' batches, even if a ``GradScaler`` skips some steps."""
_MAX_AHEAD: Final = 256


class Reader[T](Cursor[T]):
    """The cursor of a call of ``batches`` or ``resume_loader`` whose position is recorded.

    Attributes:
        is_self_positioned: whether it reads a sampler or stream of this library, which resumes by
            itself.
        meter: counts the samples of that sampler or stream, if the size of the batches is known.
        start: the number of batches that the script asked to skip, if it did.
        shuffle_seed: makes each epoch's order depend only on this seed and the epoch.
        batches_per_step: as a trainer has stated it; None for ``batches``.
        resumed_from: the recorded position that it has continued, if any.
        match: the place in this loader that corresponds to that position, or to the learner's
            number of steps if there was no record.
        num_skipped: the batches before the place at which it began in this process.
        num_given: batches yielded since the last inner step, plus that step's `num_ahead`.
        num_ahead: batches that a trainer has fetched, but does not train on in this step.
        num_steps: inner steps that consumed batches from it.
        is_rewound: whether a repeated skip has been handled, which happens only once.
        has_dropped: whether the script took a batch without a forward pass on the one before.
        num_nodes: autograd's count of operations when the last batch was given.
    """

    def __init__(
        self,
        loader: Iterable[T],
        start: int | None,
        shuffle_seed: int | None,
        batches_per_step: int | None,
        warn: Warn,
    ) -> None:
        super().__init__(loader)
        self.epochs = Epochs(loader, shuffle_seed, warn)
        self.is_self_positioned = inspection.follows_local_step(loader)
        self.meter, self._samples_per_batch = _find_meter(loader)
        self.start = start
        self.shuffle_seed = shuffle_seed
        self.batches_per_step = batches_per_step
        self.resumed_from: LoaderPosition | None = None
        self.match: Continuation | None = None
        self.num_skipped = 0
        self.num_given = 0
        self.num_ahead = 0
        self.num_steps = 0
        self.is_rewound = False
        self.has_dropped = False
        self.num_nodes: int | None = None
        self._most_per_step = 0
        self._fewest_per_step: int | None = None
        self._places_before_batches: deque[tuple[EpochStart | None, Place]] = deque(
            maxlen=_MAX_AHEAD
        )

    def check(self) -> None:
        """See `Cursor`."""
        if self.start is not None and self.start < 0:
            raise UsageError(Reason.CONFIG_INVALID, f"start is {self.start}; at least 0")
        if self.shuffle_seed is not None and not inspection.random_samplers(self.loader):
            raise UsageError(
                Reason.CONFIG_CONFLICT,
                "shuffle_seed needs a loader with PyTorch's RandomSampler, SubsetRandomSampler or "
                "WeightedRandomSampler; seed any other sampler yourself, as with learner.shard",
            )

    @abstractmethod
    def next_batch(self, *, within_epoch: bool = False) -> T:
        """See `Cursor`. With ``within_epoch``, it raises StopIteration at the end of an epoch."""

    @property
    def is_read_by_trainer(self) -> bool:
        """Whether a trainer reads it, rather than the script's own loop."""
        return bool(self.batches_per_step)

    @property
    def is_restartable(self) -> bool:
        """Whether the loader has no position of its own, which the script may have set."""
        parts = loader_parts(self.epochs.loader)
        return not any(isinstance(x, Iterator) or inspection.has_state(x) for x in parts)

    @property
    def has_skipped_too(self) -> bool:
        """Whether the script seems to skip the trained batches, although this reader has resumed.

        The sign is that the script has read far more samples than any recorded step consumed.
        """
        if self.resumed_from is None or self.is_read_by_trainer:
            return False
        size = self.epochs.batch_size
        recorded = self.resumed_from
        most_samples_per_step = recorded.most_per_step * max(recorded.start.batch_size, size)
        return self.num_given * size > MANY_STEPS * most_samples_per_step

    @property
    def has_repeated_skip(self) -> bool:
        """Whether the script has taken as many batches as were skipped, in all or in this epoch."""
        if self.match is None or self.is_read_by_trainer or self.is_rewound:
            return False
        skipped = self.num_skipped, self.epochs.epoch_after(self.num_skipped)[1]
        most_per_step = MANY_STEPS if self.resumed_from is None else self.resumed_from.most_per_step
        return self.num_given > most_per_step and self.num_given in skipped

    def filter_advice(self, text: str) -> str:
        """Returns advice about ``start``, or "" if the script passes it already or is a trainer."""
        return text if self.start is None and not self.is_read_by_trainer else ""

    def take(self, *, within_epoch: bool) -> T:
        """Returns the next batch. Raises what the loader raises."""
        before = self.epochs.start, self.epochs.place
        batch = self.epochs.next_in_epoch() if within_epoch else next(self.epochs)
        self._places_before_batches.append(before)
        self.num_given += 1
        if self.meter is not None:
            self.meter.on_given(self._samples_per_batch)
        return batch

    def end_step(self) -> LoaderPosition | None:
        """Counts the step's batches, and returns the position after the trained ones.

        Returns None if this loader does not feed the training.
        """
        num_ahead = max(min(self.num_ahead, self.num_given, len(self._places_before_batches)), 0)
        num_trained = self.num_given - num_ahead
        self.num_given = num_ahead
        if self.meter is not None:
            self.meter.num_ahead = num_ahead * self._samples_per_batch
        self.num_steps += bool(num_trained)
        self._most_per_step = max(self._most_per_step, num_trained)
        if self._fewest_per_step is None or num_trained < self._fewest_per_step:
            self._fewest_per_step = num_trained
        now = self.epochs.start, self.epochs.place
        start, place = self._places_before_batches[-num_ahead] if num_ahead else now
        # A loader that fed only one earlier step is assumed to be an evaluation loader that the
        # script has left open.
        is_feeding = num_trained or self.num_steps > 1 or self.resumed_from is not None
        if not is_feeding or start is None:
            return None
        # A first step may include batches that the script dropped, or that a GradScaler skipped.
        fewest = self._fewest_per_step if self.num_steps > 1 else min(num_trained, 1)
        return LoaderPosition(
            start, place, most_per_step=self._most_per_step, fewest_per_step=fewest
        )

    def try_match(self, position: LoaderPosition, *, is_inherited: bool) -> bool:
        """Sets `match`, and returns whether the loader can continue at a recorded position.

        This may start the loader to compare its samples; see `recognize`. After True, `resume` or
        `give_up` must follow.
        """
        # A loader's saved state is used without comparing samples. After the first epoch, the order
        # depends on random generators that only this state holds, so a comparison would fail. A
        # branch may have new data, so it does compare while that is possible.
        must_compare = is_inherited and position.place.epoch == 0
        if self._can_load_state(position) and not must_compare:
            self.match = Continuation(position.place)
        elif self.is_self_positioned:
            self.match = None
        else:
            self.match = recognize(self.epochs, position, is_inherited=is_inherited)
        return self.match is not None

    def give_up(self) -> None:
        """Undoes `try_match`."""
        self.epochs.give_up()
        self.match = None

    def resume(self, position: LoaderPosition, num_later_steps: int) -> None:
        """Moves to the matched position, and past the steps that were trained after its record.

        Each of those steps is assumed to have consumed the fewest batches of any recorded step.
        """
        assert self.match is not None, "try_match has succeeded"
        epochs = self.epochs
        if position.state is not None and self._can_load_state(position):
            state, saved_at = position.state
            # The state may be from an earlier epoch, to which the recorded shuffle does not apply.
            draws = position.start.draws if saved_at.epoch == position.place.epoch else {}
            epochs.load(state, saved_at, draws)
        epochs.advance(position.start, self.match.place)
        num_samples = num_later_steps * (position.fewest_per_step or 0) * position.start.batch_size
        # If the number of ranks has changed, the match is a scaled place. Scale these samples too.
        if position.place.num_samples:
            num_samples = num_samples * self.match.place.num_samples // position.place.num_samples
        self.skip_to(position.place.num_batches + num_samples // epochs.batch_size)
        self.resumed_from = position
        self._most_per_step = position.most_per_step

    def skip_to(self, num_batches: int) -> None:
        """Loads and drops batches until the loader has yielded at least ``num_batches`` in all."""
        num_left = max(num_batches - self.epochs.place.num_batches, 0)
        deque(itertools.islice(self.epochs, num_left), maxlen=0)
        self.num_skipped = self.epochs.place.num_batches

    def _can_load_state(self, position: LoaderPosition) -> bool:
        has_state = position.state is not None and inspection.has_state(self.epochs.loader)
        return has_state and position.start.loader == self.epochs.kind


def _find_meter(loader: object) -> tuple[SourceMeter | None, int]:
    """Returns the meter of the source that a loader reads directly, and the samples per batch.

    Only this library's samplers and streams have one. For other loaders, it returns (None, 0).
    """
    parts = [loader]
    items_per_batch = 1
    # Accelerate's loaders have this attribute, and may cut or join the batches.
    if isinstance(loader, DataLoader) and not hasattr(loader, "base_dataloader"):
        parts = [loader.dataset, loader.batch_sampler, loader.sampler]
        items_per_batch = loader.batch_size or 1
    for part in parts:
        if getattr(type(part), "follows_local_step", False) and hasattr(part, "_meter"):
            source: Any = part
            return source._meter, items_per_batch * source._samples_per_item
    return None, 0
