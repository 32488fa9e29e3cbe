"""A table of values by rank and tensor, whose size grows with their sum instead of their product.

A large model repeats a few shapes, so a rank has few distinct values, such as its box of each
shape. Its *pattern* says which name has which of them, and most ranks have the same pattern. Names
with equal values on every rank share one *column*, so whatever follows from that is computed once.
"""

import functools
from collections import defaultdict
from collections.abc import Callable, Hashable, Iterable, Mapping, Sequence
from dataclasses import dataclass
from typing import Any

Pattern = dict[str, int]
"""The position of each name's value among a rank's distinct values."""


def split_row[V: Hashable](row: Mapping[str, V]) -> tuple[Pattern, list[V]]:
    """Returns one rank's pattern and its distinct values."""
    positions: dict[V, int] = {}
    pattern = {name: positions.setdefault(value, len(positions)) for name, value in row.items()}
    return pattern, list(positions)


@dataclass(eq=False)
class RankTable[V: Hashable]:
    """The values of all ranks by name. They are JSON values, with tuples for lists and no objects.

    Attributes:
        patterns: the distinct patterns, in the order of their first ranks.
        pattern_of: each rank's position in ``patterns``.
        values: each rank's distinct values.
    """

    patterns: list[Pattern]
    pattern_of: list[int]
    values: Sequence[Sequence[Any]]

    @classmethod
    def of(cls, rows: Iterable[Mapping[str, V]]) -> RankTable[V]:
        """Returns the table of each rank's values."""
        numbers: dict[tuple[tuple[str, int], ...], int] = {}
        pattern_of = []
        values = []
        for pattern, own in map(split_row, rows):
            pattern_of.append(numbers.setdefault(tuple(pattern.items()), len(numbers)))
            values.append(own)
        return cls(list(map(dict, numbers)), pattern_of, values)

    def to_json(self) -> dict[str, Any]:
        """Returns the constructor's arguments by name. Checkpoints store them."""
        return {"patterns": self.patterns, "pattern_of": self.pattern_of, "values": self.values}

    def renamed(self, rename: Callable[[str], str]) -> RankTable[V]:
        """Returns the same values under other names."""
        patterns = [{rename(name): at for name, at in x.items()} for x in self.patterns]
        return RankTable(patterns, self.pattern_of, self.values)

    @property
    def names(self) -> list[str]:
        """All names, in the order of the first ranks that have them."""
        return list({name: None for pattern in self.patterns for name in pattern})

    def row(self, rank: int) -> dict[str, V]:
        """Returns one rank's values by name."""
        values = as_tuples(self.values[rank])
        return {name: values[at] for name, at in self.patterns[self.pattern_of[rank]].items()}

    @functools.cached_property
    def columns(self) -> dict[str, Column[V]]:
        """The column of each of the `names`."""
        values = as_tuples(self.values)
        ranks = defaultdict[int, list[int]](list)
        for rank, number in enumerate(self.pattern_of):
            ranks[number].append(rank)

        @functools.cache
        def column(*positions: tuple[int, int]) -> Column[V]:
            cells = ((rank, values[rank][at]) for number, at in positions for rank in ranks[number])
            return Column(dict(sorted(cells)))

        found = defaultdict[str, list[tuple[int, int]]](list)
        for number, pattern in enumerate(self.patterns):
            for name, at in pattern.items():
                found[name].append((number, at))
        return {name: column(*positions) for name, positions in found.items()}

    def grouped(self, group_of: Callable[[str], str]) -> dict[str, dict[str, Column[V]]]:
        """Returns the columns by group and name, for example the views of each tensor."""
        groups: dict[str, dict[str, Column[V]]] = {}
        for name, column in self.columns.items():
            groups.setdefault(group_of(name), {})[name] = column
        return groups


class Column[V: Hashable]:
    """A name's value on each rank that has it. It hashes by identity, as a cheap key of a cache."""

    def __init__(self, by_rank: dict[int, V]) -> None:
        self.by_rank = by_rank


def cells_of[V: Hashable](columns: Sequence[Column[V]]) -> list[tuple[int, int, V]]:
    """Returns the rank, the column's position and the value of each cell, in that order."""
    return sorted(
        (rank, i, x) for i, each in enumerate(columns) for rank, x in each.by_rank.items()
    )


def as_tuples(items: Iterable[Any]) -> Any:  # noqa: ANN401 - any JSON value
    """Turns nested lists into nested tuples."""
    return tuple([as_tuples(x) if type(x) is list else x for x in items])


def table_json(rows: Iterable[Mapping[str, Any]]) -> dict[str, Any]:
    """Returns the JSON form of a `RankTable`, given each rank's values by name."""
    as_rows = ({name: as_tuples(value) for name, value in row.items()} for row in rows)
    return RankTable.of(as_rows).to_json()
