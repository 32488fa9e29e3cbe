"""Divides a script's own loader among the sites, by leasing its data.

The data becomes a source that is named by a fingerprint of its contents. Sites that hold the same
data thus share one source, and each trains what it leases of it. A site with data of its own, or
with a part that its script has cut out, has a source to itself and reads all of it. No site has to
know the other sites, or wait for them.

A position in the source stands for one of three things:

- A sample, if the loader has one of PyTorch's plain samplers. The run then shuffles the source, so
  the batch size and the number of ranks may differ and change, and the data may grow.
- An item of any other sampler, which a `Walker` finds without loading anything.
- A batch of a stream. The walker loads and drops the batches of the other sites.

In an island, ranks that hold the same data get different positions. If the script has given each
rank a part, they all get the same positions, each in its own part.
"""

import itertools
import math
from collections import deque
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass, field, replace
from typing import Any, Final, NamedTuple, Protocol

import numpy as np
import torch
from torch.utils.data import BatchSampler, DataLoader, IterableDataset

from decoupled_diloco.values.data_sources import BY_CONTENTS, ENDLESS, MAX_SOURCES, DataSource
from learner_client.data.cursor import LeasedCursor
from learner_client.data.fingerprints import checksums_of, digest_of, fingerprint_spans
from learner_client.data.leased_data import LeasedData
from learner_client.data.leases.queue import StreamPlace
from learner_client.data.leases.samples import Index, deal
from learner_client.data.loaders import inspection
from learner_client.data.loaders.draws import Generators
from learner_client.data.mixture import Mixture
from learner_client.data.walker import Walker

_HEAD_BATCHES: Final = 4
_HEAD_INDICES: Final = 64
_MAX_SHORTER: Final = 8
"""Data is compared with the longest so many sources that it might have grown from."""
_MAX_KNOWN: Final = 8
_FEW_ITEMS: Final = 64
"""A stream with shorter epochs repeats too fast for the order of its leases to matter."""


class Fleet(Protocol):
    """A rank's access to the leases. Both methods are collectives, and their results are JSON."""

    def on_root[T](self, work: Callable[[LeasedData], T]) -> T:
        """Runs ``work`` on rank 0, and returns its result on all ranks."""

    def share[T](self, value: T) -> list[T]:
        """Returns the value of each group of ranks that share a batch."""

    @property
    def are_all_reading(self) -> bool:
        """Whether all ranks call ``batches``, without which there can be no collective."""

    @property
    def group(self) -> tuple[int, int]:
        """This rank's group, and the number of groups."""


class _Recorded(NamedTuple):
    """The part of a recorded source by which a loader recognizes it."""

    name: str
    length: int
    fingerprint: str
    seed: str
    is_open: bool


