"""Iterates over a script's own loader, epoch after epoch, and returns to a recorded place in it.

A *place* is an epoch, the samples yielded in it, and the batches yielded in all epochs. Whenever an
epoch begins, its random state (the *draws*) and checksums of its first batch are kept as an
`EpochStart`. With that, a later process repeats the epoch's order and verifies the data.

An *indexed* loader is an ordinary ``DataLoader`` over a map-style data set. It reaches a place by
skipping its sampler's indices. Any other loader is a *stream*, and must load and drop batches,
unless it has a ``state_dict``.

To resume, call `Epochs.compare`, and then either `advance` or `give_up`. A comparison first saves
the random generators and the samplers' attributes, so that giving it up leaves the script's batches
unchanged.
"""

import contextlib
import itertools
import operator
from collections import deque
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import partial
from typing import Any

import torch
from torch.utils.data import BatchSampler, DataLoader, IterableDataset

from learner_client.data.cursor import empty_loader_error, epoch_of, loader_parts, set_epoch
from learner_client.data.loaders import inspection, samples
from learner_client.data.loaders.draws import GLOBAL, Draws, Generators
from learner_client.data.loaders.inspection import SavedAttributes
from learner_client.data.record import EpochStart, Place
from learner_client.private_names import Warn


class Epochs[T](Iterator[T]):
    """The endless sequence of a loader's epochs. An iterator has only one.

    Args:
        loader: any iterable. Its attributes are swapped only briefly, but ``set_epoch`` is called.
        shuffle_seed: with the epoch, it replaces the generator of PyTorch's random samplers.

    Attributes:
        place: the place after the last batch.
        start: the beginning of that epoch; None before the first batch.
        length: samples per epoch, or 0 if the loader does not show that.
        share: the index of this rank's part of the data, and the number of such parts in the run.
        set_epoch: is called before each epoch.
        is_approximate: whether it resumed with random draws that could not be replayed.
    """

    def __init__(self, loader: Iterable[T], shuffle_seed: int | None, warn: Warn) -> None:
        self.loader: Any = loader
        self.is_indexed = inspection.is_indexed(loader, warn)
        self.kind = inspection.kind_of(loader)
        self.place = self._first_place = Place(epoch_of(loader))
        self.start: EpochStart | None = None
        self.is_approximate = False
        self.length = self._stated_epoch_size()
        self._epoch_size = self.length
        """Like `length`, but measured once an epoch has ended."""
        self.share = [0, 1]
        self.set_epoch: Callable[[int], object] = partial(set_epoch, loader)
        self._is_epoch_over = False
        self._draws_to_replay: dict[str, str] = {}
        """Random states from `load`, which apply only to the next start of the loader."""
        self._shuffle_seed = shuffle_seed
        self._generators = Generators(loader)
        self.seeds = [*self._generators.own_seeds, shuffle_seed]
        self._remaining_batches: Iterator[tuple[T, int]] | None = None
        """The current epoch's further batches and their sizes; None while no epoch is open."""
        self._states_before_compare: dict[str, bytes] = {}
        self._attributes_before_compare = SavedAttributes()
        self._unused_pass: Iterator[Any] | None = None
        """The sampler's iterator from a `compare` that did not match. The first epoch reads it."""

    def __next__(self) -> T:
        """Returns the next batch. Raises ``CONFIG_INVALID`` if the loader is empty."""
        for _ in range(2):  # The first attempt may only find the end of an epoch.
            try:
                return self.next_in_epoch()
            except StopIteration:
                if isinstance(self.loader, Iterator):
                    raise
        raise empty_loader_error()

    def next_in_epoch(self) -> T:
        """Returns the next batch. Raises StopIteration once at the end of each epoch."""
        if self._is_epoch_over:
            self._is_epoch_over = False
            self.place = Place(self.place.epoch + 1, 0, self.place.num_batches)
        if self._remaining_batches is None:
            draws = self._draws_to_replay
            self._draws_to_replay = {}
            self._remaining_batches = self._begin_epoch(self._shuffle_seed, draws)
        epoch, num_samples, num_batches = self.place
        for batch, size in self._remaining_batches:  # Takes one batch, if there is any.
            self.place = Place(epoch, num_samples + size, num_batches + 1)
            return batch
        self._epoch_size = num_samples or self._epoch_size
        self.end_epoch()
        raise StopIteration

    def end_epoch(self) -> None:
        """Leaves out the rest of an epoch that has begun. The place stays until the next batch."""
        if self._remaining_batches is not None and not isinstance(self.loader, Iterator):
            self._is_epoch_over = True
            self._remaining_batches = None

    @property
    def num_passes(self) -> float:
        """The epochs so far, with a fraction; 0 in the first one if its length is unknown."""
        fraction = self.place.num_samples / self._epoch_size if self._epoch_size else 0.0
        return self.place.epoch - self._first_place.epoch + min(fraction, 1.0)

    def close(self) -> None:
        """Releases the loader's iterator, which ends its workers."""
        self._remaining_batches = None

    def skip(self, num_batches: int, draws: Mapping[str, str], shuffle_seed: int | None) -> None:
        """Begins after a number of batches, counted over all epochs.

        ``draws`` and ``shuffle_seed`` are those of the epoch in which they end, as far as known.
        """
        epoch, num_left = self.epoch_after(num_batches)
        self.place = Place(epoch, 0, num_batches - num_left)
        num_skipped = num_left if self.is_indexed else 0
        self._remaining_batches = self._begin_epoch(shuffle_seed, draws, num_skipped)
        # An indexed loader has skipped by now. A stream loads and drops the batches here.
        deque(itertools.islice(self, num_batches - self.place.num_batches), maxlen=0)

    def epoch_after(self, num_batches: int) -> tuple[int, int]:
        """Returns the whole epochs in ``num_batches`` (0 without a length), and the rest."""
        length = 0 if isinstance(self.loader, Iterator) else inspection.length_of(self.loader)
        return divmod(num_batches, length) if length else (0, num_batches)

    # -- resuming: `compare`, and then either `advance` or `give_up` ---------------------------

    def can_reach(self, epoch: int) -> bool:
        """Whether an epoch is not before the first one. An iterator reaches only its first."""
        first = self._first_place.epoch
        return epoch == first if isinstance(self.loader, Iterator) else epoch >= first

    def compare(self, start: EpochStart, place: Place, *, is_forced: bool = False) -> bool | None:
        """Begins the epoch of ``place`` as recorded, and returns whether it has the same samples.

        None means that they cannot be compared. With ``is_forced``, an indexed loader moves to
        ``place`` even if its indices differ, so that `advance` may follow whatever the result.
        """
        self._states_before_compare = self._generators.states()
        if self._remaining_batches is None:
            # A pass may change a part, such as a sampler that skips only once.
            parts = [x for x in loader_parts(self.loader) if not isinstance(x, DataLoader)]
            self._attributes_before_compare = SavedAttributes(
                (x for x in parts if x is not self.loader.dataset)
                if self.is_indexed
                else (x for x in parts if not isinstance(x, Iterator))
            )
        if self.is_indexed:
            return self._seek(start, place, is_forced=is_forced)
        if self._remaining_batches is None or place.epoch != self.place.epoch:
            self.place = Place(place.epoch)
            self._remaining_batches = self._begin_epoch(
                start.shuffle_seed, start.draws, recorded=start.samples
            )
        if (now := self.start) is None:  # The epoch has no batch.
            return False
        # `samples`, `values` and `row` are checksums of the first batch: of its samples before
        # collation, of the collated batch, and of its first row. Each is empty if unavailable.
        is_same = samples.compare_stable(start.samples, [now.samples])
        if is_same or (start.values and now.values == start.values):
            return True
        if now.size != start.size and (is_same is None or not samples.shows_samples(self.loader)):
            # With another batch size, only the first row is still comparable.
            return samples.compare_stable(start.row, [now.row]) or is_same
        return False if start.values or now.values else is_same

    def give_up(self) -> None:
        """Undoes `compare`. A stream in its first epoch stays open, as it may not be repeatable."""
        if self.is_indexed or self.place.epoch != self._first_place.epoch:
            self._generators.load(self._states_before_compare)
            self.rewind()

    def rewind(self) -> None:
        """Forgets the place, so that the loader is started again."""
        self.place = self._first_place
        self.start = None
        self._remaining_batches = None
        self.is_approximate = False
        self._is_epoch_over = False
        self._attributes_before_compare.restore()

    def load(self, state: object, place: Place, draws: Mapping[str, str]) -> None:
        """Loads a result of the loader's ``state_dict``, which was saved at ``place``.

        Such a state may lack the global generators from which the epoch was shuffled. Their
        recorded states, in ``draws``, are therefore replayed when the loader starts.
        """
        self.loader.load_state_dict(state)
        self.place = place
        self._remaining_batches = None
        self._draws_to_replay = {name: x for name, x in draws.items() if name in GLOBAL}

    def advance(self, start: EpochStart, place: Place) -> None:
        """Loads and drops the batches up to ``place``. An indexed loader is there already."""
        before = self.place
        size = self.batch_size
        with self._generators.preserve_global() as has_drawn, contextlib.suppress(StopIteration):
            while not self.is_indexed:
                after_next = self.place.epoch, self.place.num_samples + size
                if after_next > (place.epoch, place.num_samples):
                    break
                next(self)
            self.is_approximate |= has_drawn()
        self.place = self.place._replace(num_batches=max(before.num_batches, place.num_batches))
        # After `load`, the loader skipped the epoch's first batch, so the recorded start is reused.
        if self.start is None and self.place.epoch == place.epoch:
            self.start = replace(start, seeds=self.seeds)

    def _seek(self, start: EpochStart, place: Place, *, is_forced: bool) -> bool | None:
        """Does `compare` for an indexed loader, and leaves it at ``place`` if the indices match.

        It replays the epoch's shuffle and compares the first indices. It then skips to ``place``,
        and starts the loader on some repeats of the first batch, followed by the rest of the epoch.
        """
        loader = self.loader
        sampler = self._sampler()
        # A plain BatchSampler is bypassed and its work redone, since the batch size may be new.
        is_regrouped = type(loader.batch_sampler) is BatchSampler
        is_batched = inspection.has_own_batches(loader)
        draws = Draws(self._generators, start.draws)
        is_first_epoch = place.epoch == self._first_place.epoch
        is_first_pass = is_first_epoch and start.shuffle_seed == self._shuffle_seed
        with (
            self._generators.preserve_global(),
            self._seed_samplers(start.shuffle_seed, place.epoch),
        ):
            source = self._unused_pass if is_first_pass else None
            if source is None:
                self._move_sampler_to(place.epoch)
                source = _start_sampler(sampler.sampler if is_regrouped else sampler, draws)
            items, peeked = itertools.tee(source)
            indices = itertools.chain.from_iterable(peeked) if is_batched else peeked
            first_indices = list(itertools.islice(indices, start.size))
        del indices, peeked, source  # Otherwise they would keep all skipped indices.
        is_accepted = is_forced or inspection.checksum(first_indices) == start.indices
        if not (first_indices and is_accepted):
            if is_first_pass and not draws.states:  # A second pass may give other indices.
                self._unused_pass = items
                self._attributes_before_compare = SavedAttributes()
            return False
        self._unused_pass = None
        with self._generators.preserve_global() as has_drawn:
            rest, num_skipped = _skip_samples(items, place.num_samples, is_batched=is_batched)
            self.is_approximate = has_drawn()
        if is_regrouped:
            rest = _group_indices(rest, sampler)
        first_batch = first_indices[0] if loader.batch_sampler is None else first_indices
        tap = _SamplerTap(itertools.chain([first_batch] * samples.NUM_PROBES, rest))
        batches, batch_checksums, watcher = self._load_probes(tap, start, place)
        self.place = place._replace(num_samples=num_skipped)
        sample_checksums, is_lookup = watcher.seen()
        self.start = replace(
            self._describe_start(start.shuffle_seed, draws, first_indices),
            values=batch_checksums[0],
            samples=sample_checksums[0],
            batch=samples.checksum_samples(batches[:1], []),
        )
        if start.values and start.values == batch_checksums[0]:
            return True
        is_same_batch = samples.compare_stable(start.values, batch_checksums)
        is_same = samples.judge(start.samples, sample_checksums, is_same_batch)
        # Samples that are mere ids prove nothing, so compare the data that they were collated into.
        # That needs the same share, since another rank may cut other rows out of a batch.
        if is_same and is_lookup and start.share == self.share:
            return samples.judge_lookup(start.batch, batches)
        return is_same

    def _load_probes(
        self, tap: _SamplerTap, start: EpochStart, place: Place
    ) -> tuple[list[T], list[list[int]], samples.Watcher]:
        """Starts the loader for `_seek`, and reads the repeats of the first batch from it.

        Returns:
            Those batches, the checksums of each, and the watcher of their samples.
        """
        loader = self.loader
        # Starting a loader draws a seed for its workers. That must not advance the script's
        # generators, whose restored states already include this epoch's draw.
        worker_seeds = torch.Generator(torch.get_default_device())
        worker_seeds.manual_seed(hash((torch.initial_seed(), start.indices, *place)))
        watcher = samples.Watcher(start.samples)
        with self._generators.preserve_global() as has_drawn:
            with inspection.swap_attributes(loader, generator=worker_seeds), watcher.watch(loader):
                self._remaining_batches = tap.load(loader)
            batches = [x for x, _ in itertools.islice(self._remaining_batches, samples.NUM_PROBES)]
            checksums = list(map(inspection.checksums, batches))
            # If only the first repeat matches the record, and no global generator was used, the
            # dataset draws from its own generator, which the restart has reset.
            is_only_first_same = start.values == checksums[0] and checksums[0] != checksums[1]
            self.is_approximate |= is_only_first_same and not has_drawn()
        return batches, checksums, watcher

    def _move_sampler_to(self, epoch: int) -> None:
        """Sets the epoch. A custom sampler without ``set_epoch`` runs through the earlier ones.

        Such a sampler may count its passes, or advance a generator of its own with each.
        """
        parts = [x for x in loader_parts(self.loader)[1:] if x is not self.loader.dataset]
        is_custom = any(not type(x).__module__.startswith("torch.") for x in parts)
        if is_custom and not any(hasattr(x, "set_epoch") for x in parts):
            for _ in range(epoch):
                deque(self._sampler(), maxlen=0)
        self.set_epoch(epoch)

    # -- one epoch -----------------------------------------------------------------------------

    def _begin_epoch(
        self,
        shuffle_seed: int | None,
        replayed_draws: Mapping[str, str],
        num_skipped: int = 0,
        recorded: Sequence[list[int]] = (),
    ) -> Iterator[tuple[T, int]]:
        """Starts the current epoch, sets `start`, and returns its batches, each with its size.

        Args:
            shuffle_seed: seeds PyTorch's random samplers, unless it is None.
            replayed_draws: recorded generator states from which the epoch is to be shuffled.
            num_skipped: batches that an indexed loader leaves out without loading them.
            recorded: earlier checksums, to whose shapes the samples are cut for the new ones.
        """
        epoch, num_samples, num_batches = self.place
        is_mid_epoch = num_samples > 0  # After `load`, the next batch is not the epoch's first.
        draws = Draws(self._generators, replayed_draws)
        tap = _SamplerTap(self._open_sampler(epoch), draws, num_skipped)
        # The tap records a sampler's draws. A stream may shuffle anywhere up to its first batch.
        recording = contextlib.nullcontext() if self.is_indexed else draws.record()
        loader = self.loader
        watcher = samples.Watcher(recorded)
        with self._seed_samplers(shuffle_seed, epoch), recording:
            with watcher.watch(loader):
                rest = tap.load(loader) if self.is_indexed else self._pair_with_size(iter(loader))
            # A script may catch the error of a bad sample and go on, even in the first batch.
            self._remaining_batches = rest
            if not is_mid_epoch:
                self.start = None
            head = list(itertools.islice(rest, 1))
        if head and not is_mid_epoch:
            self.start = self._describe_start(shuffle_seed, draws, tap.first)
            if not num_skipped:
                batch, size = head[0]
                (checksums, *_), _ = watcher.seen()
                if not samples.shows_samples(loader):
                    checksums = samples.checksum_samples([batch], recorded)
                self.start = replace(
                    self.start,
                    size=len(tap.first) or size,
                    values=inspection.checksums(batch),
                    row=[] if self.is_indexed else inspection.checksums(batch, first_row=True),
                    samples=checksums,
                    batch=samples.checksum_samples([batch], []) if self.is_indexed else [],
                )
        self.place = Place(epoch, num_samples + tap.num_skipped_samples, num_batches + num_skipped)
        return itertools.chain(iter(head), rest)

    def _open_sampler(self, epoch: int) -> Iterable[Any]:
        """Sets the epoch, and returns the indices of its batches if the loader is indexed."""
        unused = self._unused_pass
        self._unused_pass = None
        if unused is None or epoch != self._first_place.epoch:
            self.set_epoch(epoch)
            return self._sampler() if self.is_indexed else ()
        batches = self.loader.batch_sampler
        return _group_indices(unused, batches) if type(batches) is BatchSampler else unused

    def _describe_start(
        self, shuffle_seed: int | None, draws: Draws, indices: list[Any]
    ) -> EpochStart:
        """Describes the beginning of an epoch, apart from the contents of its first batch."""
        return EpochStart(
            loader=self.kind,
            seeds=self.seeds,
            shuffle_seed=shuffle_seed,
            draws=draws.states,
            size=len(indices),
            indices=inspection.checksum(indices),
            share=self.share,
            length=self.length,
            batch_size=self.batch_size,
            global_seed=torch.initial_seed(),
        )

    @contextlib.contextmanager
    def _seed_samplers(self, seed: int | None, epoch: int) -> Iterator[None]:
        """For the block, seeds the random samplers from ``seed`` and ``epoch`` alone."""
        with contextlib.ExitStack() as stack:
            for sampler in () if seed is None else inspection.random_samplers(self.loader):
                generator = torch.Generator(torch.get_default_device())
                generator.manual_seed(hash((seed, epoch)))
                stack.enter_context(inspection.swap_attributes(sampler, generator=generator))
            yield

    def _sampler(self) -> Any:  # noqa: ANN401 - any iterable is a sampler
        return getattr(self.loader, inspection.sampler_name(self.loader))

    def _pair_with_size(self, batches: Iterator[T]) -> Iterator[tuple[T, int]]:
        # Unlike a generator, a zip goes on after a batch has raised. The sizes are endless.
        return zip(batches, iter(lambda: self.batch_size, None), strict=False)

    def _stated_epoch_size(self) -> int:
        """Returns the `Place.num_samples` of a whole epoch, or 0 if the loader does not show it."""
        loader = self.loader
        if not isinstance(loader, DataLoader):
            return inspection.length_of(loader) * self.batch_size
        # ``len`` of a batch sampler may cost a pass, and ``len`` of a loader turns on warnings.
        if isinstance(loader.dataset, IterableDataset):
            return inspection.length_of(loader.dataset)
        if self.is_indexed or loader.batch_size:
            return inspection.length_of(getattr(loader.batch_sampler, "sampler", loader.sampler))
        return 0

    @property
    def batch_size(self) -> int:
        """The samples per batch that the loader states, or else 1."""
        size = getattr(self.loader, "batch_size", None)
        return size if isinstance(size, int) and size > 0 else 1


