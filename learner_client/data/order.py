"""Shuffled orders of samples, in memory that does not grow with their number.

The leader leases positions in an epoch's order, and stored runs count them. So all learners must
compute the same order, and it can never change. Unnamed data of up to 2**30 samples has the order
of ``torch.randperm``, which is computed in pages once a table would be too large. Longer data and
named sources use a `Permutation`, which takes constant time. A source with blocks uses a
`BlockOrder`.
"""

import functools
import threading
import zlib
from collections.abc import Callable
from concurrent.futures import Future
from dataclasses import replace
from typing import Any, Final

import numpy as np
import numpy.typing as npt
import torch

from decoupled_diloco.threads import Thread
from decoupled_diloco.values.data_sources import UNNAMED, DataSource
from decoupled_diloco.values.shuffle_windows import find_short_window
from learner_client.data.permutation import Permutation

_MAX_TABLE: Final = 1 << 23
_MAX_RANDPERM: Final = 1 << 30
_INSIDE_OUT_FROM: Final = (2**32 - 1) // 20
"""From this length on, torch uses 64-bit draws and the inside-out form of the shuffle."""

_PAGE: Final = 1 << 19
"""Positions that are computed together, and swaps that are undone together."""
_KEPT_PAGES: Final = 3
_FILTER_MASK: Final = (1 << 23) - 1

_Numbers = npt.NDArray[np.int64]

# These numbers extend the key, so that each choice is independent of the others.
_BLOCKS: Final = 0
_TURNS: Final = 1
_SAMPLES: Final = 2
_SHORT_WINDOW: Final = 3


class BlockOrder:
    """Maps the positions of one epoch to samples. Stored runs depend on it, so it never changes.

    The ``key`` selects the order, as for a `Permutation`. Memory grows only with ``open_blocks``.

    A *block* is ``block_size`` consecutive samples. The blocks are divided into ``open_blocks``
    consecutive *strata*. A *window* of positions draws one random block from each stratum, so it
    resembles the whole dataset even if that is sorted by topic. The window reads its blocks in
    turn, and each block's samples in random order. With three strata, and blocks of two samples::

        data       | a a b b | c c d d | e e f f |
        positions  | e b c e b c | a f d a f d |

    Some strata have one block more than others. Those blocks, and the samples after the last whole
    block, make up one short window.
    """

    def __init__(self, length: int, *key: int, block_size: int, open_blocks: int) -> None:
        self._length = length
        self._key = key
        self._block_size = block_size
        self._open_blocks = open_blocks
        self._num_blocks = length // block_size
        self._short = find_short_window(length, block_size * open_blocks)
        self._short_order = Permutation(len(self._short), *key, _SHORT_WINDOW)
        self._offsets = Permutation(block_size, *key, _SAMPLES)
        # Consecutive positions share their window and their turn.
        self._blocks_of = functools.lru_cache(2)(self._choose_blocks)
        self._offset_of = functools.lru_cache(1)(self._offsets.__getitem__)

    def __len__(self) -> int:
        return self._length

    def __getitem__(self, position: int) -> int:
        if not 0 <= position < self._length:
            raise IndexError(position)
        if self._short.start <= position < self._short.stop:
            within = self._short_order[position - self._short.start]
            number, offset = divmod(within, self._block_size)
            return self._spare_blocks[number] * self._block_size + offset
        blocks, number, offset = self._locate(position)
        block, shift = blocks[number]
        return block * self._block_size + (offset + shift) % self._block_size

    def find(self, positions: range) -> list[int]:
        """Returns the samples at consecutive positions of the epoch, faster than indexing does."""
        size = self._block_size
        samples: list[int] = []
        while rest := positions[len(samples) :]:
            if rest.start in self._short:
                samples.append(self[rest.start])
                continue
            blocks, number, offset = self._locate(rest.start)
            turn = blocks[number : number + len(rest)]
            samples += [block * size + (offset + shift) % size for block, shift in turn]
        return samples

    def _locate(self, position: int) -> tuple[list[tuple[int, int]], int, int]:
        """Returns the blocks of a position's full window, its block's number, and its offset."""
        if position >= self._short.stop:
            position -= len(self._short)
        window, within = divmod(position, self._block_size * self._open_blocks)
        turn, number = divmod(within, self._open_blocks)
        return self._blocks_of(window), number, self._offset_of(turn)

    def _choose_blocks(self, window: int) -> list[tuple[int, int]]:
        """Returns the blocks of a full window in the order of their turns, each with a shift.

        All blocks share one shuffle of their samples, which saves most of the time of a lookup.
        Each block rotates it by its shift, so that a batch does not read the same part of them all.
        """
        strata = Permutation(self._open_blocks, *self._key, _TURNS, window)
        blocks = [self._choose_block(strata[x], window) for x in range(self._open_blocks)]
        return [(x, self._offsets[x % self._block_size]) for x in blocks]

    @functools.cached_property
    def _spare_blocks(self) -> list[int]:
        """The blocks of the short window. The last one is partial, or empty."""
        num_windows = self._num_blocks // self._open_blocks
        longer = (x for x in range(self._open_blocks) if len(self._list_blocks(x)) > num_windows)
        return [*(self._choose_block(x, num_windows) for x in longer), self._num_blocks]

    def _choose_block(self, stratum: int, window: int) -> int:
        blocks = self._list_blocks(stratum)
        return blocks[Permutation(len(blocks), *self._key, _BLOCKS, stratum)[window]]

    def _list_blocks(self, stratum: int) -> range:
        start = stratum * self._num_blocks // self._open_blocks
        stop = (stratum + 1) * self._num_blocks // self._open_blocks
        return range(start, stop)


