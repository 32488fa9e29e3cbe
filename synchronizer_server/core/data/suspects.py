"""Samples on which a script has raised an exception, until they are merged or set aside.

One exception proves nothing about the data, so the samples are only withheld, and leased again in
halves as trials. A trial goes to a learner whose other data is being merged, which rules out a
script that fails on everything. Each trial comes later in that learner's process than the one
before, and only failures at different steps count, which rules out a script that always fails at
the same step. A learner that is stopped or killed reports no failure.

The evidence is kept only in the leader's memory. A round record lists suspects as returned data.
"""

from bisect import insort
from dataclasses import replace
from typing import Final

from synchronizer_server.core.data.free_ranges import overlapping
from synchronizer_server.core.data.records import DataRange

FAILURES_TO_SET_ASIDE: Final = 3

_MAX_SUSPECTS: Final = 2048


class Suspects:
    """The suspects of a run.

    Attributes:
        ranges: the samples that no ordinary lease may include, sorted and disjoint.
    """

    def __init__(self) -> None:
        self.ranges: list[DataRange] = []
        # For each failure on a range, the steps that the process had taken until then.
        self._failures: dict[DataRange, tuple[int, ...]] = {}

    @property
    def bad(self) -> list[DataRange]:
        """The samples to set aside."""
        return [where for where, steps in self._failures.items() if _suffice(steps)]

    def due(self, num_good_leases: int) -> list[DataRange]:
        """The samples that a learner may try after so many leases; see `Holder.num_good_leases`."""
        failures = self._failures.items()
        return [x for x, steps in failures if len(steps) < num_good_leases and not _suffice(steps)]

    def add_failure(self, failed: DataRange, num_steps: int) -> None:
        """Records that a process raised on a range after ``num_steps`` steps."""
        known = self.clear(failed)
        for where in (*known, *failed.without(known)):
            steps = (*known.get(where, ()), num_steps)
            for part in [where] if _suffice(steps) else _halves(where):
                self._add(part, steps)
        while len(self.ranges) > _MAX_SUSPECTS:
            self.clear(next(iter(self._failures)))

    def clear(self, done: DataRange) -> dict[DataRange, tuple[int, ...]]:
        """Ends the suspicion of a range. Returns its suspect parts, in order, with the failures."""
        touched = overlapping(self.ranges, done)
        found = self.ranges[touched]
        del self.ranges[touched]
        cleared = {}
        for where in found:
            cleared[where.common(done) or where] = steps = self._failures.pop(where)
            for rest in where.without([done]):
                self._add(rest, steps)
        return cleared

    def _add(self, where: DataRange, steps: tuple[int, ...]) -> None:
        insort(self.ranges, where)
        self._failures[where] = steps


def _suffice(steps: tuple[int, ...]) -> bool:
    return len(set(steps)) >= FAILURES_TO_SET_ASIDE


def _halves(whole: DataRange) -> list[DataRange]:
    middle = (whole.start + whole.stop) // 2
    return [x for x in (replace(whole, stop=middle), replace(whole, start=middle)) if x.num_samples]