@dataclass
class Division:
    """A loader's data as a source. Iterating over it draws the indices or batches of one pass.

    Attributes:
        sizes: the positions that each group of ranks takes per batch, or one size for all.
        is_grouped: whether a batch is a list of items, and not a single one.
        drops_last: whether a partial batch is left out.
        head: the items of the first batch.
        walker: finds the item at a position; None if the position is itself the index.
        estimate: the items that a stream states to have in an epoch, or 0.
        has_turned: whether the iteration has ended only to restart the workers in another epoch.
    """

    fleet: Fleet
    loader: Any
    source: DataSource
    sizes: list[int]
    is_grouped: bool
    drops_last: bool
    head: Sequence[Any]
    walker: Walker | None = None
    estimate: int = 0
    has_turned: bool = False
    _epoch: int | None = None
    _stop: int = 0
    _num_ends: int = 0
    _num_left_over: int = 0
    """The samples of the partial batch with which the newest draw has ended."""
    _num_to_drop: int = 0
    _mixture: Mixture = field(init=False)

    def __post_init__(self) -> None:
        self._mixture = Mixture.of(self.source)

    def __iter__(self) -> Iterator[Any]:
        while True:
            if self.is_grouped and len(set(self.sizes)) == 1:  # A script may ramp its batch size.
                self.sizes = [self.loader.batch_sampler.batch_size] * len(self.sizes)
            drawn, num_epochs = self.fleet.on_root(self._draw)
            if drawn is None:
                return
            own = deal(drawn, self.sizes, self.fleet.group[0] % len(self.sizes))
            if self.walker is None:
                if self._turns_epoch(drawn):
                    return
                items: list[Any] | None = [index for _, index in own]
            else:
                items = self._walk(self.walker, own, len(drawn), math.ceil(num_epochs))
            if items is not None:
                yield items if self.is_grouped else items[0]
            elif not num_epochs:  # An iterator has ended, and the run goes on.
                return

    def _draw(self, data: LeasedData) -> tuple[list[Index] | None, float]:
        """Returns the positions of all ranks' next batch, and the source's goal in epochs."""
        if self.walker is not None and self.source.is_endless:
            first = self.walker.find_first(self._stop)
            place = StreamPlace(first, self._stop, self.estimate, self.walker.reach)
            data.describe_stream(self.source, place)
        elif self._num_to_drop:  # Or else this pass would have these samples twice.
            data.batch(self._num_to_drop, mixture=self._mixture)
        self._num_to_drop = self._num_left_over = 0
        drawn = data.batch(sum(self.sizes), mixture=self._mixture)
        if drawn and self.drops_last and len(drawn) < sum(self.sizes):
            data.take_back(len(drawn))  # A lost site's samples may yet fill this batch.
            self._num_left_over = len(drawn)
            drawn = None
        return drawn, data.goal_of(self.source)

    def _turns_epoch(self, drawn: list[Index]) -> bool:
        """Tells the data set of a new epoch. Returns whether its workers must be started again."""
        epoch, _ = drawn[0]
        data = getattr(self.loader, "dataset", None)
        if data is None or epoch == self._epoch or not hasattr(data, "set_epoch"):
            return False
        self._epoch = epoch
        data.set_epoch(epoch)
        if self.loader.num_workers:
            self.fleet.on_root(lambda leased: leased.take_back(len(drawn)))
            self.has_turned = True
        return self.has_turned

    def _walk(
        self, walker: Walker, own: list[Index], num_drawn: int, num_epochs: int
    ) -> list[Any] | None:
        """Returns the items at this rank's positions, or None if any rank's lie after the end."""
        positions = [epoch * self.source.length + index for epoch, index in own]
        items = walker.read(positions, num_epochs)
        if not self.source.is_endless:
            return items
        found = self.fleet.share((items is None and walker.find_stop(num_epochs), len(walker.ends)))
        if stops := [stop for stop, _ in found if stop]:
            walker.note_end(min(stops))
            self._stop = min(stops) if num_epochs else 0
            self.fleet.on_root(lambda data: data.return_reserve(self.source, num_drawn))
            return None
        num_ends = max(count for _, count in found)
        if self._num_ends < num_ends and positions[0] >= num_ends * _FEW_ITEMS:
            # What a lost site has left of the last epoch must come before the rest of this one.
            self.fleet.on_root(lambda data: data.return_reserve(self.source, 0))
        self._num_ends = num_ends
        return items

    def load(self, drawn: Iterable[Any]) -> Iterable[Any]:
        """Returns the batches for items such as this division yields."""
        if is_map_style(self.loader):
            return inspection.with_sampler(self.loader, drawn)
        return map(self.loader.__getitem__, drawn) if self.walker is None else drawn

    def load_head(self) -> Any:  # noqa: ANN401 - a batch
        """Returns the first batch, without a lease and without moving the loader."""
        return next(iter(self.load([list(self.head) if self.is_grouped else self.head[0]])))

    def begin_pass(self) -> None:
        """Forgets where the previous call of ``batches`` has ended."""
        self._stop = 0
        self._num_to_drop = self._num_left_over


class DividedCursor[T](LeasedCursor[T]):
    """Loads the batches that a `Division` draws. They end unless it only turns the epoch."""

    def __init__(self, division: Division) -> None:
        super().__init__(division.loader, lambda: not division.has_turned)
        self.division = division
        self._batch_loader: Iterable[Any] = ()
        division.begin_pass()

    def _open_epoch(self) -> Iterator[T]:
        # A loader is kept for its persistent workers, unless those have the old epoch.
        if self.division.has_turned or not isinstance(self._batch_loader, DataLoader):
            self._batch_loader = self.division.load(self.division)
        self.division.has_turned = False
        return iter(self._batch_loader)


def is_map_style(loader: Any) -> bool:  # noqa: ANN401 - any iterable
    """Whether a loader does no more than PyTorch's to load the indices of its sampler."""
    if not isinstance(loader, DataLoader) or isinstance(loader.dataset, IterableDataset):
        return False
    iterates = type(loader).__iter__.__qualname__
    return iterates in ("DataLoader.__iter__", "StatefulDataLoader.__iter__")


