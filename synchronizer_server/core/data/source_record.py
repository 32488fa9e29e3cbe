"""The part of a round record that describes one data source.

A round changes few sources. Each named one is therefore stored as a JSON text of its own, which the
leader encodes and a standby checks only when it has changed.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from functools import cached_property
from typing import Final, NamedTuple
from weakref import WeakValueDictionary

from decoupled_diloco.values.canonical import canonical_json
from decoupled_diloco.values.data_sources import SOURCE_NAME, SOURCE_SEED, DataSource
from decoupled_diloco.values.versions import Incarnation
from synchronizer_server.core.data.records import DataRange, DataRecord, LeaseRecord, check_data
from synchronizer_server.core.strict_json import corrupt, expect, form_of, strict_json

Rows = tuple[tuple[int, ...], ...]


@dataclass(frozen=True, kw_only=True)
class SourceRecord:
    """Everything that a round record stores about one source.

    Attributes:
        source: its name, length and seed.
        data: its free and merged samples. Those of a named source are counted like endless data.
        leases: its leases that are not merged.
        trained: ranges that were returned after a learner had trained them, and are not merged
            since, in order. A restore that skips data needs them.
    """

    source: DataSource
    data: DataRecord
    leases: tuple[LeaseRecord, ...] = ()
    trained: tuple[DataRange, ...] = ()

    def write_json(self) -> str:
        """Returns the text of a named source."""
        return self._text

    @cached_property
    def _text(self) -> str:
        return canonical_json(_to_stored(self))

    @classmethod
    def read_json(cls, value: object, where: str) -> SourceRecord:
        """Reads what `write_json` returned. Raises ``STORE_CORRUPT``, naming ``where``."""
        text = expect(value, str, "text", where)
        if (record := _IN_USE.get(text)) is None:
            values = expect(strict_json(text, where), list, "a list", where)
            try:
                fields = dict(zip(_Stored._fields, values, strict=True))
                record = _from_stored(form_of(_Stored).read(fields, where))
            except ValueError as error:  # Unpacking raises it for a row of the wrong length.
                raise corrupt(where, str(error)) from error
            check_data(record.data, record.leases, where)
            _IN_USE[text] = record
        return record


_IN_USE: Final[WeakValueDictionary[str, SourceRecord]] = WeakValueDictionary()
"""The checked sources by their text, for as long as a round record refers to them."""


class _Stored(NamedTuple):
    """The list in a source's text. A holder's first row is its incarnation."""

    name: str
    length: int
    seed: str
    counts: tuple[int, ...]
    returned: Rows
    trained: Rows
    leases: Mapping[str, Rows]


def _to_stored(record: SourceRecord) -> _Stored:
    data = record.data
    leases: dict[str, list[tuple[int, ...]]] = {}
    for x in record.leases:
        row = (x.lease_id, x.start, x.stop - x.start, x.merged_to - x.start)
        leases.setdefault(x.learner_id, [x.incarnation]).append(row)
    return _Stored(
        name=record.source.name,
        length=record.source.length,
        seed=record.source.seed,
        counts=(data.position, data.next_lease_id, data.num_merged, data.num_returned),
        returned=write_ranges(data.returned),
        trained=write_ranges(record.trained),
        leases={learner_id: tuple(rows) for learner_id, rows in leases.items()},
    )


def _from_stored(stored: _Stored) -> SourceRecord:
    position, next_lease_id, num_merged, num_returned = stored.counts
    if not (SOURCE_NAME.fullmatch(stored.name) and stored.length):
        raise ValueError(f"a source named {stored.name[:80]!r} has {stored.length} samples")
    data = DataRecord(
        position=position,
        next_lease_id=next_lease_id,
        num_merged=num_merged,
        num_returned=num_returned,
        returned=read_ranges(stored.returned),
    )
    leases = tuple(
        LeaseRecord(
            learner_id=learner_id,
            incarnation=Incarnation(term, number),
            lease_id=lease_id,
            epoch=0,
            start=start,
            stop=start + num_samples,
            merged_to=start + num_done,
        )
        for learner_id, ((term, number), *rows) in stored.leases.items()
        for lease_id, start, num_samples, num_done in rows
    )
    return SourceRecord(
        source=DataSource(stored.name, stored.length, check_seed(stored.seed)),
        data=data,
        leases=leases,
        trained=read_ranges(stored.trained),
    )


def write_ranges(ranges: tuple[DataRange, ...]) -> Rows:
    """Returns the epoch, start and stop of each range."""
    return tuple((x.epoch, x.start, x.stop) for x in ranges)


def read_ranges(rows: Rows) -> tuple[DataRange, ...]:
    """Reads what `write_ranges` returned. Raises ``ValueError`` if it is invalid."""
    ends = [(epoch, at) for epoch, start, stop in rows for at in (start, stop)]
    if ends != sorted(ends):
        raise ValueError("some ranges overlap or are out of order")
    return tuple(DataRange(*row) for row in rows)


def check_seed(seed: str) -> str:
    """Returns a stored seed. Raises ``ValueError`` if it is invalid."""
    if not SOURCE_SEED.fullmatch(seed):
        raise ValueError(f"{seed[:80]!r} is no seed")
    return seed
