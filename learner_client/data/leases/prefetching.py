"""Tells which leased samples still wait in the workers of a ``DataLoader``.

A loader with workers asks its sampler for several batches before the loop gets the first. PyTorch
does not tell the sampler so, and the script may never show its loader to the learner. The loader's
iterator is therefore found on the stack of the call that draws the samples. torchdata's
``StatefulDataLoader`` has the same private members as PyTorch's.

Waiting samples must not be reported as trained, or the leader would never lease them again.
"""

import inspect
import weakref
from collections import Counter
from collections.abc import Container
from typing import Any

from learner_client.private_names import Warn, private_name


class Prefetch:
    """Tracks the batches that one pass of a loader has requested, until another caller draws.

    It keeps neither the result of `calling_iterator` alive, nor its workers.
    """

    def __init__(self, iterator: Any) -> None:  # noqa: ANN401 - a private class
        self._iterator = weakref.ref(iterator)
        self._sampler = iterator._index_sampler
        self._undelivered: Container[int] = iterator._task_info
        """PyTorch's live dict of outstanding batches, by number. Each pass makes a new one."""
        self._samples_by_batch: Counter[int] = Counter()

    def is_of(self, iterator: object) -> bool:
        """Whether an iterator is in this pass. With persistent workers, one serves all passes."""
        return getattr(iterator, "_task_info", None) is self._undelivered

    def is_abandoned_for(self, iterator: object) -> bool:
        """Whether this pass is over, now that ``iterator`` of another pass is drawing samples.

        That is so if the same loader has started again, or this pass's iterator was freed.
        """
        is_restarted = getattr(iterator, "_index_sampler", None) is self._sampler
        return is_restarted or self._iterator() in (None, iterator)

    def add(self, num_samples: int) -> None:
        """Adds samples to the batch that the iterator is about to send to a worker."""
        iterator: Any = self._iterator()
        self._samples_by_batch[iterator._send_idx] += num_samples

    def count_waiting(self) -> int:
        """Forgets the batches before the oldest undelivered one, and counts the samples left."""
        for number in list(self._samples_by_batch):
            if number in self._undelivered:
                break
            del self._samples_by_batch[number]
        return self._samples_by_batch.total()


def check_support(warn: Warn) -> None:
    """Warns if this version of PyTorch hides the `calling_iterator`."""
    private_name(
        "torch.utils.data.dataloader:_MultiProcessingDataLoaderIter._try_put_index",
        without="samples that wait in a loader's workers count as trained without record_samples",
        warn=warn,
    )


def calling_iterator() -> object | None:
    """Returns the loader's iterator if the caller draws samples for its workers, or else None."""
    frame = inspect.currentframe()
    # In this method, PyTorch asks the sampler for the next batch of a worker.
    while frame is not None and frame.f_code.co_name != "_try_put_index":
        frame = frame.f_back
    iterator = None if frame is None else frame.f_locals.get("self")
    members = "_index_sampler", "_task_info", "_send_idx"
    return iterator if all(hasattr(iterator, x) for x in members) else None
