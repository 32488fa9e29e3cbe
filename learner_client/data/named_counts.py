"""Counts the samples that a rank has consumed from each named data set of a mixture.

This serves runs with fixed data shards, in which each rank reads one share of every source. The
counts are stored beside the counts of whole samplers and streams. Each count's label holds the
source's length, seed and blocks, so a restart or another mixture continues the source in its
recorded order.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import Final

from decoupled_diloco.errors import Reason
from decoupled_diloco.values.data_sources import DataSource, check_num_sources
from learner_client.data.mixture import (
    check_same_length,
    describe_other_blocks,
    describe_other_seed,
)
from learner_client.data.record import SourceCount
from learner_client.private_names import Warn

_STAGGERED: Final = 1
"""A named count's ``contents`` is this value if `NamedCounts.are_ranks_staggered`, or else 0."""


class NamedCounts:
    """One rank's counts of the named sources.

    Args:
        warn: raises a warning in the run.

    Attributes:
        counts: by name, as of the last inner step.
        are_ranks_staggered: whether each rank of an island begins at another point of the blend.
            In a run that release 0.7.0 began, all ranks keep choosing the same sources.
    """

    def __init__(self, warn: Warn) -> None:
        self.counts: dict[str, SourceCount] = {}
        self.are_ranks_staggered = True
        self._sources: dict[str, DataSource] = {}
        self._warn = warn
        self._warned: set[str] = set()

    @property
    def listed(self) -> list[DataSource]:
        """The sources that were loaded or declared."""
        return list(self._sources.values())

    def load(self, counts: Iterable[SourceCount]) -> list[SourceCount]:
        """Loads the stored counts that belong to named sources, and returns the others."""
        self.counts = {}
        others = []
        for count in counts:
            if source := DataSource.from_label(count.name):
                self._sources[source.name] = source
                self.counts[source.name] = count
            else:
                others.append(count)
        self.are_ranks_staggered = all(x.contents == _STAGGERED for x in self.counts.values())
        return others

    def declare(self, declared: list[DataSource]) -> list[DataSource]:
        """Registers new sources, and returns each source as it was first recorded, with that seed.

        Raises:
            UsageError: ``CONFIG_CONFLICT`` for another length, or too many sources.
        """
        check_num_sources([*self._sources, *(x.name for x in declared)])
        for own in declared:
            recorded = self._sources.setdefault(own.name, own)
            check_same_length(own, recorded.length)
            if own.seed != recorded.seed:
                self._warn_once(Reason.SEED_DIFFERS, describe_other_seed(own.seed, recorded.seed))
            if message := describe_other_blocks(own, recorded):
                self._warn_once(Reason.SEED_DIFFERS, message)
            if own.given_name and own.name not in self.counts:
                self._warn_once(
                    Reason.SOURCES_UNNAMED,
                    f"source {own.name!r} begins at its first sample, because only leased data can "
                    "continue under a name. With fixed shards, name the data from the start",
                )
        return [self._sources[x.name] for x in declared]

    def _warn_once(self, reason: Reason, message: str) -> None:
        if message not in self._warned:
            self._warned.add(message)
            self._warn(reason, message)

    def count_consumed(self, name: str, num_shares: int) -> int:
        """Returns the samples of this rank's share of a source that the steps so far consumed.

        If the number of shares has changed, the count is scaled to keep the total of all ranks.
        """
        old = self.counts.get(name)
        return 0 if old is None else old.num_samples * old.num_shares // num_shares

    def on_step(self, amounts: Mapping[str, int], num_shares: int) -> None:
        """Adds the samples that an inner step has consumed, by the name of their source."""
        # `per_step` extrapolates a count after a restart, so it is 0 for sources left unread.
        counts = {name: x._replace(per_step=0) for name, x in self.counts.items()}
        for name, amount in amounts.items():
            total = self.count_consumed(name, num_shares) + amount
            counts[name] = SourceCount(
                name=self._sources[name].label,
                contents=_STAGGERED if self.are_ranks_staggered else 0,
                num_shares=num_shares,
                num_samples=total,
                per_step=amount,
            )
        self.counts = counts
