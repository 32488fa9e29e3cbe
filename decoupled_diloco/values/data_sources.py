"""The data sets of a run, as learners declare them and the leader records them."""

from __future__ import annotations

import re
from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from typing import Final

from decoupled_diloco.errors import Reason, UsageError

UNNAMED: Final = ""
"""The name of a run's first unnamed source, which is the only one that every learner knows."""

BY_LENGTH: Final = "unnamed-"
"""Followed by a length, it names other data for which a script has given no name."""

MAX_SOURCES: Final = 1024
"""Limit on the named sources of a run. Every round record lists them."""

MAX_LEASE_SAMPLES: Final = 1 << 26
"""The longest lease that a learner can ask for."""

SOURCE_NAME: Final = re.compile(r"[A-Za-z0-9_./:+-]{1,64}")
SOURCE_SEED: Final = re.compile(r"(-?[0-9]{1,200})?")
_LABEL: Final = re.compile(
    rf"source ({SOURCE_NAME.pattern}) of ([0-9]{{1,19}}) with seed (-?[0-9]+)"
)

LeasePlaces = Mapping[str, tuple[int, ...]]
"""By the name of a source, the id of the lease in use and the first untrained position in it."""


@dataclass(frozen=True, slots=True)
class DataSource:
    """One data set with its own order and epochs.

    Attributes:
        name: identifies it in the run.
        length: samples per epoch; 0 for endless data, which only the unnamed source can have.
        seed: its shuffle seed in decimal, because a seed may exceed 64 bits; empty for none.
    """

    name: str
    length: int
    seed: str = ""

    @property
    def label(self) -> str:
        """The text under which the position of a fixed data shard counts a named source."""
        return f"source {self.name} of {self.length} with seed {self.seed}"

    @classmethod
    def from_label(cls, text: str) -> DataSource | None:
        """Reads a `label`. Returns None for any other text."""
        match = _LABEL.fullmatch(text)
        return None if match is None else cls(match[1], int(match[2]), match[3])


def is_nameless(name: str) -> bool:
    """Whether a source holds data that its script has not named."""
    return name == UNNAMED or name.startswith(BY_LENGTH)


def describe_source(name: str) -> str:
    """Returns the words by which a message refers to a source."""
    return f"source {name!r}" if name else "the unnamed source"


def check_num_sources(names: Iterable[str]) -> None:
    """Raises ``CONFIG_CONFLICT`` if a run cannot have sources with all these names."""
    count = len(set(names) - {UNNAMED})
    if count > MAX_SOURCES:
        raise UsageError(
            Reason.CONFIG_CONFLICT,
            f"the run would have {count} data sources, and the limit is {MAX_SOURCES}; join "
            "several data sets into one source",
        )
