"""Deterministic, resumable batches from a shard or from leased data.

The training tokens are cut into windows of ``sequence_length`` tokens, plus one for the last
target. In an image corpus, each labelled image is a window.

Window w always belongs to shard ``w mod num_shards``. Each epoch shuffles a shard's own windows,
and a learner that rejoins keeps its shard. Batches continue across epochs, so every batch is full
and every window appears once per epoch.

With leased data there are no shards. Each epoch shuffles all windows, and leases are ranges of that
order.

An indexed corpus has an order of its own in both modes; see ``tokens.mixture``.
"""

import functools
from collections.abc import Callable
from dataclasses import dataclass, field

import numpy as np
import numpy.typing as npt
import torch
from torch import Tensor

from decoupled_diloco.errors import Reason, UsageError, conflict, invalid
from learner_client.data.leased_data import LeasedData
from learner_client.data.order import SampleOrder
from learner_client.train.corpus import Corpus, ImageShape, Tokens
from learner_client.train.settings import TrainSettings
from learner_client.train.tokens.cache import CachedTokens
from learner_client.train.tokens.mixture import Mixture

Batch = tuple[Tensor, Tensor]
"""Inputs and targets, see `batch_of`. Each target counts as a token, so an image as one."""

GiveUp = Callable[[], bool]
"""Is polled during a wait for data, and ends that wait by returning True."""


@dataclass(kw_only=True)
class ShardedBatches:
    """The endless batches of one shard. The seed, the shard and the epoch determine the order.

    Attributes:
        shard: below ``num_shards``, the run's planned learners.
        position: number of batches handed out so far. Set it to resume from another batch.
        num_windows: windows of this shard: sequences per epoch.

    Raises:
        UsageError: CONFIG_INVALID if the shard does not exist, DATA_EMPTY if some shard has no full
            batch.
    """

    corpus: Corpus = field(kw_only=False)
    shard: int
    num_shards: int
    batch_size: int
    sequence_length: int
    seed: int
    position: int = 0

    def __post_init__(self) -> None:
        if not 0 <= self.shard < self.num_shards:
            known = f"the run has data shards 0 to {self.num_shards - 1}"
            raise invalid(f"data shard {self.shard} does not exist: {known}")
        num_all = self.corpus.info.num_samples(self.sequence_length)
        if num_all < self.num_shards * self.batch_size:
            raise UsageError(Reason.DATA_EMPTY, self._describe_shortage(num_all))
        self.num_windows = len(range(self.shard, num_all, self.num_shards))
        self._epoch_order = functools.lru_cache(1)(self._shuffle)
        self._window_at: Callable[[int], int] = self._packed_window_at
        if isinstance(tokens := self.corpus.train, CachedTokens):
            mixture = Mixture(tokens, self.sequence_length, self.seed, self.shard, self.num_shards)
            self._window_at = mixture.window_at

    def next_batch(self, give_up: GiveUp = lambda: False) -> Batch | None:
        """Returns the next batch, or None as `batch_of` does."""
        batch = batch_of(self.corpus, self.windows_at(self.position), self.sequence_length, give_up)
        self.position += batch is not None
        return batch

    def windows_at(self, position: int) -> list[int]:
        """Returns the corpus-wide numbers of the windows in the batch at ``position``."""
        first = position * self.batch_size
        return list(map(self._window_at, range(first, first + self.batch_size)))

    def _packed_window_at(self, sample: int) -> int:
        epoch, index = divmod(sample, self.num_windows)
        return self.shard + self.num_shards * int(self._epoch_order(epoch)[index])

    def _shuffle(self, epoch: int) -> npt.NDArray[np.int64]:
        generator = np.random.Generator(np.random.PCG64([self.seed, self.shard, epoch]))
        return generator.permutation(self.num_windows)

    def _describe_shortage(self, num_all: int) -> str:
        num_shards = self.num_shards
        size = self.batch_size
        length = self.sequence_length
        if self.corpus.info.images:
            return (
                f"{num_all} training images do not give each of {num_shards} learners a batch of "
                f"{size}: give more images, or fewer learners, or a smaller batch_size"
            )
        return (
            f"the corpus is too short: {len(self.corpus.train)} training tokens give a data shard "
            f"{num_all // num_shards} sequences of {length}, one batch takes {size}; "
            f"{num_shards} learners need {num_shards * size * length + 1} tokens: give more "
            "text, or fewer learners, or a smaller batch_size or sequence_length"
        )


def leased_batches(
    corpus: Corpus, data: LeasedData, trainer: TrainSettings, data_length: int
) -> Callable[[GiveUp], Batch | None]:
    """Returns a function like `ShardedBatches.next_batch` for this learner's leases.

    That function also gives up a wait for a lease, and returns None once the data has ended.

    ``data_length`` is the run's samples per epoch, or 0 if the first learner states them.

    Raises:
        UsageError: CONFIG_CONFLICT if ``data_length`` differs from the corpus's number of windows.
    """
    length = trainer.sequence_length
    num_all = corpus.info.num_samples(length)
    if data_length not in (0, num_all):
        what = "images" if corpus.info.images else f"sequences of {length} tokens"
        raise conflict(
            f"data_length is {data_length}, but the corpus has {num_all} {what}; "
            f"start the synchronizer with --data-length {num_all}"
        )
    data.ignores_epochs = True
    declared = 0 if data_length else num_all
    window_at = leased_order(corpus, length, trainer.seed)

    def next_batch(give_up: GiveUp) -> Batch | None:
        samples = data.batch(trainer.batch_size, length=declared, give_up=give_up)
        if samples is None:
            return None
        windows = [window_at(epoch, position) for epoch, position in samples]
        return batch_of(corpus, windows, length, give_up)

    return next_batch


def leased_order(corpus: Corpus, sequence_length: int, seed: int) -> Callable[[int, int], int]:
    """Returns a function from the epoch and the position of a leased sample to its window."""
    length = corpus.info.num_samples(sequence_length)
    if isinstance(corpus.train, CachedTokens):
        mixture = Mixture(corpus.train, sequence_length, seed)
        return lambda epoch, position: mixture.window_at(epoch * length + position)
    order = functools.lru_cache(2)(SampleOrder)
    return lambda epoch, position: order(length, epoch=epoch, seed=seed)[position]


def images_of(records: Tokens, indices: list[int], shape: ImageShape) -> Batch:
    """Pixels, uint8 ``[B, height, width, channels]``, and labels, int64 ``[B]``, by index."""
    rows = records.reshape(-1, shape.num_values + 1)[indices]
    pixels = rows[:, :-1].astype(np.uint8).reshape(-1, shape.height, shape.width, shape.channels)
    return torch.from_numpy(pixels), torch.from_numpy(rows[:, -1].astype(np.int64))


def batch_of(
    corpus: Corpus, windows: list[int], length: int, give_up: GiveUp = lambda: False
) -> Batch | None:
    """Inputs and targets of B windows: int64 ``[B, length]``, one token apart; or `images_of`.

    The result is None only if ``give_up`` has ended a wait for the storage.
    """
    tokens = corpus.train
    ranges = [range(w * length, w * length + length + 1) for w in windows]
    if isinstance(tokens, CachedTokens):
        if (ids := tokens.read(ranges, give_up)) is None:
            return None
    elif corpus.info.images:
        return images_of(tokens, windows, corpus.info.images)
    else:
        ids = np.concatenate([tokens[x.start : x.stop] for x in ranges], dtype=np.int64)
    found = torch.from_numpy(ids.reshape(len(windows), length + 1))
    return found[:, :-1].contiguous(), found[:, 1:].contiguous()
