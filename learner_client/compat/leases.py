"""Separates the leases of the unnamed source, which messages and checkpoints keep apart.

It was the only source before release 0.7.0, so it has fields of its own, beside the lists of the
named sources.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import TypeVar

from decoupled_diloco.values.data_sources import UNNAMED, DataSource

T = TypeVar("T")


def pop_default_place(places: dict[str, tuple[int, int]]) -> tuple[int, int]:
    """Removes and returns the unnamed source's lease id and position. Id 0 stands for no lease."""
    return places.pop(UNNAMED, (0, 0))


def select_default(by_source: Mapping[DataSource, Sequence[T]]) -> list[T]:
    """Returns the items of the unnamed source, which are all that an earlier leader reads."""
    return [x for source, own in by_source.items() if source.name == UNNAMED for x in own]
