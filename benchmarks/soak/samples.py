"""Holds the samples that the scripts say they have trained against the leader's last record."""

import functools
from collections import Counter
from collections.abc import Iterable, Iterator, Sequence
from pathlib import Path
from typing import NamedTuple

from learner_client.data.order import make_order
from synchronizer_server.core.data.records import SourceRecord


class Sample(NamedTuple):
    """A trained sample, with the global step that its learner knew at that time."""

    global_step: int
    source: str
    row: int


class Audit(NamedTuple):
    """Counts of one source's samples.

    Attributes:
        trained: all that the scripts have trained.
        repeated: those that were trained more often than once per epoch.
        lost: those that the leader has settled, although no script has trained them.
    """

    trained: int
    repeated: int
    lost: int


def read_logs(folder: Path) -> Iterator[Sample]:
    """Reads the logs of `train`. A line that a kill has cut short belongs to no step."""
    for path in folder.iterdir():
        for line in path.read_text().split("\n")[:-1]:
            global_step, source, row = line.split()
            yield Sample(int(global_step), source, int(row))


def audit(record: SourceRecord, samples: Iterable[Sample], recorded_to: int) -> Audit:
    """Audits a named source.

    Args:
        record: its final state.
        samples: those of all sources.
        recorded_to: the last global step whose samples all come from leases that the record knows.
    """
    own = [x for x in samples if x.source == record.source.name]
    rows = _issued_rows(record)
    unsettled = [(x.merged_to, x.stop) for x in record.leases]
    unsettled += [(x.start, x.stop) for x in record.returned]
    issued = Counter(rows)
    settled = issued - Counter(row for start, stop in unsettled for row in rows[start:stop])
    lost = settled - Counter(x.row for x in own)
    repeated = Counter(x.row for x in own if x.global_step <= recorded_to) - issued
    return Audit(len(own), repeated.total(), lost.total())


def _issued_rows(record: SourceRecord) -> Sequence[int]:
    """Returns the row at each position that was ever leased."""
    source = record.source
    order = functools.cache(functools.partial(make_order, source))
    positions = (divmod(x, source.length) for x in range(record.num_issued))
    return [order(epoch)[at] for epoch, at in positions]
