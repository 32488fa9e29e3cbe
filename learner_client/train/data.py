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

import numpy as np
import numpy.typing as npt
import torch
from torch import Tensor

from decoupled_diloco.errors import Reason, UsageError
from learner_client.data.leased_data import LeasedData
from learner_client.data.order import SampleOrder
from learner_client.train.corpus import Corpus, Tokens
from learner_client.train.images import ImageShape
from learner_client.train.settings import TrainSettings
from learner_client.train.tokens.cache import CachedTokens
from learner_client.train.tokens.mixture import Mixture


class ShardedBatches:
    """The endless batches of one shard.

    ``shard`` is below ``num_shards``, the run's planned learners. The seed, the shard and the epoch
    determine the order.

    Attributes:
        position: number of batches handed out so far. Set it to resume from another batch.
        num_windows: windows of this shard: sequences per epoch.

    Raises:
        UsageError: CONFIG_INVALID if the shard does not exist, DATA_EMPTY if some shard has no full
            batch.
    """

    def __init__(
        self,
        corpus: Corpus,
        *,
        shard: int,
        num_shards: int,
        batch_size: int,
        sequence_length: int,
        seed: int,
    ) -> None:
        if not 0 <= shard < num_shards:
            raise UsageError(
                Reason.CONFIG_INVALID,
                f"data shard {shard} does not exist: the run has data shards 0 to {num_shards - 1}",
                shard=shard,
            )
        num_all = corpus.info.num_samples(sequence_length)
        if num_all < num_shards * batch_size:
            raise _too_short(corpus, sequence_length, batch_size, num_shards)
        self.position = 0
        self.num_windows = len(range(shard, num_all, num_shards))
        self._corpus = corpus
        self._shard = shard
        self._num_shards = num_shards
        self._batch_size = batch_size
        self._sequence_length = sequence_length
        self._seed = seed
        self._order: tuple[int, npt.NDArray[np.int64]] = (-1, np.empty(0, dtype=np.int64))
        self._mixture = None
        if isinstance(corpus.train, CachedTokens):
            self._mixture = Mixture(
                corpus.train,
                sequence_length=sequence_length,
                seed=seed,
                shard=shard,
                num_shards=num_shards,
            )

    def next_batch(self) -> tuple[Tensor, Tensor]:
        """Returns the next batch: inputs and targets, see `batch_of`."""
        windows = self.windows_at(self.position)
        self.position += 1
        return batch_of(self._corpus, windows, self._sequence_length)

    def next_batch_unless(self, give_up: Callable[[], bool]) -> tuple[Tensor, Tensor] | None:
        """Like `next_batch`, but returns None if ``give_up`` ends a wait for the storage."""
        windows = self.windows_at(self.position)
        batch = _batch_unless(self._corpus, windows, self._sequence_length, give_up)
        self.position += batch is not None
        return batch

    def windows_at(self, position: int) -> list[int]:
        """Returns the corpus-wide numbers of the windows in the batch at ``position``."""
        first = position * self._batch_size
        if self._mixture:
            return [self._mixture.window_at(x) for x in range(first, first + self._batch_size)]
        own = [
            int(self._epoch_order(index // self.num_windows)[index % self.num_windows])
            for index in range(first, first + self._batch_size)
        ]
        return [self._shard + self._num_shards * window for window in own]

    def _epoch_order(self, epoch: int) -> npt.NDArray[np.int64]:
        if self._order[0] != epoch:
            generator = np.random.Generator(np.random.PCG64([self._seed, self._shard, epoch]))
            self._order = (epoch, generator.permutation(self.num_windows))
        return self._order[1]


def _too_short(corpus: Corpus, length: int, batch_size: int, num_shards: int) -> UsageError:
    """Returns the error for a corpus in which some shard has no full batch."""
    num_all = corpus.info.num_samples(length)
    num_tokens = len(corpus.train)
    if corpus.info.images:
        return UsageError(
            Reason.DATA_EMPTY,
            f"{num_all} training images do not give each of {num_shards} learners a batch of "
            f"{batch_size}: give more images, or fewer learners, or a smaller batch_size",
        )
    return UsageError(
        Reason.DATA_EMPTY,
        f"the corpus is too short: {num_tokens} training tokens give a data shard "
        f"{num_all // num_shards} sequences of {length}, one batch takes {batch_size}; "
        f"{num_shards} learners need {num_shards * batch_size * length + 1} tokens: give more "
        "text, or fewer learners, or a smaller batch_size or sequence_length",
        num_tokens=num_tokens,
    )


def leased_batches(
    corpus: Corpus, data: LeasedData, trainer: TrainSettings, data_length: int
) -> Callable[[Callable[[], bool]], tuple[Tensor, Tensor] | None]:
    """Returns a function like `ShardedBatches.next_batch_unless` for this learner's leases.

    That function also gives up a wait for a lease, and returns None once the data has ended.

    ``data_length`` is the run's samples per epoch, or 0 if the first learner states them.

    Raises:
        UsageError: CONFIG_CONFLICT if ``data_length`` differs from the corpus's number of windows.
    """
    length = trainer.sequence_length
    num_all = corpus.info.num_samples(length)
    if data_length not in (0, num_all):
        what = "images" if corpus.info.images else f"sequences of {length} tokens"
        raise UsageError(
            Reason.CONFIG_CONFLICT,
            f"data_length is {data_length}, but the corpus has {num_all} {what}; "
            f"start the synchronizer with --data-length {num_all}",
        )
    data.ignores_epochs = True
    declared = 0 if data_length else num_all
    window_at = leased_order(corpus, length, trainer.seed)

    def next_batch_unless(give_up: Callable[[], bool]) -> tuple[Tensor, Tensor] | None:
        samples = data.batch(trainer.batch_size, length=declared, give_up=give_up)
        if samples is None:
            return None
        windows = [window_at(epoch, position) for epoch, position in samples]
        return _batch_unless(corpus, windows, length, give_up)

    return next_batch_unless


def leased_order(corpus: Corpus, sequence_length: int, seed: int) -> Callable[[int, int], int]:
    """Returns a function from the epoch and the position of a leased sample to its window."""
    length = corpus.info.num_samples(sequence_length)
    if isinstance(corpus.train, CachedTokens):
        mixture = Mixture(corpus.train, sequence_length=sequence_length, seed=seed)
        return lambda epoch, position: mixture.window_at(epoch * length + position)
    order = functools.lru_cache(2)(SampleOrder)
    return lambda epoch, position: order(length, epoch=epoch, seed=seed)[position]


def images_of(records: Tokens, indices: list[int], shape: ImageShape) -> tuple[Tensor, Tensor]:
    """Pixels, uint8 ``[B, height, width, channels]``, and labels, int64 ``[B]``, by index."""
    rows = records.reshape(-1, shape.num_values + 1)[indices]
    pixels = rows[:, :-1].astype(np.uint8).reshape(-1, shape.height, shape.width, shape.channels)
    return torch.from_numpy(pixels), torch.from_numpy(rows[:, -1].astype(np.int64))


def batch_of(corpus: Corpus, windows: list[int], length: int) -> tuple[Tensor, Tensor]:
    """Inputs and targets of B windows: int64 ``[B, length]``, one token apart; or `images_of`."""
    batch = _batch_unless(corpus, windows, length, lambda: False)
    assert batch is not None, "it never gives up"
    return batch


def _batch_unless(
    corpus: Corpus, windows: list[int], length: int, give_up: Callable[[], bool]
) -> tuple[Tensor, Tensor] | None:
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
