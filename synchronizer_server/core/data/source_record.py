"""The part of a round record that describes one data source.

A round changes few sources. Each named one is therefore stored as a JSON text of its own, which the
leader encodes and a standby checks only when it has changed. Its *details* are a second text, which
release 0.7.0 passes on unread.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, replace
from functools import cached_property
from typing import Final, NamedTuple, get_type_hints
from weakref import WeakValueDictionary

from decoupled_diloco.values.canonical import canonical_json
from decoupled_diloco.values.data_sources import WITHHELD_LENGTH, DataSource
from decoupled_diloco.values.versions import Incarnation
from synchronizer_server.core.data.records import DataRange, DataRecord, LeaseRecord, check_data
from synchronizer_server.core.strict_json import corrupt, expect, form_of, strict_json

Rows = tuple[tuple[int, ...], ...]


@dataclass(frozen=True, kw_only=True)
class SourceRecord:
    """Everything that a round record stores about one source.

    Attributes:
        source: its name, length and seed.
        data: its free and merged samples. A named source counts its samples like endless data.
        leases: its leases that are not merged.
        trained: ranges that were returned after a learner had trained them, and are not merged
            since, in order. A restore that skips data needs them.
    """

    source: DataSource
    data: DataRecord
    leases: tuple[LeaseRecord, ...] = ()
    trained: tuple[DataRange, ...] = ()

    @cached_property
    def text(self) -> str:
        """The JSON text of a named source, without its details."""
        return canonical_json(_to_stored(self))

    @cached_property
    def details(self) -> str:
        """The result of `write_details`."""
        return write_details(self.source)

    @classmethod
    def read(cls, text: str, details: Mapping[str, str], where: str) -> SourceRecord:
        """Reads a `text`, given the `details` of all sources by name. Raises ``STORE_CORRUPT``."""
        name = text.removeprefix('["').partition('"')[0]  # This saves parsing a known text.
        details_text = details.get(name, "")
        if (record := _IN_USE.get((text, details_text))) is None:
            values = expect(strict_json(text, where), list, "a list", where)
            try:
                fields = dict(zip(_Stored._fields, values, strict=True))
                record = _from_stored(form_of(_Stored).read(fields, where), details_text, where)
            except ValueError as error:  # Unpacking raises it for a row of the wrong length.
                raise corrupt(where, str(error)) from error
            check_data(record.data, record.leases, where)
            _IN_USE[text, details_text] = record
        return record


_IN_USE: Final[WeakValueDictionary[tuple[str, str], SourceRecord]] = WeakValueDictionary()
"""The checked sources by their texts, for as long as a round record refers to them."""

_DETAILS: Final = {key: form_of(hint) for key, hint in get_type_hints(DataSource).items()}


def write_details(source: DataSource) -> str:
    """Returns a source's length and `DataSource.details` as JSON; empty without any details."""
    details = source.details
    return canonical_json({"length": source.length, **details}) if details else ""


def read_details(source: DataSource, text: str, where: str) -> DataSource:
    """Adds a result of `write_details` to a source. Raises ``ValueError`` or ``STORE_CORRUPT``."""
    details = expect(strict_json(text or "{}", where), dict, "an object", where)
    if unknown := details.keys() - _DETAILS.keys():
        raise corrupt(where, f"unknown key {min(unknown)!r}")
    values = {key: _DETAILS[key].read(value, f"{where}.{key}") for key, value in details.items()}
    return replace(source, **values).check()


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
        length=record.source.length if record.source.has_plain_order else WITHHELD_LENGTH,
        seed=record.source.seed,
        counts=(data.position, data.next_lease_id, data.num_merged, data.num_returned),
        returned=write_ranges(data.returned),
        trained=write_ranges(record.trained),
        leases={learner_id: tuple(rows) for learner_id, rows in leases.items()},
    )


def _from_stored(stored: _Stored, details_text: str, where: str) -> SourceRecord:
    position, next_lease_id, num_merged, num_returned = stored.counts
    if not stored.name:
        raise ValueError("a source lacks its name")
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
        source=read_details(
            DataSource(stored.name, stored.length, stored.seed), details_text, where
        ),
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