class SampleOrder:
    """Maps the positions of one epoch to samples, by the length, the epoch and a seed alone."""

    def __init__(self, length: int, *, epoch: int, seed: int) -> None:
        self._length = length
        self._order: npt.NDArray[np.int32] | _PagedRandperm | Permutation
        if length <= _MAX_TABLE:
            self._order = _randperm(length, _mix_seed(epoch, seed)).numpy()
        elif length <= _MAX_RANDPERM:
            self._order = _PagedRandperm(length, _mix_seed(epoch, seed))
        else:
            self._order = Permutation(length, seed, epoch)

    def __len__(self) -> int:
        return self._length

    def __getitem__(self, position: int) -> int:
        if not 0 <= position < self._length:
            raise IndexError(position)
        return int(self._order[position])


def epoch_order(length: int, *, epoch: int, seed: int) -> list[int]:
    """Returns one epoch's permutation of ``range(length)``. It is the same in every process."""
    if length > _MAX_RANDPERM:
        return list(map(SampleOrder(length, epoch=epoch, seed=seed).__getitem__, range(length)))
    order: list[int] = _randperm(length, _mix_seed(epoch, seed)).tolist()
    return order


def make_order(
    source: DataSource, epoch: int, *salt: int
) -> SampleOrder | Permutation | BlockOrder:
    """Returns the order of one epoch of a source, which must have a seed.

    For a named source, a ``salt`` selects another order.
    """
    if source.name == UNNAMED:
        return SampleOrder(source.length, epoch=epoch, seed=int(source.seed))
    key = int(source.seed), epoch, zlib.crc32(source.name.encode()), *salt
    if not source.block_size:
        return Permutation(source.length, *key)
    return BlockOrder(
        source.length, *key, block_size=source.block_size, open_blocks=source.open_blocks
    )


