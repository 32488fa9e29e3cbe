"""Blends named data sources by weight.

Each source owns a part of the unit interval in proportion to its weight. Sample k comes from the
source whose part contains the fractional part of k times the golden ratio. Such points cover the
interval evenly, so any run of samples has each source's share to within a few samples. The choice
needs no state but k, so the weights may change at any time, and every learner and every rank gets
the same blend.
"""

import itertools
import math
import operator
from collections.abc import Iterator, Mapping, Sized
from dataclasses import KW_ONLY, dataclass
from typing import Any, Final

import numpy as np

from decoupled_diloco.errors import Reason, UsageError, conflict, invalid
from decoupled_diloco.values.counts import MAX_COUNT
from decoupled_diloco.values.data_sources import (
    MAX_GROWTHS,
    MAX_OPEN_BLOCKS,
    MAX_SOURCES,
    SOURCE_NAME,
    DataSource,
    describe_source,
)
from learner_client.data.fingerprints import make_fingerprint

_GOLDEN_STEP: Final = np.uint64(0x9E3779B97F4A7C15)
"""The fractional part of the golden ratio, in units of 2**-64."""


@dataclass(frozen=True, eq=False)
class Source:
    """A dataset with options. Pass it in a sampler's mapping of sources, in place of the dataset.

    It passes ``len`` and indexing on to the dataset, so it also fits into a ``ConcatDataset``.
    The run records a source's order once, and every later script follows that record.

    Attributes:
        data: the dataset, or its number of samples.
        block_size: shuffles blocks of this many consecutive samples, and then the samples of a few
            blocks at a time, so that a learner reads few files at once. 0 shuffles single samples.
        open_blocks: the number of blocks whose samples are mixed at a time.
        was_unnamed: continues the data that the run has leased without a name, even if its length
            is not the same.
        may_grow: declares that samples are only ever appended, where the run cannot compare them.
            Longer data then continues its source. The new samples precede all repeats, unless a
            learner already holds or has trained a lease in the next epoch.
        fingerprint: any text that tells this data from other data, such as its files' names in
            order. With leases, a site whose text differs is refused. Without it, sites compare a
            few samples.
    """

    data: Any
    _: KW_ONLY
    block_size: int = 0
    open_blocks: int = 64
    was_unnamed: bool = False
    may_grow: bool = False
    fingerprint: str = ""

    def __len__(self) -> int:
        return len(self.data) if isinstance(self.data, Sized) else operator.index(self.data)

    def __getitem__(self, index: int) -> Any:  # noqa: ANN401 - any sample
        return self.data[index]


class Mixture:
    """Named sources and their shares. Their samples are numbered as in a ``ConcatDataset``.

    Args:
        lengths: by name, each data set, its number of samples, or a `Source`.
        seed: the shuffle seed for sources that the run has not recorded yet.

    Attributes:
        sources: in the order of ``lengths``. One that continues nameless data has a ``given_name``.
        data: each one's data set, or its length.
        offsets: the index of each one's first sample.
        shares: each one's share of the samples, at first in proportion to its length.

    Raises:
        UsageError: ``CONFIG_INVALID`` for a bad name, length or declaration, or too many sources.
    """

    def __init__(self, lengths: Mapping[str, int | Sized], seed: int = 0) -> None:
        if not 1 <= len(lengths) <= MAX_SOURCES:
            raise invalid(
                f"there are {len(lengths)} data sources; give 1 to {MAX_SOURCES}, and join "
                "further data sets into one source"
            )
        self.sources = [_make_source(name, data, seed) for name, data in lengths.items()]
        self.data = [x.data if isinstance(x, Source) else x for x in lengths.values()]
        self.offsets = [0, *itertools.accumulate(x.length for x in self.sources[:-1])]
        self.set_weights({x.name: x.length for x in self.sources})

    @classmethod
    def of(cls, source: DataSource) -> Mixture:
        """Returns the mixture of a single source that the library has declared."""
        mixture = cls({source.name: source.length})
        mixture.sources = [source]
        return mixture

    def set_weights(self, weights: Mapping[str, float]) -> None:
        """Sets the shares in proportion to weights by name. A missing name has the weight 0.

        Raises:
            UsageError: ``CONFIG_INVALID`` for an unknown name, or unless the weights are finite,
                at least 0, and not all 0.
        """
        if not isinstance(weights, Mapping):
            raise invalid(f"the weights are a {type(weights).__name__}; give a dict by source name")
        by_name = {x.name: 0.0 for x in self.sources}
        for name, weight in weights.items():
            if name not in by_name:
                raise invalid(f"{name!r} has a weight but is no source; check its spelling")
            if not (hasattr(weight, "__float__") and 0 <= weight < math.inf):
                raise invalid(f"the weight of {name!r} is {weight!r}; give a finite number >= 0")
            by_name[name] = float(weight)
        if not 0 < (total := sum(by_name.values())) < math.inf:
            raise invalid(f"the weights add up to {total}; give a finite sum above 0")
        self.shares = [weight / total for weight in by_name.values()]

    def choose(self, first: int, count: int) -> list[int]:
        """Returns an index into `sources` for each of ``count`` samples, from ``first`` on."""
        if len(self.sources) == 1:
            return [0] * count
        # The product wraps around at 2**64, which leaves its fractional part.
        turns = np.arange(first + 1, first + 1 + count, dtype=np.uint64) * _GOLDEN_STEP
        points = (turns >> np.uint64(11)) / 2.0**53  # A float holds 53 bits, so all stay below 1.
        ends = np.cumsum(self.shares)
        numbers: list[int] = np.searchsorted(ends / ends[-1], points, side="right").tolist()
        return numbers