class Divider:
    """Turns the loaders of one process into sources."""

    def __init__(self, fleet: Fleet) -> None:
        self._fleet = fleet
        self._known: dict[int, tuple[int, Division]] = {}
        """By a loader's id, its length and its division, which keeps the loader alive."""
        self._ends: dict[str, list[int]] = {}
        """By the name of a stream's source, its `Walker.ends`."""

    def open[T](
        self, loader: Iterable[T], shuffle_seed: int | None, *, is_restarting: bool
    ) -> LeasedCursor[T] | None:
        """Returns a cursor over a loader's leased batches; None if the run has no room for it."""
        length = inspection.length_of(loader)
        known_length, division = self._known.pop(id(loader), (-1, None))
        if division is None or known_length != length:
            recorded = [_Recorded(*row) for row in self._fleet.on_root(_list_recorded)]
            division = self._divide_samples(loader, shuffle_seed, recorded)
            if division is None and len(recorded) >= MAX_SOURCES // 2:
                return None  # Its generator gives other batches in every process or call.
            if division is None and is_restarting and is_map_style(loader):
                division = self._continue_items(loader, {x.name for x in recorded})
            opened = division or self._divide_items(loader)
            if isinstance(opened, LeasedCursor):
                return opened
            division = opened
        self._known[id(loader)] = length, division
        if len(self._known) > _MAX_KNOWN:
            del self._known[next(iter(self._known))]
        return DividedCursor(division)

    def close(self) -> None:
        """Releases the loaders, which ends the workers of a stream."""
        self._known.clear()

    def is_exhausted(self) -> bool:
        """Whether the newest draw has reached the end of the script's passes. A collective."""
        return self._fleet.on_root(lambda data: data.is_exhausted)

    def _divide_samples(
        self, loader: object, shuffle_seed: int | None, recorded: Sequence[_Recorded]
    ) -> Division | None:
        """Returns a division by samples; None unless all ranks read the same data plainly."""
        plain = _read_plainly(loader, self._fleet.group[1])
        if not all(self._fleet.share(plain is not None)) or plain is None:
            return None
        probed, batch_size, own_seed = plain
        seed = "" if own_seed is None else str(own_seed if shuffle_seed is None else shuffle_seed)
        length = len(probed.dataset)
        alike = [x for x in recorded if x.fingerprint and bool(x.seed) == bool(seed)]
        shorter = {x.length for x in alike if x.length < length and not x.is_open}
        lengths = [length, *sorted(shorter, reverse=True)[:_MAX_SHORTER]]
        own = fingerprint_spans(probed, list(map(range, lengths)))
        of_groups = self._fleet.share((batch_size, length, own, seed))
        if any(other[1:3] != of_groups[0][1:3] for other in of_groups):
            return None
        name = BY_CONTENTS + digest_of((length, own[0], bool(seed)))
        source = DataSource(name, length, of_groups[0][3], fingerprint=own[0], may_grow=True)
        prints = set(zip(lengths, own, strict=True))
        if same := [x for x in alike if (x.length, x.fingerprint) in prints]:
            earlier = max(same, key=lambda x: x.length)
            source = replace(source, name=earlier.name)
        sizes = [size for size, *_ in of_groups]
        is_grouped = probed.batch_sampler is not None
        drops_last = is_grouped and probed.batch_sampler.drop_last
        head = range(min(batch_size, length))
        return Division(self._fleet, loader, source, sizes, is_grouped, drops_last, head)

    def _continue_items(self, loader: Any, names: set[str]) -> Division | None:  # noqa: ANN401
        """Returns a division that continues a recorded source; None if the loader has other items.

        A script may have told its sampler to leave out the trained samples in its next pass. The
        leases know better which these are, and the pass after that one shows the source. So does
        the whole of a range that begins after them.
        """
        items, batch_size = _find_items(loader)
        if isinstance(items, range) and batch_size:
            whole = range(items.start % items.step, items.stop, items.step)
            batches = BatchSampler(whole, batch_size, loader.batch_sampler.drop_last)
            opened = self._divide_items(loader)
            if not (isinstance(opened, Division) and opened.source.name in names):
                loader = inspection.with_sampler(loader, batches)
        saved = inspection.SavedAttributes([items])
        for _ in range(2):
            opened = self._divide_items(loader)
            if isinstance(opened, Division) and opened.source.name in names:
                return opened
            if not (isinstance(opened, Division) and (length := inspection.length_of(items))):
                break
            with Generators(loader).preserve_global():
                deque(itertools.islice(items, length + 1), maxlen=0)
        saved.restore()
        return None

    def _divide_items(self, loader: Any) -> Division | LeasedCursor[Any]:  # noqa: ANN401
        """Returns a division by a walker, or a plain cursor if the loader draws leases itself."""
        items, batch_size = _find_items(loader)
        is_stream = items is loader
        length = 0 if is_stream else inspection.length_of(items)
        num_iterators = sum(map(len, self._ends.values())) if isinstance(items, Iterator) else 0
        num_samples = 0 if is_stream else inspection.length_of(loader.dataset)
        is_permutation = 0 < length == num_samples
        walker = Walker(loader, items, length, seed=num_iterators, is_permutation=is_permutation)
        num_drawn = self._fleet.on_root(lambda data: data.status.num_samples)
        walker.peek(1)
        if self._fleet.on_root(lambda data: data.status.num_samples > num_drawn):
            if not is_stream:
                self._fleet.on_root(LeasedData.take_back)
            return LeasedCursor(loader, self.is_exhausted, walker.release() if is_stream else None)
        head = walker.peek(_HEAD_INDICES if batch_size else _HEAD_BATCHES)
        contents = [length, list(map(checksums_of, head))]
        if num_samples:
            contents += [num_samples, fingerprint_spans(loader, [range(num_samples)])]
        digests = self._fleet.share(digest_of(contents))
        is_dealt = len(set(digests)) == 1
        name = BY_CONTENTS + digest_of(digests[:1] if is_dealt else digests)
        if not length:
            walker.continue_after(self._ends.setdefault(name, []))
        length = min(self._fleet.share(length))
        return Division(
            self._fleet,
            loader,
            DataSource(name, length or ENDLESS),
            sizes=[batch_size or 1] * (len(digests) if is_dealt else 1),
            is_grouped=bool(batch_size),
            drops_last=loader.batch_sampler.drop_last if batch_size else is_stream,
            head=head[: batch_size or 1],
            walker=walker,
            estimate=inspection.length_of(loader) if is_stream else 0,
        )


