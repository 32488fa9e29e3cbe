"""Leased data in an island. Rank 0 holds the data leases and sends each rank its share."""

import contextlib
import functools
import time
from collections import Counter
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from typing import Final

import numpy as np

from decoupled_diloco.errors import invalid
from learner_client.data.leased_data import LeasedData, check_not_in_worker
from learner_client.data.leases.samples import Index, deal
from learner_client.data.mixture import Mixture
from learner_client.island.data_parallel import BatchGroups
from learner_client.island.rpc.frames import frame_of, value_of
from learner_client.island.rpc.ranks import Ranks

_GOLDEN_STEP: Final = (5**0.5 - 1) / 2
_READERS_KEY: Final = "diloco/readers"
_GATHERING_S: Final = 60.0
_POLL_S: Final = 0.01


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
        indices = np.array([index for _, index in samples], np.int64)
        numbers = np.searchsorted(mixture.offsets, indices, side="right") - 1
        turns = np.empty_like(indices)
        for number in set(numbers.tolist()):
            source = mixture.sources[number]
            [places] = np.nonzero(numbers == number)
            counts = self._num_dealt[source.name] + np.arange(len(places))
            self._num_dealt[source.name] += len(places)
            turns[places] = counts % source.open_blocks if source.block_size else counts
        epochs = np.array([epoch for epoch, _ in samples], np.int64)
        order = np.lexsort((indices, epochs, turns * _GOLDEN_STEP % 1))
        return [samples[x] for x in order.tolist()]


@dataclass(eq=False)
class IslandData:
    """The type of ``Island.data``. All ranks must call its methods, on the training thread.

    Attributes:
        _batch_groups: the ranks that share each batch, and so get the same samples.
        _leased: returns the learner's leased data. Only rank 0 calls it.
        _on_end: a collective that is called when the data has ended.
        ignores_epochs: as in ``LeasedData``. The value on rank 0 counts.
        group: the index of this rank's group, and the number of groups.
    """

    _ranks: Ranks
    _batch_groups: BatchGroups
    _leased: Callable[[], LeasedData]
    _on_end: Callable[[], object]

    def __post_init__(self) -> None:
        self._dealer = BlockDealer()
        self.ignores_epochs = False
        groups = self._batch_groups
        own_group = next(i for i, group in enumerate(groups) if self._ranks.rank in group)
        self.group = own_group, len(groups)
        # A rank reports its failure on a separate connection, because rank 0 may be inside a
        # collective then. Rank 0 checks that connection when it leaves the run.
        self._failures = self._ranks.new_star()
        self._has_failed = False

    def batch(
        self,
        num_samples: int,
        *,
        length: int = 0,
        shuffle_seed: int | None = None,
        mixture: Mixture | None = None,
    ) -> list[Index] | None:
        """Returns this rank's next ``num_samples`` samples, or None on all ranks after the run.

        Ranks may ask for different numbers. Only rank 0's values of the other arguments count; see
        ``LeasedData.batch`` for them and for the errors.
        """
        check_not_in_worker()
        # An all-gather, which raises if some rank is in a call of another name.
        sizes = self._ranks.reduce("data.batch", int(num_samples), combine=list)
        if min(sizes) < 0:
            raise invalid(f"num_samples by rank is {sizes}; at least 0")
        group_sizes = [max(sizes[rank] for rank in group) for group in self._batch_groups]

        def draw_for_all(leased: LeasedData) -> list[Index] | None:
            samples = leased.batch(
                sum(group_sizes), length=length, shuffle_seed=shuffle_seed, mixture=mixture
            )
            return None if samples is None else self._dealer.arrange(samples, mixture)

        if (samples := self.on_root(draw_for_all)) is None:
            self._on_end()
            return None
        own = deal(samples, group_sizes, self.group[0])[:num_samples]
        return [(epoch, index) for epoch, index in own]  # JSON has turned the pairs into lists.

    def on_root[T](self, work: Callable[[LeasedData], T]) -> T:
        """Runs ``work`` on rank 0's leases, and returns its JSON result on all ranks."""

        def run() -> T:
            leased = self._leased()
            leased.ignores_epochs = self.ignores_epochs
            # Only `note_failure` sends on that connection, so any message means a failure.
            leased.has_failed = lambda: self._has_failed or self._failures.has_unread()
            return work(leased)

        return self._ranks.on_root(run, may_wait=True)

    @functools.cached_property
    def are_all_reading(self) -> bool:
        """Whether every rank calls ``batches``. Some scripts send one rank's batches to the others.

        Such ranks never get here, so this is no collective. The first to know decides for all.
        """
        store = self._ranks.group.get_group_store()
        give_up = time.monotonic() + _GATHERING_S
        count = store.add(_READERS_KEY, 1)
        while count < self._ranks.world_size and time.monotonic() < give_up:
            time.sleep(_POLL_S)
            count = store.add(_READERS_KEY, 0)
        own = "all" if count == self._ranks.world_size else "some"
        return store.compare_set(f"{_READERS_KEY}/decided", "", own) == b"all"

    def share[T](self, value: T) -> list[T]:
        """Returns the JSON value of the first rank in each group. A collective."""
        # Rank 0 must see its own tuples as lists too, or it would compare them differently.
        values = self._ranks.reduce("batches", value_of(frame_of(value)), combine=list)
        return [values[min(group)] for group in self._batch_groups]

    def indices(self, *, length: int = 0, shuffle_seed: int | None = None) -> Iterator[Index]:
        """Yields (epoch, index) until the run ends. Each sample costs one collective call."""
        while (samples := self.batch(1, length=length, shuffle_seed=shuffle_seed)) is not None:
            yield from samples

    def take_back(self) -> None:
        """See ``LeasedData.take_back``. It is no collective, and only rank 0's call counts."""
        if self._ranks.rank == 0:
            self._leased().take_back()

    def note_failure(self) -> None:
        """Records that this rank's script has raised. It is no collective, and does not wait."""
        self._has_failed = True
        with contextlib.suppress(OSError):
            self._failures.send(True)
