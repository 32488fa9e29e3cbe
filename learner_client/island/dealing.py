"""Arranges an island's batches so that each rank keeps reading the same few blocks."""

from __future__ import annotations

from bisect import bisect_right
from collections import Counter
from typing import Final

from learner_client.data.leases.samples import Index
from learner_client.data.mixture import Mixture

_GOLDEN_STEP: Final = (5**0.5 - 1) / 2


class BlockDealer:
    """Sorts batches by block, before they are cut into one slice for each rank.

    Without it, every node would read all the open blocks of a source. A source's samples rotate
    through its open blocks, so a running count identifies each sample's block. Block k sorts by the
    fractional part of k times the golden ratio. Any run of blocks then spreads evenly over the
    slices, whose borders therefore hardly move from one batch to the next.
    """

    def __init__(self) -> None:
        self._num_dealt: Counter[str] = Counter()

    def arrange(self, samples: list[Index], mixture: Mixture | None) -> list[Index]:
        """Returns the next batch in its new order, or as it is if no source has blocks."""
        if mixture is None or not any(x.block_size for x in mixture.sources):
            return samples
        keys = []
        for _, index in samples:
            source = mixture.sources[bisect_right(mixture.offsets, index) - 1]
            turn = self._num_dealt[source.name]
            self._num_dealt[source.name] += 1
            if source.block_size:
                turn %= source.open_blocks
            keys.append(turn * _GOLDEN_STEP % 1)
        return [sample for _, sample in sorted(zip(keys, samples, strict=True))]