@dataclass(eq=False)
class _SamplerTap:
    """Replaces a ``DataLoader``'s sampler for one epoch, and counts the indices that it passes on.

    Attributes:
        sampler: yields the indices of each batch.
        draws: records the random state from which the sampler shuffles.
        num_skipped: batches that the loader does not get.
        first: the indices of the first batch.
    """

    sampler: Iterable[Any]
    draws: Draws | None = None
    num_skipped: int = 0
    first: list[Any] = field(default_factory=list)
    num_skipped_samples: int = 0
    _sizes: deque[int] = field(default_factory=deque)
    _is_batched: bool = False
    _num_asked: int = 0

    def load(self, loader: Any) -> Iterator[tuple[Any, int]]:  # noqa: ANN401 - private members
        """Starts the loader, and returns each batch with its number of samples."""
        self._is_batched = loader.batch_sampler is not None
        # With persistent workers, the loader reuses an iterator that still has the real sampler.
        if (kept := getattr(loader, "_iterator", None)) is not None:
            kept._index_sampler = self
        with inspection.swap_attributes(loader, **{inspection.sampler_name(loader): self}):
            batches = iter(loader)
        # This pass now reads from the tap. A later one by the script must get the real sampler.
        batches._index_sampler = loader._index_sampler
        # Unlike a generator, this iterator goes on after a batch has raised.
        return iter(partial(self._take, batches), None)

    def _take(self, batches: Iterator[Any]) -> tuple[Any, int]:
        """Returns a batch with its size, plus the sizes of batches that raised just before it."""
        self._num_asked += 1
        batch = next(batches)
        # Sizes are missing if the script has restarted persistent workers, as for an evaluation.
        count = min(self._num_asked, len(self._sizes))
        self._num_asked = 0
        return batch, sum(self._sizes.popleft() for _ in range(count))

    def __iter__(self) -> Iterator[Any]:
        if self.draws is None:
            return self._count_indices(iter(self.sampler))
        return self._count_indices(_start_sampler(self.sampler, self.draws))

    def _count_indices(self, batches: Iterator[Any]) -> Iterator[Any]:
        """Yields the indices of each batch that is not skipped, and queues its size."""
        for number, indices in enumerate(batches):
            size = operator.length_hint(indices, 1) if self._is_batched else 1
            if number == 0:
                is_listed = self._is_batched and not isinstance(indices, Iterator)
                self.first = list(indices) if is_listed else [indices]
            if number < self.num_skipped:
                self.num_skipped_samples += size
            else:
                self._sizes.append(size)
                yield indices


def _start_sampler(sampler: Iterable[Any], draws: Draws) -> Iterator[Any]:
    """Returns a sampler's iterator, and records its shuffle, in ``iter`` or the first ``next``."""
    draws.states.clear()  # A loader with workers discards its first iterator.
    with draws.record():
        items = iter(sampler)

    def head() -> Iterator[Any]:
        with draws.record():
            first = list(itertools.islice(items, 1))
        yield from first

    return itertools.chain(head(), items)


def _skip_samples(
    items: Iterator[Any], num_samples: int, *, is_batched: bool
) -> tuple[Iterator[Any], int]:
    """Skips samples, or as many whole batches as they fill. Also returns the samples skipped."""
    if not is_batched:
        deque(itertools.islice(items, num_samples), maxlen=0)
        return items, num_samples
    num_skipped = 0
    for batch in items:
        if num_skipped + len(batch) > num_samples:
            return itertools.chain([batch], items), num_skipped
        num_skipped += len(batch)
    return items, num_skipped


def _group_indices(indices: Iterator[Any], sampler: BatchSampler) -> Iterator[list[Any]]:
    while batch := list(itertools.islice(indices, sampler.batch_size)):
        if len(batch) == sampler.batch_size or not sampler.drop_last:
            yield batch
