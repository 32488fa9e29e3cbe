"""A learner's share of the data, for ``DataLoader`` and torchdata's ``StatefulDataLoader``.

Neither torchdata nor ``datasets`` is imported: they find ``state_dict`` by its name.
"""

from __future__ import annotations

import functools
import itertools
from collections.abc import Iterator, Mapping
from typing import TYPE_CHECKING, Any, NamedTuple

from torch.utils.data import IterableDataset, Sampler, get_worker_info

from decoupled_diloco.errors import Reason, UsageError
from learner_client import Island, Learner, epoch_order
from learner_client.integrations.callback import LearnerCallback

if TYPE_CHECKING:
    import datasets


class _Place(NamedTuple):
    """Which of how many shards a process reads, and the inner steps that were made on it."""

    shard: int
    num_shards: int
    local_step: int


class FleetBatchSampler(Sampler[list[int]]):
    """A loader's ``batch_sampler``: indices from the learner's leases, or from its shard.

    Every pass is shuffled, and no two learners or ranks get the same sample of a pass. A shard
    never ends, and goes on from a loaded state, else from the local step. Leases end with the run
    and have no position to save: the synchronizer hands out again what was not merged.

    Args:
        learner: has joined by the first batch.
        length: samples of the whole data set.
        batch_size: samples of a batch, on this rank.
        batches_per_step: batches of an inner step, with gradient accumulation.
        seed: of the order; the same for all learners.

    Raises:
        UsageError: ``CONFIG_INVALID`` for a size below 1; at the first batch ``CONFIG_CONFLICT``
            where ``length`` is not the run's ``data_length``, or leaves a shard empty.
    """

    def __init__(
        self,
        learner: Learner | Island,
        length: int,
        batch_size: int,
        *,
        batches_per_step: int = 1,
        seed: int = 0,
    ) -> None:
        if min(length, batch_size, batches_per_step) < 1:
            raise UsageError(
                Reason.CONFIG_INVALID,
                f"length, batch_size and batches_per_step are {length}, {batch_size} and "
                f"{batches_per_step}; each at least 1",
            )
        self._learner = learner
        self._length = length
        self._batch_size = batch_size
        self._samples_per_step = batch_size * batches_per_step
        self._seed = seed
        self._position: int | None = None

    def __iter__(self) -> Iterator[list[int]]:
        is_leased = self._learner.settings.data_mode == "leases"
        yield from self._leased() if is_leased else self._sharded()

    def state_dict(self) -> dict[str, int | None]:
        """Samples taken from the shard; None with leases.

        Without this method torchdata would resume by drawing batches and dropping them, and
        leased samples would count as trained that never were.
        """
        return {"position": self._position}

    def load_state_dict(self, state: Mapping[str, int | None]) -> None:
        """Goes on where `state_dict` was taken."""
        self._position = state["position"]

    def _leased(self) -> Iterator[list[int]]:
        if (leased := self._learner.settings.data_length) != self._length:
            raise UsageError(
                Reason.CONFIG_CONFLICT,
                f"the run leases {leased} samples, the data has {self._length}; serve a new run "
                f"with data_length = {self._length}",
            )
        while batch := self._learner.data.batch(self._batch_size, shuffle_seed=self._seed):
            yield [index for _, index in batch]

    def _sharded(self) -> Iterator[list[int]]:
        order = functools.lru_cache(maxsize=1)(epoch_order)
        while True:
            place = _place_of(self._learner)  # a new leader may give it another shard
            _check_enough(self._length, "samples", place)
            own = range(place.shard, self._length, place.num_shards)
            if self._position is None:
                self._position = place.local_step * self._samples_per_step
            spots = [divmod(self._position + i, len(own)) for i in range(self._batch_size)]
            self._position += self._batch_size
            yield [own[order(len(own), epoch=epoch, seed=self._seed)[at]] for epoch, at in spots]


