"""The data sets of a run, as learners declare them and the leader records them."""

import re
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, fields, replace
from itertools import pairwise
from operator import attrgetter
from typing import Any, Final

from decoupled_diloco.errors import conflict
from decoupled_diloco.values.counts import MAX_COUNT

UNNAMED: Final = ""
"""The name of the *unnamed source*: a run's first data without a name, of ``data_length``."""

BY_LENGTH: Final = "unnamed-"
"""Followed by a length, it names other data for which a script has given no name."""

BY_CONTENTS: Final = "contents:"
"""Followed by a digest, it names the data of a script's own loader."""

ENDLESS: Final = 1 << 48
"""The length of a stream's source. Its positions count the batches of all its epochs."""

MAX_SOURCES: Final = 1024
"""Limit on the named sources of a run. Every round record lists them."""

MAX_LEASE_SAMPLES: Final = 1 << 26
"""The longest lease that a learner can ask for."""

MAX_OPEN_BLOCKS: Final = 1 << 16
MAX_GROWTHS: Final = 256
MAX_BAD_RANGES: Final = 256
_MAX_FINGERPRINT_CHARACTERS: Final = 64

SOURCE_NAME: Final = re.compile(r"[A-Za-z0-9_./:+-]{1,64}")
_SEED: Final = re.compile(r"(-?[0-9]{1,200})?")
_LABEL: Final = re.compile(
    rf"source ({SOURCE_NAME.pattern}) of ([0-9]{{1,19}}) with seed (-?[0-9]+)"
    r"(?: in blocks of ([0-9]{1,19}), ([0-9]{1,5}) at a time)?"
)

LeasePlaces = Mapping[str, tuple[int, ...]]
"""By the name of a source, the id of the lease in use and the first untrained position in it."""


