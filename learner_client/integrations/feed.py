"""Gives a trainer its loader's epochs through the learner, which records the position.

The trainer's epochs and the data's usually coincide. They are *shifted* if the trainer began to
count in the middle of the data, as when a second trainer reads on where the first stopped. Each of
the trainer's epochs is then a window of the usual length, which runs on into the data's next epoch.
"""

import itertools
from collections.abc import Iterator
from typing import Any

from learner_client.core.trainer_count import Count, Data
from learner_client.data.loaders.inspection import length_of
from learner_client.services.batches import Batches


class Feed:
    """Stands in for the loader behind a result of ``resume_loader``, one epoch per iteration."""

    def __init__(self, batches: Batches[Any]) -> None:
        self.reader = batches.reader
        self.loader: Any = batches.reader.loader
        self.batches = batches
        self._window_batches = 0
        """The batches in each of the trainer's epochs if those are shifted, and otherwise 0."""
        self._num_done = 0
        self._is_mid_epoch = False

    def align(self, count: Count, *, num_done: int) -> None:
        """Makes the next iteration continue at a trainer's count.

        If the epochs are shifted, the first window is shorter by ``num_done`` batches.
        """
        # Shifted epochs of unknown length have no window, so they finish the data's epoch first.
        self._is_mid_epoch = count.batch > 0 or (count.is_shifted and not count.epoch_batches)
        # The trainer plans with whole epochs. If its first were only the rest of the data's epoch,
        # it would stop short of its step limit.
        if count.is_shifted and count.epoch_batches == length_of(self.loader):
            self._window_batches = count.epoch_batches
            self._num_done = num_done

    def classify(self, _recorded: Count | None) -> Data:
        """Tells how the data relates to the record. ``COUNTED`` data has resumed uncompared."""
        if (match := self.reader.match) is None:
            return Data.NEW
        if match.doubt:
            return Data.COUNTED
        position = self.reader.resumed_from
        return Data.EARLIER if position is None or position.is_idle else Data.LATEST

    def on_trained(self, num_batches: int) -> None:
        """Counts batches as trained. The trainers read ahead, to recognize an epoch's last."""
        self.reader.num_ahead = max(self.reader.num_ahead - num_batches, 0)

    def __len__(self) -> int:
        return len(self.loader)

    def __iter__(self) -> Iterator[Any]:
        self.reader.num_ahead = 0
        for batch in self._next_epoch():
            self.reader.num_ahead += 1
            yield batch

    def _next_epoch(self) -> Iterator[Any]:
        """Returns a window, or the rest of a resumed epoch, or else the data's next whole epoch."""
        if self._window_batches:
            num_left = self._window_batches - self._num_done
            self._num_done = 0
            return itertools.islice(self.batches, num_left)
        if self._is_mid_epoch:
            self._is_mid_epoch = False
            rest = self.batches.rest_of_epoch()
            # An empty rest falls through, since a trainer would take it for the end of its data.
            for first in rest:
                return itertools.chain([first], rest)
        if self.batches.place.num_samples:  # The data's epoch has begun, so drop its rest.
            self.reader.epochs.end_epoch()
        return self.batches.rest_of_epoch()