class ShardedStream(IterableDataset[Any]):
    """A learner's files of a streamed ``datasets.IterableDataset``, pass after pass.

    It goes on from a loaded state. Without one it reads and drops what earlier lives of this
    learner id have trained on; with loader workers, an equal share in each.

    Args:
        source: all data, not shuffled, in at least one file per learner and rank.
        learner: has joined by the first sample; or a trainer's callback.
        samples_per_step: samples that one inner step takes from this stream.
        shuffle_buffer: samples to shuffle among, 0 for none. A state does not hold them: they are
            left out of the pass in which it is loaded.

    Raises:
        UsageError: ``CONFIG_INVALID`` for a source that is no stream, or a size that cannot be; at
            the first sample ``CONFIG_CONFLICT`` for too few files or leased data.
    """

    def __init__(
        self,
        source: datasets.IterableDataset,
        learner: Learner | Island | LearnerCallback,
        *,
        samples_per_step: int,
        shuffle_buffer: int = 0,
    ) -> None:
        if not isinstance(getattr(source, "num_shards", None), int):
            raise UsageError(
                Reason.CONFIG_INVALID,
                f"the source is a {type(source).__name__}; give one datasets.IterableDataset, as "
                'from load_dataset(..., split="train", streaming=True)',
            )
        if samples_per_step < 1 or shuffle_buffer < 0:
            raise UsageError(
                Reason.CONFIG_INVALID,
                f"samples_per_step is {samples_per_step} and shuffle_buffer {shuffle_buffer}; at "
                "least 1 and 0",
            )
        self._source = source
        self._reader: Learner | Island | LearnerCallback | _Place = learner
        self._samples_per_step = samples_per_step
        self._shuffle_buffer = shuffle_buffer
        self._pass: datasets.IterableDataset | None = None
        self._loaded: dict[str, Any] = {}

    def __iter__(self) -> Iterator[Any]:
        place, worker = _place_of(self._reader), get_worker_info()
        _check_enough(self._source.num_shards, "files", place)
        loaded, self._loaded = self._loaded, {}
        num_trained = 0 if loaded else place.local_step * self._samples_per_step
        if worker is not None:  # those beyond the number of files get none
            num_trained //= min(worker.num_workers, self._files(place).num_shards)
        yield from itertools.islice(self._passes(place, loaded), num_trained, None)

    def __getstate__(self) -> dict[str, Any]:
        """For a spawned worker, which cannot take a learner's threads along."""
        return vars(self) | {"_reader": _place_of(self._reader), "_pass": None}

    def state_dict(self) -> dict[str, Any]:
        """Pass, file and position in it, as ``datasets`` keeps them."""
        return self._loaded if self._pass is None else dict(self._pass.state_dict())

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        """The next iteration goes on where `state_dict` was taken."""
        self._loaded, self._pass = dict(state), None

    def _files(self, place: _Place) -> datasets.IterableDataset:
        # Strided, so that islands of different sizes do not overlap.
        return self._source.shard(place.num_shards, place.shard, contiguous=False)

    def _passes(self, place: _Place, loaded: dict[str, Any]) -> Iterator[Any]:
        for epoch in itertools.count(loaded.get("epoch", 0)):
            # Split before the shuffle: learners are in different passes, and must not share files.
            stream = self._files(place)
            if self._shuffle_buffer:
                stream = stream.shuffle(seed=place.shard, buffer_size=self._shuffle_buffer)
            stream.set_epoch(epoch)
            if loaded:
                stream.load_state_dict(loaded)
            self._pass, has_data, loaded = stream, bool(loaded), {}
            for sample in stream:
                has_data = True
                yield sample
            if not has_data:
                return


def _place_of(reader: Learner | Island | LearnerCallback | _Place) -> _Place:
    if isinstance(reader, _Place):
        return reader
    learner = reader.learner if isinstance(reader, LearnerCallback) else reader
    if learner.settings.data_mode == "leases":
        raise UsageError(
            Reason.CONFIG_CONFLICT,
            "a stream has no indices to lease; serve data_mode = shards, or use FleetBatchSampler",
        )
    is_split_later = isinstance(reader, LearnerCallback) and reader.splits_batches
    if isinstance(learner, Island) and not is_split_later:
        return _Place(*learner.rank_shard, learner.local_step)
    return _Place(learner.shard, learner.settings.num_learners, learner.local_step)


def _check_enough(number: int, what: str, place: _Place) -> None:
    if number < place.num_shards:
        raise UsageError(
            Reason.CONFIG_CONFLICT,
            f"{number} {what} for {place.num_shards} shards; each learner and rank needs one",
        )