@dataclass(frozen=True, slots=True)
class DataSource:
    """One data set with its own order and epochs.

    Its *positions* count the samples of that order through all epochs.

    Attributes:
        name: identifies it in the run.
        length: samples per epoch; 0 for endless data, which only the unnamed source can have.
        seed: its shuffle seed in decimal, because a seed may exceed 64 bits; empty for none.
        block_size: the consecutive samples that its shuffle keeps close together; 0 for none.
        open_blocks: the number of blocks whose samples are mixed at a time; 0 without blocks.
        growth: for each time that samples were appended, the first position that no learner had
            leased, and the length until then. Earlier positions keep their samples.
        given_name: the name that scripts have since given to nameless data.
        fingerprint: a kind, a colon and a hash that tell the data from other data of its length.
        set_aside: the start and stop of the latest positions that were given up as bad records.
        suspects: likewise, the positions that scripts have failed on and that await their trials.
            The run does not record this field and the later ones.
        num_merged: in the answer to a join, its merged samples through all epochs.
        may_grow: whether a script declares that its data only ever grows at the end.
    """

    name: str
    length: int
    seed: str = ""
    block_size: int = 0
    open_blocks: int = 0
    growth: tuple[tuple[int, int], ...] = ()
    given_name: str = ""
    fingerprint: str = ""
    set_aside: tuple[tuple[int, int], ...] = ()
    suspects: tuple[tuple[int, int], ...] = ()
    num_merged: int = 0
    may_grow: bool = False

    @property
    def lengths(self) -> list[int]:
        """All lengths that it has had, in order."""
        return [*(length for _, length in self.growth), self.length]

    @property
    def is_endless(self) -> bool:
        """Whether it is a stream, whose epochs only the learners find out."""
        return self.length == ENDLESS

    @property
    def first_length(self) -> int:
        """Its first length. Leases that end with an epoch go on counting in epochs of this size."""
        return self.growth[0][1] if self.growth else self.length

    def find_epoch(self, stop: int) -> tuple[int, int]:
        """Returns the epoch of the position before ``stop``, and the position after that epoch.

        Appended samples lengthen the epoch in which they came.
        """
        epoch = 0
        end = 0
        length = 0
        stops = [*(position for position, _ in self.growth), stop]
        for until, longer in zip(stops, self.lengths, strict=True):
            end += longer - length
            length = longer
            num_epochs = max(-((end - min(until, stop)) // length), 0)
            epoch += num_epochs
            end += num_epochs * length
            if stop < until:
                break
        return epoch, end

    def find_stop(self, epochs: float) -> int:
        """Returns the position after a number of epochs, which may have a fraction."""
        stop = round(epochs * self.first_length)
        for (position, shorter), longer in zip(self.growth, self.lengths[1:], strict=True):
            # Appended samples lengthen the epoch in which they came, and all later ones.
            epoch, _ = self.find_epoch(position)
            stop += round(max(epochs - epoch, 0) * (longer - shorter))
        return stop

    @property
    def details(self) -> dict[str, Any]:
        """The fields after the seed that are set, by name."""
        return {x.name: value for x in fields(self)[3:] if (value := getattr(self, x.name))}

    @property
    def leases_end_with_epoch(self) -> bool:
        """Whether a lease counts within its epoch, which is so only in the unnamed source.

        The others count through all epochs, so one lease can fill a large batch from a small one.
        """
        return self.name == UNNAMED

    @property
    def epoch_length(self) -> int:
        """The positions in one epoch of its leases; 0 if they count through all epochs."""
        return self.first_length if self.leases_end_with_epoch else 0

    def has_order_of(self, other: DataSource) -> bool:
        """Whether each position holds the same sample in both, given the same name and seed."""
        order_of = attrgetter("length", "block_size", "open_blocks", "growth")
        return order_of(self) == order_of(other)

    def find_growth_from(self, earlier: DataSource) -> int | None:
        """Returns the position at which it grew from ``earlier``; None if it did not."""
        count = len(earlier.growth)
        if count >= len(self.growth):
            return None
        position, length = self.growth[count]
        then = replace(self, length=length, growth=self.growth[:count])
        return position if then.has_order_of(earlier) else None

    def check(self) -> DataSource:
        """Returns a received or stored source. Raises ``ValueError`` if it is invalid."""
        is_named = SOURCE_NAME.fullmatch(self.name) and self.length
        if (self.name and not is_named) or self.length > MAX_COUNT:
            raise ValueError(f"a data source named {self.name[:80]!r} with {self.length} samples")
        check_seed(self.seed)
        has_blocks = 0 < self.block_size <= MAX_COUNT and 0 < self.open_blocks <= MAX_OPEN_BLOCKS
        if (self.block_size or self.open_blocks) and not has_blocks:
            raise ValueError(f"{self.open_blocks} open blocks of {self.block_size} samples")
        if self.given_name and not SOURCE_NAME.fullmatch(self.given_name):
            raise ValueError(f"a data source is given the name {self.given_name[:80]!r}")
        if len(self.fingerprint) > _MAX_FINGERPRINT_CHARACTERS:
            raise ValueError("the fingerprint of a data source is too long")
        bad_ranges = (*self.set_aside, *self.suspects)
        if len(self.growth) > MAX_GROWTHS or len(bad_ranges) > 2 * MAX_BAD_RANGES:
            raise ValueError("a data source lists too many growths or bad records")
        positions = [0, *(position for position, _ in self.growth), MAX_COUNT]
        is_growing = all(a < b for a, b in pairwise([0, *self.lengths]))
        if self.growth and not (is_growing and positions == sorted(positions)):
            raise ValueError("the growth of a data source is out of order")
        if not all(0 < stop - start <= MAX_LEASE_SAMPLES for start, stop in bad_ranges):
            raise ValueError("the bad records of a data source are no ranges of a lease")
        return self

    @property
    def label(self) -> str:
        """The text under which the position of a fixed data shard counts a named source."""
        text = f"source {self.name} of {self.length} with seed {self.seed}"
        if self.block_size:
            text += f" in blocks of {self.block_size}, {self.open_blocks} at a time"
        return text

    @classmethod
    def from_label(cls, text: str) -> DataSource | None:
        """Reads a `label`. Returns None for any other text."""
        if (match := _LABEL.fullmatch(text)) is None:
            return None
        name, length, seed, block_size, open_blocks = match.groups("0")
        return cls(name, int(length), seed, int(block_size), int(open_blocks))


def check_seed(seed: str) -> str:
    """Returns a shuffle seed, which may be empty. Raises ``ValueError`` if it is invalid."""
    if not _SEED.fullmatch(seed):
        raise ValueError(f"the seed {seed[:80]!r} is no integer of up to 200 digits")
    return seed


def is_nameless(name: str) -> bool:
    """Whether a source holds data that its script has not named."""
    return name == UNNAMED or name.startswith(BY_LENGTH)


def describe_source(name: str) -> str:
    """Returns the words by which a message refers to a source."""
    if name.startswith(BY_CONTENTS):
        return "the loader's data"
    return f"source {name!r}" if name else "the unnamed source"


def check_num_sources(names: Iterable[str]) -> None:
    """Raises ``CONFIG_CONFLICT`` if a run cannot have sources with all these names."""
    count = len(set(names) - {UNNAMED})
    if count > MAX_SOURCES:
        raise conflict(
            f"the run would have {count} data sources, and the limit is {MAX_SOURCES}; join "
            "several data sets into one source"
        )
