"""A shuffle that reads a few blocks of neighboring samples at a time.

A *block* is ``block_size`` consecutive samples. The blocks are divided into ``open_blocks``
consecutive *strata*. A *window* of positions draws one random block from each stratum, so it
resembles the whole dataset even if that is sorted by topic. The window reads its blocks in turn,
and each block's samples in random order. With three strata, and blocks of two samples::

    data       | a a b b | c c d d | e e f f |
    positions  | e b c e b c | a f d a f d |

Some strata have one block more than others. Those blocks, and the samples after the last whole
block, make up one short window.
"""

from __future__ import annotations

import functools
from typing import Final

from decoupled_diloco.values.shuffle_windows import find_short_window
from learner_client.data.permutation import Permutation

# These numbers extend the key, so that each choice is independent of the others.
_BLOCKS: Final = 0
_TURNS: Final = 1
_SAMPLES: Final = 2
_SHORT_WINDOW: Final = 3


class BlockOrder:
    """Maps the positions of one epoch to samples. Stored runs depend on it, so it never changes.

    Its memory grows only with ``open_blocks``.

    Args:
        length: number of samples.
        key: numbers that select the order, such as a seed and an epoch.
        block_size: samples per block.
        open_blocks: blocks per window.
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
        if position >= self._short.stop:
            position -= len(self._short)
        elif position >= self._short.start:
            number, offset = divmod(
                self._short_order[position - self._short.start], self._block_size
            )
            return self._spare_blocks[number] * self._block_size + offset
        window, within = divmod(position, self._block_size * self._open_blocks)
        turn, number = divmod(within, self._open_blocks)
        block, shift = self._blocks_of(window)[number]
        return block * self._block_size + (self._offset_of(turn) + shift) % self._block_size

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