def _list_recorded(data: LeasedData) -> list[_Recorded]:
    return [
        _Recorded(source.name, source.length, source.fingerprint, source.seed, is_open)
        for source, is_open in data.list_sources()
        if source.name.startswith(BY_CONTENTS)
    ]


def _read_plainly(loader: Any, num_groups: int) -> tuple[Any, int, int | None] | None:  # noqa: ANN401
    """Describes a loader that reads each sample once per epoch; None for any other.

    The run's own order can replace the sampler of such a loader.

    Returns:
        The loader as a ``DataLoader``, its batch size, and its seed unless it keeps the order.
    """
    if type(loader) in (list, tuple, range, np.ndarray, torch.Tensor) and len(loader):
        return DataLoader(loader, batch_size=None), 1, None
    if not is_map_style(loader) or not (length := inspection.length_of(loader.dataset)):
        return None
    sampler, batch_size = _find_items(loader)
    kind = _torch_name(sampler)
    seed = None
    if kind == "DistributedSampler" and sampler.num_replicas == num_groups:
        seed = sampler.seed if sampler.shuffle else None
    elif kind == "RandomSampler" and not sampler.replacement and len(sampler) == length:
        seed = (sampler.generator or torch.default_generator).initial_seed()
    elif kind != "SequentialSampler" or len(sampler) != length:
        return None
    # Without a batch size, a batch sampler's items would be whole batches.
    is_plain = batch_size or loader.batch_sampler is None
    return (loader, batch_size or 1, seed) if is_plain else None


def _find_items(loader: Any) -> tuple[Any, int]:  # noqa: ANN401 - any iterable
    """Returns what a walker reads, and how many of its items make a batch; 0 if each is one."""
    if not is_map_style(loader):
        return loader, 0
    if (batches := loader.batch_sampler) is None:
        return loader.sampler, 0
    if _torch_name(batches) == "BatchSampler":
        return batches.sampler, batches.batch_size
    return batches, 0


def _torch_name(sampler: object) -> str:
    """Returns the name of a sampler's class if it is PyTorch's or a library's copy, or else ""."""
    kind = type(sampler)
    is_known = kind.__module__.partition(".")[0] in ("torch", "torchdata", "accelerate")
    return kind.__name__.removeprefix("Seedable") if is_known else ""
