"""Reads the tokens of an indexed corpus through a bounded cache, which threads fill in advance.

Each block is a future. `read_ahead` queues it at the back, and `read` at the front, because the
training step then waits for it. A fetching thread takes it from the queue, and sets its result or
its error. The block stays until it is the least recently used, or until it is requested again after
a failure. Threads start on demand, and end when the queue is empty.
"""

import logging
import threading
from collections import OrderedDict, deque
from collections.abc import Callable, Iterable, Sequence
from concurrent.futures import Future, wait
from typing import Final

import numpy as np

from decoupled_diloco.threads import Thread
from learner_client.train.sources.token_shards import BLOCK_TOKENS, Ids
from learner_client.train.tokens.index import Concatenation, ShardIndex

logger = logging.getLogger(__name__)

CACHE_MB: Final = 1024

_THREADS: Final = 8
_POLL_S: Final = 0.05

_Key = tuple[int, int]
"""The number of a shard, and of a block in it."""


class CachedTokens:
    """The training tokens of all shards, of which ``cache_mb`` megabytes stay in memory."""

    def __init__(self, index: ShardIndex, cache_mb: float = CACHE_MB) -> None:
        self.index = index
        self._whole = Concatenation(index.shards)
        self._block_mb = BLOCK_TOKENS * max(np.dtype(x.dtype).itemsize for x in index.shards) / 1e6
        self._capacity = max(int(cache_mb / self._block_mb), 1)
        self._lock = threading.Lock()
        self._blocks: OrderedDict[_Key, Future[Ids]] = OrderedDict()
        self._queue: deque[tuple[_Key, Future[Ids]]] = deque()
        self._num_threads = 0
        self._has_warned = False

    def __len__(self) -> int:
        return len(self._whole)

    def read(self, ranges: Sequence[range], give_up: Callable[[], bool]) -> Ids | None:
        """Returns the ids of all ranges in a row, as int64. It waits for blocks that are missing.

        It polls ``give_up`` while it waits, and returns None if that is true.

        Raises:
            DilocoError: as `ShardIndex.read_block`.
        """
        blocks = {key: self._request(key, is_urgent=True) for key in self._keys(ranges)}
        while wait(blocks.values(), _POLL_S).not_done:
            if give_up():
                return None
        pieces = [
            blocks[shard, start // BLOCK_TOKENS].result()[start % BLOCK_TOKENS :][: stop - start]
            for token_range in ranges
            for shard, start, stop in self._whole.pieces(token_range)
        ]
        return np.concatenate(pieces, dtype=np.int64, casting="unsafe")

    def read_ahead(self, current: Iterable[range], upcoming: Iterable[range]) -> None:
        """Fetches the ranges in use, and then as many of the upcoming ones as fit beside them."""
        needed = self._keys(current)
        if len(needed) > self._capacity and not self._has_warned:
            self._has_warned = True
            logger.warning(
                "the data cache is too small, so blocks are read repeatedly; raise data_cache_mb "
                "to %d",
                2 * len(needed) * self._block_mb + 1,
            )
        wanted = list(needed | self._keys(upcoming))[: self._capacity]
        # Those in the cache come first, so that the others do not evict them.
        for key in sorted(wanted, key=lambda x: x not in self._blocks):
            self._request(key, is_urgent=False)

    def _keys(self, ranges: Iterable[range]) -> dict[_Key, None]:
        pieces = (piece for token_range in ranges for piece in self._whole.pieces(token_range))
        return {(shard, start // BLOCK_TOKENS): None for shard, start, _ in pieces}

    def _request(self, key: _Key, *, is_urgent: bool) -> Future[Ids]:
        with self._lock:
            known = self._blocks.pop(key, None)
            if known and known.done() and known.exception():
                known = None  # The failure may be over.
            self._blocks[key] = block = known or Future()
            if len(self._blocks) > self._capacity:
                # A reader that waits for the evicted block holds its future, and still gets it.
                self._blocks.popitem(last=False)
            if known is None or (is_urgent and _is_waiting(block)):
                (self._queue.appendleft if is_urgent else self._queue.append)((key, block))
                if self._num_threads < _THREADS:
                    self._num_threads += 1
                    # An executor's threads would keep the process alive through an outage.
                    Thread(target=self._fetch, name="diloco-data", daemon=True).start()
            return block

    def _fetch(self) -> None:
        while True:
            with self._lock:
                if not self._queue:
                    self._num_threads -= 1
                    return
                key, block = self._queue.popleft()
                # A block that became urgent is queued twice, and another thread took it first.
                if not _is_waiting(block):
                    continue
                block.set_running_or_notify_cancel()
            try:
                block.set_result(self.index.read_block(*key))
            except Exception as error:
                block.set_exception(error)


def _is_waiting(block: Future[Ids]) -> bool:
    return not (block.running() or block.done())
