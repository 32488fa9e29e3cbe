"""Reads any iterable by position, so that a stream or a sampler can be leased like a data set.

Every site runs through the same sequence, and drops the items that it has not leased. For that, the
sequence must not depend on the script's seed or on what else draws random numbers, such as dropout.
While the walker reads, it therefore swaps in random generators of its own, seeded by the epoch.

Of a stream, it keeps copies of the newest items. It can thus take over those of a lost site without
reading the epoch again, which an iterator would not even allow.
"""

import contextlib
import copy
import itertools
import random
import sys
import time
from bisect import bisect_right
from collections import OrderedDict
from collections.abc import Iterable, Iterator, Mapping, MutableMapping, Sequence
from dataclasses import dataclass
from typing import Any, Final

import numpy as np
import torch
from torch.utils.data import DataLoader

from learner_client.data.cursor import empty_loader_error, loader_parts, set_epoch
from learner_client.data.loaders.draws import Generators
from learner_client.data.loaders.inspection import SavedAttributes

_CHEAP_REWIND_S: Final = 10.0
_KEPT_EPOCHS: Final = 4
_KEPT_BYTES: Final = 64 << 20
_MAX_KEPT: Final = 4096
_OBJECT_BYTES: Final = 1 << 20
"""The assumed size of an object of an unknown class."""


