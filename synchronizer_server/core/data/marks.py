"""Keeps the data positions that one incarnation has reported, until its steps are settled."""

from bisect import bisect_right
from dataclasses import dataclass, field
from itertools import groupby
from operator import itemgetter
from typing import Final, NamedTuple

from decoupled_diloco.values.data_sources import UNNAMED
from decoupled_diloco.values.packed_places import PackedPlaces
from decoupled_diloco.values.versions import Incarnation
from synchronizer_server.core.coverage import Coverage
from synchronizer_server.core.data.records import MarkRecord

_MAX_MARKS: Final = 4096
_MAX_PACKED_BYTES: Final = 1 << 23
_MAX_STORED_MARKS: Final = 32


class Places(NamedTuple):
    """The lease in use and the first untrained position in it, in each source that has one."""

    unnamed: tuple[int, int] | None = None
    named: PackedPlaces | None = None

    def find(self, name: str) -> tuple[int, int] | None:
        """Returns the place in a source."""
        if name == UNNAMED:
            return self.unnamed
        return None if self.named is None else self.named.find(name)


@dataclass(slots=True)
class Marks:
    """A mark is a local step with the places in all sources after it.

    Attributes:
        incarnation: the reporting incarnation.
        unsettled: the marks, in order.
    """

    incarnation: Incarnation
    unsettled: list[tuple[int, Places]] = field(default_factory=list)

    @property
    def newest(self) -> Places:
        """The places of the last unsettled mark; empty without one."""
        return self.unsettled[-1][1] if self.unsettled else Places()

    def is_new(self, local_step: int) -> bool:
        """Whether a step comes after all marks."""
        return not self.unsettled or local_step > self.unsettled[-1][0]

    def add(self, local_step: int, places: Places) -> None:
        """Adds the mark of a new step."""
        marks = self.unsettled
        marks.append((local_step, places))
        num_bytes = 0 if places.named is None else len(marks) * len(places.named.packed)
        if len(marks) > _MAX_MARKS or num_bytes > _MAX_PACKED_BYTES:
            # Dropping a mark only delays merging; it never counts untrained data as merged.
            del marks[1 : len(marks) // 2 : 2]

    def settle(self, coverage: Coverage, num_fragments: int) -> list[tuple[bool, Places]]:
        """Removes the marks whose steps can reach no further fragment.

        Returns:
            For each run of steps that are all merged or all lost, whether they are merged, and the
            places after them. The samples of one report cannot be told apart, so all its steps must
            be merged.
        """
        count = bisect_right(self.unsettled, coverage.closed_step(num_fragments), key=itemgetter(0))
        runs = groupby(self.unsettled[:count], lambda mark: coverage.settle(mark[0]))
        del self.unsettled[:count]
        return [(is_merged, list(marks)[-1][1]) for is_merged, marks in runs]

    def to_records(self, coverage: Coverage) -> tuple[MarkRecord, ...]:
        """Returns the marks with which a later leader settles the same samples as this one.

        Of consecutive steps that have reached a fragment, only the last is needed. Beyond the
        limit, the later leader treats all further steps as one report. The newest mark is always
        there, because a restore that skips data reads from it how far the learner has trained.
        """
        records: list[MarkRecord] = []
        index = step = 0
        while index < len(self.unsettled):
            stop = bisect_right(self.unsettled, coverage.reached_from(step), key=itemgetter(0))
            is_last = len(records) + 1 == _MAX_STORED_MARKS
            index = len(self.unsettled) if is_last else max(stop, index + 1)
            has_reached = stop >= index
            step, places = self.unsettled[index - 1]
            lease_id, position = places.unnamed or (0, 0)
            records.append(MarkRecord(step, lease_id, position, has_reached, places.named))
        return tuple(records)
