"""The order of the samples of an indexed corpus, which a small cache can follow.

Each source is cut into chunks of consecutive windows. An epoch shuffles the chunks, and then the
windows within each group of chunks. The sources take turns according to their shares, and each
begins its next epoch when it is used up. Stored runs depend on the order, so it never changes.
"""

import functools
from dataclasses import dataclass
from typing import Final

from decoupled_diloco.errors import Reason, UsageError
from learner_client.data.permutation import Permutation
from learner_client.train.tokens.cache import CachedTokens
from learner_client.train.tokens.index import ShardIndex

TURNS: Final = 10_000
"""Samples after which every source has had its share."""

_CHUNK_TOKENS: Final = 1 << 19
_GROUP_CHUNKS: Final = 64
"""Chunks that are in use at a time, among all sources."""
_MIN_GROUP_CHUNKS: Final = 2

_permutation = functools.lru_cache(1024)(Permutation)


@dataclass(frozen=True, eq=False)
class _Source:
    """The endless order of one source's windows, for a learner that has a part of each epoch."""

    windows: range
    own: range
    chunk: int
    group: int
    key: tuple[int, int]

    def group_at(self, count: int) -> tuple[int, int]:
        """Returns the epoch of the sample with this count, and the first slot of its group."""
        epoch, at = divmod(count, len(self.own))
        return epoch, self.own[at] // self.group * self.group

    def group_after(self, epoch: int, first: int) -> tuple[int, int]:
        if first + self.group < self.own.stop:
            return epoch, first + self.group
        return self.group_at((epoch + 1) * len(self.own))

    def window_at(self, count: int) -> int:
        epoch, first = self.group_at(count)
        size = min(self.group, len(self.windows) - first)
        within = self.own[count % len(self.own)] - first
        slot = first + _permutation(size, *self.key, epoch, first)[within]
        return self._chunk_at(epoch, slot)[slot % self.chunk]

    def chunks_of(self, epoch: int, first: int) -> list[range]:
        stop = min(first + self.group, len(self.windows))
        return [self._chunk_at(epoch, slot) for slot in range(first, stop, self.chunk)]

    def _chunk_at(self, epoch: int, slot: int) -> range:
        number = slot // self.chunk
        num_full = len(self.windows) // self.chunk
        if number < num_full:  # A shorter last chunk keeps its slot.
            number = _permutation(num_full, *self.key, epoch)[number]
        return self.windows[number * self.chunk : (number + 1) * self.chunk]


def windows_by_source(index: ShardIndex, sequence_length: int, at_least: int = 1) -> list[range]:
    """Returns the windows of each source. Raises UsageError (DATA_EMPTY) if one has too few."""
    result = []
    stop = 0
    for number in range(len(index.shares)):
        start = stop
        stop += sum(x.num_trained for x in index.shards if x.source == number)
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

    A window has ``length`` tokens. Every source's epoch has ``num_shards`` parts, of which this
    learner reads ``shard``.

    Raises:
        UsageError: DATA_EMPTY if a source has fewer windows than there are shards.
    """

    def __init__(
        self, tokens: CachedTokens, length: int, seed: int, shard: int = 0, num_shards: int = 1
    ) -> None:
        self._tokens = tokens
        self._length = length
        self._sources: list[_Source] = []
        self._groups: dict[_Source, tuple[int, int]] = {}
        chunk = max(_CHUNK_TOKENS // length, 1)
        for number, windows in enumerate(windows_by_source(tokens.index, length, num_shards)):
            count = len(windows)
            num_chunks = max(round(tokens.index.shares[number] * _GROUP_CHUNKS), _MIN_GROUP_CHUNKS)
            own = range(count * shard // num_shards, count * (shard + 1) // num_shards)
            self._sources.append(_Source(windows, own, chunk, chunk * num_chunks, (seed, number)))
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
