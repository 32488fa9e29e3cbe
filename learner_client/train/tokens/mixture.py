"""The order of the samples of an indexed corpus, which a small cache can follow.

Each source is cut into chunks of consecutive windows. An epoch shuffles the chunks, and then the
windows within each group of chunks. The sources take turns according to their shares, and each
begins its next epoch when it is used up. Stored runs depend on the order, so it never changes.
"""

import functools
from typing import Final

from decoupled_diloco.errors import Reason, UsageError
from learner_client.data.order import Permutation
from learner_client.train.tokens.cache import CachedTokens
from learner_client.train.tokens.index import ShardIndex

TURNS: Final = 10_000
"""Samples after which every source has had its share."""

_CHUNK_TOKENS: Final = 1 << 19
_GROUP_CHUNKS: Final = 64
"""Chunks that are in use at a time, among all sources."""
_MIN_GROUP_CHUNKS: Final = 2

_permutation = functools.lru_cache(1024)(Permutation)


class _Source:
    """The endless order of one source's windows, for a learner that has a part of each epoch."""

    def __init__(
        self, windows: range, own: range, chunk: int, share: float, key: tuple[int, int]
    ) -> None:
        self._windows = windows
        self._own = own
        self._chunk = chunk
        self._group = chunk * max(round(share * _GROUP_CHUNKS), _MIN_GROUP_CHUNKS)
        self._key = key

    def group_at(self, count: int) -> tuple[int, int]:
        """Returns the epoch of the sample with this count, and the first slot of its group."""
        epoch, at = divmod(count, len(self._own))
        return epoch, self._own[at] // self._group * self._group

    def group_after(self, epoch: int, first: int) -> tuple[int, int]:
        if first + self._group < self._own.stop:
            return epoch, first + self._group
        return self.group_at((epoch + 1) * len(self._own))

    def window_at(self, count: int) -> int:
        epoch, first = self.group_at(count)
        size = min(self._group, len(self._windows) - first)
        within = self._own[count % len(self._own)] - first
        slot = first + _permutation(size, *self._key, epoch, first)[within]
        return self._chunk_at(epoch, slot)[slot % self._chunk]

    def chunks_of(self, epoch: int, first: int) -> list[range]:
        stop = min(first + self._group, len(self._windows))
        return [self._chunk_at(epoch, slot) for slot in range(first, stop, self._chunk)]

    def _chunk_at(self, epoch: int, slot: int) -> range:
        number = slot // self._chunk
        num_full = len(self._windows) // self._chunk
        if number < num_full:  # A shorter last chunk keeps its slot.
            number = _permutation(num_full, *self._key, epoch)[number]
        return self._windows[number * self._chunk : (number + 1) * self._chunk]


def windows_by_source(index: ShardIndex, sequence_length: int, at_least: int = 1) -> list[range]:
    """Returns the windows of each source. Raises UsageError (DATA_EMPTY) if one has too few."""
    result = []
    stop = 0
    for number in range(len(index.shares)):
        size = sum(x.num_trained for x in index.shards if x.source == number)
        start = stop
        stop = stop + size
        windows = range(-(-start // sequence_length), (stop - 1) // sequence_length)
        if (count := len(windows)) < at_least:
            raise UsageError(
                Reason.DATA_EMPTY,
                f"source {number + 1} of the corpus has {count} sequences of {sequence_length} "
                f"tokens and needs {at_least}; leave it out, or lower sequence_length",
            )
        result.append(windows)
    return result


class Mixture:
    """Maps the running number of a sample to its window, and has the cache read ahead.

    Every source's epoch has ``num_shards`` parts, of which this learner reads ``shard``.

    Raises:
        UsageError: DATA_EMPTY if a source has fewer windows than there are shards.
    """

    def __init__(
        self,
        tokens: CachedTokens,
        *,
        sequence_length: int,
        seed: int,
        shard: int = 0,
        num_shards: int = 1,
    ) -> None:
        self._tokens = tokens
        self._length = sequence_length
        self._sources: list[_Source] = []
        self._groups: dict[_Source, tuple[int, int]] = {}
        chunk = max(_CHUNK_TOKENS // sequence_length, 1)
        by_source = windows_by_source(tokens.index, sequence_length, num_shards)
        for number, windows in enumerate(by_source):
            count = len(windows)
            share = tokens.index.shares[number]
            own = range(count * shard // num_shards, count * (shard + 1) // num_shards)
            self._sources.append(_Source(windows, own, chunk, share, (seed, number)))
        self._quotas = [max(round(share * TURNS), 1) for share in tokens.index.shares]
        self._turns = sorted(
            ((turn + 0.5) / quota, number, turn)
            for number, quota in enumerate(self._quotas)
            for turn in range(quota)
        )

    def window_at(self, sample: int) -> int:
        """Returns the corpus-wide number of a sample's window."""
        cycle, at = divmod(sample, len(self._turns))
        _, number, turn = self._turns[at]
        source = self._sources[number]
        count = cycle * self._quotas[number] + turn
        if self._groups.get(source) != (group := source.group_at(count)):
            self._groups[source] = group
            upcoming = {x: x.group_after(*now) for x, now in self._groups.items()}
            self._tokens.read_ahead(self._ranges(self._groups), self._ranges(upcoming))
        return source.window_at(count)

    def _ranges(self, groups: dict[_Source, tuple[int, int]]) -> list[range]:
        chunks = (x for source, group in groups.items() for x in source.chunks_of(*group))
        return [range(x.start * self._length, x.stop * self._length + 1) for x in chunks]
