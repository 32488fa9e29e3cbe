"""Gives a learner its share of the data, for ``DataLoader`` and ``StatefulDataLoader``.

Neither torchdata nor ``datasets`` is imported. Both find ``state_dict`` by name.

With *data leases*, the leader assigns ranges of samples as training goes on. With fixed *shards*,
each of n ranks reads every n-th sample or file. Each object then tells a `SourceMeter` what it
yields, and the run records how much of that was trained, so that a restart continues there. The
attribute ``follows_local_step`` tells the learner that such an object resumes by itself.

A *place* holds a rank's index among those n, and the samples that it has trained. A *position*
counts the samples that a sampler has drawn, through all epochs.
"""

from __future__ import annotations

import functools
import weakref
import zlib
from collections.abc import Callable, Iterator, Mapping, Sequence, Sized
from typing import TYPE_CHECKING, Any, Final, NamedTuple

from torch.utils.data import Sampler

from decoupled_diloco.errors import Reason, conflict, invalid
from learner_client.data.comparing import compare_with_run
from learner_client.data.dividing import is_map_style
from learner_client.data.leases.prefetching import check_support
from learner_client.data.mixture import Mixture
from learner_client.data.mixture import Source as Source  # noqa: PLC0414 - its public path
from learner_client.data.order import SampleOrder, make_shard_order
from learner_client.data.sources import SourceCounts, SourceMeter
from learner_client.integrations.shares import (
    check_enough,
    counts_of,
    has_joined,
    learner_of,
    place_of,
)
from learner_client.integrations.stages import Stages, Weights, check_sources
from learner_client.integrations.streams import ShardedStream as ShardedStream  # noqa: PLC0414
from learner_client.monitoring.progress import log_line

if TYPE_CHECKING:
    from learner_client import Island, Learner
    from learner_client.integrations.callback import LearnerCallback

_MEASURED_STEPS: Final = 8
_MANY_EPOCHS: Final = 4
"""Up to so many passes, repeated data is usually held to be nearly as good as new data."""
_TIMES_THE_MEAN: Final = 2
"""A run may be meant to repeat all its data, so a source must also exceed the mean by this."""
_MAX_LISTED: Final = 8

# Forecasts how often the rest of the run passes over each source of a sampler.
#
# The budget counts tokens or rounds, and the weights count samples. The first steps show how these
# relate, also if documents of any length are packed.


class _Totals(NamedTuple):
    """The learner's steps and tokens, and the batches that the sampler has yielded."""

    local_step: int
    num_tokens: int
    num_batches: int


class Forecast:
    """Measures a sampler's first steps, on rank 0 of a learner that has joined."""

    def __init__(self, learner: Learner | Island, batch_size: int) -> None:
        self.is_done = not (learner.trainer_record.is_root and learner.settings.has_end)
        self.learner = learner
        self._batch_size = batch_size
        self._began_at = learner.local_step
        self._num_batches = 0
        self._first: _Totals | None = None

    def count_batch(self) -> float | None:
        """Counts a batch. Once, it returns the samples that the fleet has yet to draw in all."""
        self._num_batches += 1
        local_step = self.learner.local_step
        # The first step also fills the loader's prefetch queue, so it does not count.
        due_at = self._first.local_step + _MEASURED_STEPS if self._first else self._began_at + 1
        if local_step < due_at:
            return None
        num_tokens = self.learner._root.exchange.counts.num_tokens
        totals = _Totals(local_step, num_tokens, self._num_batches)
        if self._first is None:
            self._first = totals
            return None
        self.is_done = True
        return self._extrapolate(self._first, totals)

    def _extrapolate(self, first: _Totals, last: _Totals) -> float | None:
        learner = self.learner
        run = learner.settings
        progress = learner.trainer_record.progress
        _, num_shares = learner._share  # The batches that the whole fleet trains side by side.
        fleet_samples = (last.num_batches - first.num_batches) * self._batch_size * num_shares
        if not run.total_tokens:
            round_steps = run.sync_interval / len(learner.status.versions)
            steps_left = (progress.last_step - progress.global_step) * round_steps
            return fleet_samples * steps_left / (last.local_step - first.local_step)
        fleet_tokens = (last.num_tokens - first.num_tokens) * run.num_learners
        tokens_left = run.total_tokens - progress.num_tokens
        return fleet_samples * tokens_left / fleet_tokens if fleet_tokens else None

    def report(
        self, num_samples: float, lengths: Mapping[str, int], shares: Sequence[float]
    ) -> None:
        """Logs the sources' epochs, and warns of those that are too small for their weights.

        ``num_samples`` is the result of `count_batch`. ``shares`` has each source's mean share of
        the samples in the rest of the run.
        """
        epochs = {
            name: max(num_samples, 0) * share / length
            for (name, length), share in zip(lengths.items(), shares, strict=True)
            if share
        }
        log_line(f"forecast of the epochs in the rest of the run: {_describe(epochs)}")
        mean = num_samples / sum(lengths[name] for name in epochs)
        most = max(_MANY_EPOCHS, _TIMES_THE_MEAN * mean)
        if repeated := {name: count for name, count in epochs.items() if count > most}:
            self.learner.trainer_record.warn(
                Reason.SOURCE_REPEATS,
                "if this mixture is read to the end of the run, its small sources repeat for many "
                f"epochs: {_describe(repeated)}; lower their weights, or give them more data",
            )