def check_same_length(declared: DataSource, recorded: int) -> None:
    """Raises ``CONFIG_CONFLICT`` unless a named source has the length that the run has recorded."""
    if declared.length == recorded:
        return
    remedy = "give every learner the same data, and new data a new name"
    if declared.length > recorded and not declared.may_grow:
        remedy += ". If samples were appended to leased data, give Source(data, may_grow=True)"
    elif declared.length > recorded:
        remedy = (
            f"a source can grow up to {MAX_GROWTHS} times, with data_mode = leases. "
            "Otherwise give the new samples a new name"
        )
    raise conflict(
        f"{describe_source(declared.given_name or declared.name)} has {recorded} samples in this "
        f"run, and {declared.length} here; {remedy}"
    )


def other_samples_error(declared: DataSource) -> UsageError:
    """Returns the error for a named source whose samples are not those that the run has leased."""
    return UsageError(
        Reason.DATA_MISMATCH,
        f"{describe_source(declared.given_name or declared.name)} has other samples here than in "
        "the run, or another order, so some would repeat and others stay unread. Give every site "
        "the same files, sort their list, and let new files come last; or give new data a new name",
    )


def list_other_orders(own: DataSource, run: DataSource, seed: str) -> Iterator[tuple[str, str]]:
    """Yields a key and a warning for each way in which a script's order is not the run's.

    ``seed`` is the run's, or empty if there is none to compare.
    """
    if seed and seed != own.seed:
        message = (
            f"this script's seed is {own.seed}, but it follows the order that the run has recorded "
            f"for its data, with seed {seed}. If this is other data, give it a name of its own"
            if own.seed
            else f"the run shuffles this data with seed {seed}, and this script does not shuffle "
            "it, so some samples repeat and others stay unread; pass shuffle_seed"
        )
        yield seed, message
    if (own.block_size, own.open_blocks) != (run.block_size, run.open_blocks):
        name = describe_source(own.given_name or own.name)
        message = (
            f"this script shuffles {name} {_describe_blocks(own)}, but it follows the run, which "
            f"shuffles it {_describe_blocks(run)}. Another order needs a new name"
        )
        yield f"blocks of {run.name}", message


def _describe_blocks(source: DataSource) -> str:
    if not source.block_size:
        return "by single samples"
    return f"by blocks of {source.block_size}, {source.open_blocks} at a time"


def _make_source(name: str, given: int | Sized, seed: int) -> DataSource:
    if not (isinstance(name, str) and SOURCE_NAME.fullmatch(name)):
        raise invalid(f"a source is named {name!r}; use 1 to 64 letters, digits or any of _./:+-")
    source = given if isinstance(given, Source) else Source(given)
    data = source.data
    if isinstance(data, str) or not (isinstance(data, Sized) or hasattr(data, "__index__")):
        raise invalid(f"source {name!r} is a {type(data).__name__}; give a data set or its length")
    length = len(data) if isinstance(data, Sized) else operator.index(data)
    if not 1 <= length <= MAX_COUNT:
        raise invalid(f"source {name!r} has {length} samples; give 1 to {MAX_COUNT}")
    block_size = _check_integer(f"block_size of {name!r}", source.block_size, 0, MAX_COUNT)
    open_blocks = _check_integer(f"open_blocks of {name!r}", source.open_blocks, 1, MAX_OPEN_BLOCKS)
    if not issubclass(kind := type(source.fingerprint), str):
        raise invalid(f"fingerprint of {name!r} is a {kind.__name__}; give a string")
    return DataSource(
        name=name,
        length=length,
        seed=str(int(seed)),
        block_size=block_size,
        open_blocks=open_blocks if block_size else 0,
        given_name=name if source.was_unnamed else "",
        fingerprint=make_fingerprint(data, source.fingerprint),
        may_grow=bool(source.may_grow),
    )


def _check_integer(what: str, value: int, least: int, most: int) -> int:
    if isinstance(value, bool) or not (hasattr(value, "__index__") and least <= value <= most):
        raise invalid(f"{what} is {value!r}; give an integer from {least} to {most}")
    return operator.index(value)