@dataclass(eq=False)
class Walker:
    """Numbers the items of an iterable through all its epochs. An iterator has only one.

    Args:
        loader: the script's loader, whose parts get ``set_epoch``.
        source: the loader itself, or its sampler.
        length: the items to take in each epoch, or 0 to find out at its end.
        seed: added to the epoch to seed the generators.
        is_permutation: whether the items are all of a data set's indices. A seed that the sampler
            keeps then decides only their order, and not a split, so it is replaced too.

    Attributes:
        ends: the position after each epoch that has been read to its end.
        reach: the items before its position that it is sure to have kept, also on other ranks.
    """

    loader: object
    source: Iterable[Any]
    length: int = 0
    seed: int = 0
    is_permutation: bool = False

    def __post_init__(self) -> None:
        self.ends: list[int] = []
        self.reach = 0
        self._kept: OrderedDict[int, Any] = OrderedDict()
        self._generators = Generators(self.loader)
        self._states: dict[str, bytes] = {}
        self._attributes: dict[int, SavedAttributes] = {}
        self._epoch = 0
        self._position = 0
        self._items: Iterator[Any] | None = None
        self._epoch_s = 0.0
        """The time that reading the current epoch has taken so far."""

    @property
    def is_one_shot(self) -> bool:
        """Whether it can neither go back nor begin another epoch."""
        return isinstance(self.source, Iterator)

    def find_first(self, stop: int) -> int:
        """Returns the first position worth leasing, or 0 if it may go back for any.

        Going back beyond its `reach` means reading the epoch again. If that takes long, such items
        are left to a site that restarts, or until the walker has reached its ``stop``.
        """
        if not self.is_one_shot and (stop or self._epoch_s < _CHEAP_REWIND_S):
            return 0
        return max(self._position - self.reach, self._find_start(self._epoch))

    def peek(self, count: int) -> list[Any]:
        """Returns the first items, which `read` and `release` still give. Call it before those."""
        with self._own_generators():
            items = self._items or self._begin(0)
            head = list(itertools.islice(items, count))
        self._items = itertools.chain(head, items)
        if not self.length:
            self.reach = min(_KEPT_BYTES * len(head) // (_count_bytes(head) or 1), _MAX_KEPT) // 2
        return head

    def release(self) -> Iterator[Any] | None:
        """Gives up the open epoch, and returns its remaining items."""
        items = self._items
        self._items = None
        return items

    def continue_after(self, ends: list[int]) -> None:
        """Shares the `ends` of an earlier walker of this data. An iterator is the next epoch."""
        self.ends = ends
        if self.is_one_shot and ends:
            self._epoch = len(ends)
            self._position = ends[-1]

    def note_end(self, end: int) -> None:
        """Records the end of an epoch that another rank has reached."""
        if end > max(self.ends, default=0):
            self.ends.append(end)

    def find_stop(self, num_epochs: int) -> int:
        """Returns the position after so many epochs, or 0 if that is unknown or they are 0."""
        last = self._epoch if self.is_one_shot else num_epochs - 1
        return self.ends[last] if 0 <= last < len(self.ends) else 0

    def read(self, positions: Sequence[int], num_epochs: int) -> list[Any] | None:
        """Returns the items at some positions; None if one lies after `find_stop`.

        Raises:
            UsageError: ``CONFIG_INVALID`` if an epoch is empty.
        """
        found: list[Any] = []
        began = time.perf_counter()
        with self._own_generators():
            for position in positions:
                if not (item := self._find(position, num_epochs)):
                    return None
                found += item
        self._epoch_s += time.perf_counter() - began
        return found

    def _find(self, position: int, num_epochs: int) -> list[Any]:
        """Returns the item at a position as a list, which is empty after the last epoch."""
        while not 0 < self.find_stop(num_epochs) <= position:
            if position in self._kept:
                return [_copy(self._kept[position])]
            epoch = bisect_right(self.ends, position)
            is_elsewhere = epoch != self._epoch or position < self._position
            if self._items is None or (is_elsewhere and not self.is_one_shot):
                self._items = self._begin(epoch)
            # The position counts first, because a script may catch the error of a bad batch.
            self._position += 1
            item = list(itertools.islice(self._items, 1))
            if not item:
                self._end_epoch()
                continue
            if self.reach:
                self._kept[self._position - 1] = _copy(item[0])
                if len(self._kept) > 2 * self.reach:
                    self._kept.popitem(last=False)
            if self._position > position:
                return item
        return []

    def _end_epoch(self) -> None:
        self._position = end = self._position - 1
        if end == self._find_start(self._epoch):
            raise empty_loader_error()
        if self.ends[self._epoch : self._epoch + 1] != [end]:  # Or else it has only gone back.
            self.ends[self._epoch :] = [end]
        self._items = None

    def _find_start(self, epoch: int) -> int:
        return self.ends[epoch - 1] if epoch else 0

    def _begin(self, epoch: int) -> Iterator[Any]:
        """Starts an epoch. If it has been started before, it repeats that order."""
        self._epoch = epoch
        self._position = self._find_start(epoch)
        self._epoch_s = 0.0
        if epoch in self._attributes:  # A sampler may advance a generator of its own in each pass.
            self._attributes[epoch].restore()
        else:
            parts = loader_parts(self.loader)
            mutable = (part for part in parts if not isinstance(part, DataLoader | Iterator))
            self._attributes[epoch] = SavedAttributes(mutable)
            self._attributes.pop(epoch - _KEPT_EPOCHS, None)
        self._generators.seed(self.seed + epoch)
        if self.is_permutation:
            _replace_seeds(self.source, epoch)
        set_epoch(self.loader, epoch)
        if not self.length:
            return iter(self.source)
        # A sampler that groups by size may come up a few batches short of its stated length.
        twice = itertools.chain.from_iterable(itertools.repeat(self.source, 2))
        return itertools.islice(twice, self.length)

    @contextlib.contextmanager
    def _own_generators(self) -> Iterator[None]:
        of_script = self._generators.states()
        self._generators.load(self._states)
        try:
            yield
        finally:
            self._states = self._generators.states()
            self._generators.load(of_script)


def _count_bytes(item: object) -> int:
    """Estimates the memory of a batch."""
    if isinstance(item, torch.Tensor):
        return item.numel() * item.element_size()
    if isinstance(item, np.ndarray):
        return item.nbytes
    if isinstance(item, list | tuple | Mapping):
        return sum(map(_count_bytes, item.values() if isinstance(item, Mapping) else item))
    is_simple = isinstance(item, str | bytes | int | float | np.generic | None)
    return sys.getsizeof(item) if is_simple else _OBJECT_BYTES


def _copy(item: Any) -> object:  # noqa: ANN401 - any batch
    """A stream may reuse its buffer, a script may edit a batch, and a worker's holds a file."""
    if isinstance(item, torch.Tensor):
        return item.clone()
    if isinstance(item, np.ndarray):
        return item.copy()
    if isinstance(item, MutableMapping):
        own = copy.copy(item)
        own.update({key: _copy(value) for key, value in item.items()})
        return own
    return type(item)(map(_copy, item)) if type(item) in (list, tuple) else item


def _replace_seeds(sampler: object, seed: int) -> None:
    """Sets the seeds and the generators among a sampler's attributes."""
    attributes = getattr(sampler, "__dict__", {})
    for name, value in attributes.items():
        if name.endswith("seed") and isinstance(value, int | np.integer | None):
            attributes[name] = value if isinstance(value, bool) else seed
        elif isinstance(value, random.Random | np.random.RandomState):
            value.seed(seed)
        elif isinstance(value, np.random.Generator):
            value.bit_generator.state = type(value.bit_generator)(seed).state