def _describe(epochs: Mapping[str, float]) -> str:
    """Lists the sources with the most epochs."""
    names = sorted(epochs, key=epochs.__getitem__, reverse=True)
    listed = ", ".join(f"{epochs[name]:,.2f} of {name}" for name in names[:_MAX_LISTED])
    num_others = len(names) - _MAX_LISTED
    return f"{listed}, and fewer of {num_others} others" if num_others > 0 else listed


class FleetBatchSampler(Sampler[list[int]]):
    """A ``batch_sampler`` that yields indices from the learner's data leases or shard.

    Every epoch is shuffled, and no two learners or ranks get the same sample in an epoch. A shard
    repeats forever. It resumes from a loaded state, or else after the samples that the steps have
    consumed from samplers with this length and seed. Leased data ends with the run and has no
    position to save, because the synchronizer leases unmerged samples again.

    For a mixture, give it named sources. Its indices then fit ``ConcatDataset(sources.values())``.
    Each source has its own order and epochs, and continues under its name in any later sampler.
    After its first steps, the sampler logs how many epochs of each source the rest of the run
    takes, and warns of a source that is too small for its weight.

    Args:
        learner: a learner, island or trainer callback. It must have joined before the first batch.
        length: number of samples in the whole data set. Or up to 1,024 sources, as a mapping from
            each name to a data set, its length or a `Source`. Name data of over ten million
            samples, or a restart may spend many seconds computing its order.
        batch_size: samples per batch on this rank.
        batches_per_step: batches per inner step. It counts for steps that cannot be observed, as
            when another thread reads the sampler. Leases ignore it.
        seed: shuffle seed. With leases or names, the first one that the run records counts.
        weights: the sources' shares of the samples by name, or a function that returns them for
            the learner's ``progress``. They need not add up to 1, and a missing name has 0. By
            default they are the sources' lengths. To check the later stages, the sampler calls
            the function for the whole run in advance, so it must depend on the progress alone.
        branch_progress: in a branch, the function's argument runs from this value to 1, whatever
            the branch's schedule and length. With 1, the last stage holds. That is the default if
            the branch has its own schedule and all its parent's sources. Other runs ignore it.

    Raises:
        UsageError: ``CONFIG_INVALID`` for a size below 1, or a bad name or weight. At a batch,
            ``CONFIG_CONFLICT`` if a named source has another length in the run, if a shard is
            empty, or if a loader's worker draws leased samples.
    """

    follows_local_step = True

    def __init__(
        self,
        learner: Learner | Island | LearnerCallback,
        length: int | Mapping[str, int | Sized],
        batch_size: int,
        *,
        batches_per_step: int = 1,
        seed: int = 0,
        weights: Mapping[str, float] | Weights | None = None,
        branch_progress: float | None = None,
    ) -> None:
        if branch_progress is not None and not (
            hasattr(branch_progress, "__float__") and 0 <= branch_progress <= 1
        ):
            raise invalid(f"branch_progress is {branch_progress!r}; give a number from 0 to 1")
        self._mixture: Mixture | None = None
        self._stages: Stages | None = None
        contents = 0
        if isinstance(length, Mapping):
            self._mixture = Mixture(length, seed)
            if callable(weights):
                self._stages = Stages(self._mixture, weights, branch_progress)
            elif weights is not None:
                self._mixture.set_weights(weights)
            name = f"FleetBatchSampler of {len(length)} sources"
            contents = zlib.crc32(" ".join(sorted(length)).encode())
            length = sum(source.length for source in self._mixture.sources)
        elif weights is None:
            name = f"FleetBatchSampler of {length} with seed {seed}"
        else:
            raise invalid(
                'weights need named sources; give {"web": web, "code": code} instead of a length'
            )
        if min(length, batch_size, batches_per_step) < 1:
            raise invalid(
                f"length, batch_size and batches_per_step are {length}, {batch_size} and "
                f"{batches_per_step}; each at least 1"
            )
        self._reader = learner
        self._length = length
        self._batch_size = batch_size
        self._samples_per_item = batch_size
        self._seed = seed
        self._position: int | None = None  # None until a state is loaded or the shard is read.
        self._named_positions: dict[str, int] = {}
        self._is_loaded = False
        self._forecast: Forecast | None = None
        self._loader: Callable[[], object] | None = None
        self._meter = self._make_meter(name, batch_size * batches_per_step, contents)
        if self._mixture is not None and has_joined(learner):  # Or else the first batch checks it.
            check_sources(self._learner, self._mixture)
            if self._stages is not None:
                self._stages.check(self._learner)

    def __iter__(self) -> Iterator[list[int]]:
        learner = self._learner
        if self._stages is not None:
            self._stages.check(learner)
        if self._forecast is None or self._forecast.learner is not learner:
            self._forecast = Forecast(learner, self._batch_size)
        forecast = self._forecast
        if learner.settings.data_mode == "leases":
            batches = self._draw_leased()
        elif self._mixture is None:
            batches = self._draw_from_shard()
        else:
            batches = self._draw_mixture_from_shard(self._mixture)
        for batch in batches:
            if not forecast.is_done and (num_samples := forecast.count_batch()):
                self._report(forecast, num_samples)
            yield batch

    def __setstate__(self, state: dict[str, Any]) -> None:
        """Gives a spawned rank its own meter. Lightning may send it the loader before the join."""
        vars(self).update(state)
        self._meter = self._make_meter(self._meter.name, self._meter.per_step, self._meter.contents)

    def state_dict(self) -> dict[str, int | None]:
        """Returns the number of samples taken from the shard, or None with leased data.

        Without this method, torchdata would resume by drawing and dropping batches. Leased samples
        would then count as trained although they were not.
        """
        named = {f"position of {name}": at for name, at in self._named_positions.items()}
        return {"position": self._position, **named}

    def load_state_dict(self, state: Mapping[str, int | None]) -> None:
        """Resumes from the position that `state_dict` returned."""
        self._position = state["position"]
        names = [] if self._mixture is None else [source.name for source in self._mixture.sources]
        self._named_positions = {
            name: position
            for name in names
            if (position := state.get(f"position of {name}")) is not None
        }
        self._is_loaded = True

    @property
    def _learner(self) -> Learner | Island:
        return learner_of(self._reader)

    def _make_meter(self, name: str, per_step: int, contents: int) -> SourceMeter:
        # A reference back to the sampler would keep both alive until the next garbage collection.
        return SourceMeter(
            name, per_step, functools.partial(_locate, self._reader), contents=contents
        )

    def read_by(self, loader: object) -> None:
        """Learns which loader loads its indices, through which it can compare the samples."""
        if is_map_style(loader) and loader.batch_sampler is self:  # type: ignore[attr-defined]
            self._loader = weakref.ref(loader)

    def _report(self, forecast: Forecast, num_samples: float) -> None:
        if self._mixture is None:
            forecast.report(num_samples, {"the data": self._length}, [1.0])
            return
        lengths = {source.name: source.length for source in self._mixture.sources}
        stages = self._stages
        shares = self._mixture.shares if stages is None else stages.estimate_shares(self._learner)
        forecast.report(num_samples, lengths, shares)

    def _update_weights(self) -> None:
        if self._stages is not None:
            self._stages.follow(self._learner)

    def _draw_leased(self) -> Iterator[list[int]]:
        check_support(self._learner._script.warn)  # Warns if prefetching cannot be observed.
        if self._learner.trainer_record.is_root:
            loader = self._loader and self._loader()
            compare_with_run(self._learner._root.data, self._mixture or self._length, loader)
        self._loader = None
        while True:
            self._update_weights()
            batch = self._learner.data.batch(
                self._batch_size,
                length=self._length,
                shuffle_seed=self._seed,
                mixture=self._mixture,
            )
            if batch is None:
                return
            yield [index for _, index in batch]

    def _draw_mixture_from_shard(self, mixture: Mixture) -> Iterator[list[int]]:
        """Yields batches endlessly. The mixture picks the source of each sample."""
        counts, num_shares = counts_of(self._learner)
        sources = counts.named.declare(mixture.sources)
        shortest = min(sources, key=lambda source: source.length)
        positions = self._named_positions
        for name in (source.name for source in sources):
            # A loaded position stands. Otherwise catch up with other samplers of this source.
            if not (self._is_loaded and name in positions):
                consumed = counts.named.count_consumed(name, num_shares)
                positions[name] = max(positions.get(name, 0), consumed)
        self._is_loaded = False
        order = functools.lru_cache(maxsize=2 * len(sources))(make_shard_order)
        while True:
            place = place_of(self._learner, self._meter)
            check_enough(shortest.length, f"samples of {shortest.name!r}", place)
            self._update_weights()
            num_learners = self._learner.settings.num_learners
            first = sum(positions.values())
            if counts.named.are_ranks_staggered:  # An island's step then holds one longer batch.
                first += place.shard // num_learners * self._batch_size
            batch = []
            for source_index in mixture.choose(first, self._batch_size):
                source = sources[source_index]
                own_length = len(range(place.shard, source.length, place.num_shards))
                epoch, position = divmod(positions[source.name], own_length)
                positions[source.name] += 1
                index = order(source, epoch, place.shard, place.num_shards, num_learners)(position)
                batch.append(mixture.offsets[source_index] + index)
                self._meter.drawn_names.append(source.name)
            self._meter.on_drawn(self._batch_size)
            self._learner.record_epochs(sum(positions.values()) * place.num_shards / self._length)
            yield batch

    def _draw_from_shard(self) -> Iterator[list[int]]:
        """Yields batches endlessly. A batch may run on into the next epoch's order."""
        order = functools.lru_cache(maxsize=1)(SampleOrder)
        while True:  # A new leader may assign a different shard.
            place = place_of(self._learner, self._meter)
            check_enough(self._length, "samples", place)
            own_indices = range(place.shard, self._length, place.num_shards)
            if self._position is None:
                self._position = place.num_trained
            positions = [
                divmod(self._position + i, len(own_indices)) for i in range(self._batch_size)
            ]
            self._position += self._batch_size
            self._meter.on_drawn(self._batch_size)
            self._learner.record_epochs(self._position / len(own_indices))
            yield [
                own_indices[order(len(own_indices), epoch=epoch, seed=self._seed)[at]]
                for epoch, at in positions
            ]


def _locate(reader: Learner | Island | LearnerCallback) -> tuple[SourceCounts, int]:
    """Returns the counts of a sampler's fixed shard. Raises ``UsageError`` if it has none."""
    learner = learner_of(reader)
    if learner.settings.data_mode == "leases":
        raise conflict("the leases hold the sampler's position")
    return counts_of(learner)