def make_shard_order(
    source: DataSource, epoch: int, shard: int, num_shards: int, num_learners: int = 1
) -> Callable[[int], int]:
    """Returns the function from a position in one epoch of a fixed shard to a sample.

    A shard of a named source has every n-th sample, or with blocks, every n-th block and a share of
    the remainder. ``shard`` and ``num_shards`` are a ``rank_shard`` in a run of ``num_learners``.
    """
    strided = range(shard, source.length, num_shards)
    own = replace(source, length=len(strided))
    if not source.block_size:
        order = make_order(own, epoch)
        return lambda position: strided[order[position]]
    # With one key for all shards, they would read neighboring blocks at the same time.
    order = make_order(own, epoch, shard)
    # A rank's samples are a part of its learner's, so islands of different sizes never overlap.
    rank, learner = divmod(shard, num_learners)
    learner_length = len(range(learner, source.length, num_learners))
    of_rank = _deal_blocks(learner_length, source.block_size, rank, num_shards // num_learners)
    of_learner = _deal_blocks(source.length, source.block_size, learner, num_learners)
    return lambda position: of_learner(of_rank(order[position]))


def _deal_blocks(length: int, block_size: int, part: int, num_parts: int) -> Callable[[int], int]:
    """Deals blocks to parts in turn. Returns the map from an index in ``part`` to its sample."""
    num_blocks, num_left = divmod(length, num_parts * block_size)
    # The samples left after the last full round of blocks are split into one piece for each part.
    piece = length - num_left + part * (num_left // num_parts) + min(part, num_left % num_parts)

    def find_sample(index: int) -> int:
        block, offset = divmod(index, block_size)
        if block == num_blocks:
            return piece + offset
        return (block * num_parts + part) * block_size + offset

    return find_sample


def is_slow_to_begin(length: int) -> bool:
    """Whether even the first position of a `SampleOrder` takes time in proportion to its length."""
    return _INSIDE_OUT_FROM <= length <= _MAX_RANDPERM


def _mix_seed(epoch: int, seed: int) -> int:
    return (seed * 1_000_003 + epoch) % (1 << 63)


def _randperm(length: int, seed: int) -> torch.Tensor:
    generator = torch.Generator().manual_seed(seed)
    return torch.randperm(length, generator=generator, dtype=torch.int32, device="cpu")


class _PagedRandperm:
    """Computes the result of ``torch.randperm`` one page at a time.

    That function is a Fisher-Yates shuffle: step i swaps slot i with a random partner. Undoing the
    swaps from last to first leads from a position to the slot at which its sample began, which is
    the sample's number. A page takes time in proportion to the length, so a thread computes the
    next one in advance.
    """

    def __init__(self, length: int, seed: int) -> None:
        self._length = length
        self._is_inside_out = length >= _INSIDE_OUT_FROM
        # The same Mersenne Twister as torch's, which also keeps 32 bits of the seed.
        self._random = np.random.RandomState(seed % (1 << 32))
        self._states: list[Any] = [self._random.get_state()]
        """The generator's state at the first step of each page, as far as it is known."""
        self._lock = threading.Lock()
        self._page = functools.lru_cache(_KEPT_PAGES)(self._start_page)

    def __getitem__(self, position: int) -> int:
        number, offset = divmod(position, _PAGE)
        sample = int(self._page(number).result()[offset])
        if offset >= _PAGE // 8 and (number + 1) * _PAGE < self._length:
            self._page(number + 1)  # Starts to compute the next page in the background.
        return sample

    def _start_page(self, number: int) -> Future[_Numbers]:
        page: Future[_Numbers] = Future()

        def compute() -> None:
            try:
                with self._lock:
                    page.set_result(self._compute_page(number))
            except Exception as error:
                page.set_exception(error)

        # An executor's thread would delay the exit of the process.
        Thread(target=compute, name="diloco-order", daemon=True).start()
        return page

    def _compute_page(self, number: int) -> _Numbers:
        """Returns the samples at one page's positions, by undoing all swaps that can reach them."""
        slots = self._list_steps(number)
        # In the ordinary form, no later step touches an earlier slot.
        last = (self._length - 1) // _PAGE if self._is_inside_out else number
        # The generator runs only forward, so first find its state at the start of each page.
        while len(self._states) <= last:
            self._draw(len(self._states) - 1)
            self._states.append(self._random.get_state())
        for page in range(last, -1, -1):
            _undo_swaps(slots, page * _PAGE, self._draw_partners(page))
        return slots

    def _list_steps(self, page: int) -> _Numbers:
        return np.arange(page * _PAGE, min((page + 1) * _PAGE, self._length), dtype=np.int64)

    def _draw(self, page: int) -> npt.NDArray[np.uint64]:
        """Returns a page's random numbers, and leaves the generator at the next page."""
        self._random.set_state(self._states[page])
        bound = 1 << (64 if self._is_inside_out else 32)
        return self._random.randint(0, bound, (_PAGE,), dtype=np.uint64)

    def _draw_partners(self, page: int) -> _Numbers:
        """Returns the slot with which each step of a page swaps its own."""
        steps = self._list_steps(page)
        # Step i picks from the slots 0 to i in the inside-out form, and otherwise from i on.
        choices = steps + 1 if self._is_inside_out else self._length - steps
        drawn = (self._draw(page)[: len(steps)] % choices.view(np.uint64)).view(np.int64)
        return drawn if self._is_inside_out else steps + drawn


def _undo_swaps(slots: _Numbers, first: int, partners: _Numbers) -> None:
    """Moves ``slots`` back through the swaps of ``first + i`` with ``partners[i]``, last first."""
    count = len(partners)
    # Few slots are touched by these swaps, and a hash filter finds them faster than a search.
    is_touched = np.zeros(_FILTER_MASK + 1, np.bool_)
    is_touched[partners & _FILTER_MASK] = True
    is_touched[first & _FILTER_MASK :][:count] = True
    touched = np.flatnonzero(is_touched[slots & _FILTER_MASK])
    # One sortable key per swap: by its partner, and then by its step.
    by_partner = partners * count + np.arange(count)
    by_partner.sort()
    for group in np.array_split(touched, 1 + len(touched) // (1 << 16)):
        moving = group
        before = np.full(len(group), count)
        while len(moving):
            # Each slot finds the last swap before `before` that has it at either end, or else -1.
            slot = slots[moving]
            found = by_partner[np.searchsorted(by_partner, slot * count + before) - 1]
            as_partner, as_step = (
                np.where((swap >= 0) & (swap < before), swap, -1)
                for swap in (found - slot * count, slot - first)
            )
            last = np.maximum(as_partner, as_step)
            moving = moving[last >= 0]
            before = last[last >= 0]
            # The sum of a swap's two ends, minus one end, is the other end.
            slots[moving] = first + before + partners[before] - slots[moving]
