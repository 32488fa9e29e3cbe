"""The part of a round record to which a release may add without a new format.

In JSON it is an object with one key per extension. A reader keeps the keys that it does not know,
and writes them into its own records unchanged.
"""

from __future__ import annotations

import json
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import NamedTuple

from decoupled_diloco.values.data_sources import SOURCE_NAME, SOURCE_SEED
from decoupled_diloco.values.versions import Incarnation
from synchronizer_server.core.data.records import (
    DataRange,
    DataRecord,
    LeaseRecord,
    SourceRecord,
    check_data,
)
from synchronizer_server.core.strict_json import canonical_json, corrupt, expect, form_of

_Rows = tuple[tuple[int, ...], ...]


@dataclass(frozen=True, slots=True, kw_only=True)
class Extensions:
    """The extensions of one record.

    Attributes:
        seed, trained: those of the unnamed source; see `SourceRecord`.
        sources: the named sources.
        unknown: the JSON text of each extension of a later release, by its key.
    """

    seed: str = ""
    trained: tuple[DataRange, ...] = ()
    sources: tuple[SourceRecord, ...] = ()
    unknown: Mapping[str, str] = field(default_factory=dict)

    @property
    def are_dispensable(self) -> bool:
        """Whether a release that drops all of them still continues the run correctly."""
        return not (self.sources or self.unknown)

    def write_json(self) -> dict[str, object]:
        """Returns the JSON values of those that are not empty."""
        known = {
            "seed": self.seed,
            "trained": _write_ranges(self.trained),
            "sources": [_write_source(source) for source in self.sources],
        }
        unknown = {key: json.loads(text) for key, text in self.unknown.items()}
        return unknown | {key: value for key, value in known.items() if value}

    @classmethod
    def read_json(cls, value: object, where: str) -> Extensions:
        """Reads what `write_json` returned. Raises ``STORE_CORRUPT``, naming ``where``."""
        left = dict(expect(value, dict, "an object", where))
        seed = form_of(str).read(left.pop("seed", ""), f"{where}.seed")
        trained = form_of(_Rows).read(left.pop("trained", []), f"{where}.trained")
        sources = form_of(tuple[_StoredSource, ...]).read(
            left.pop("sources", []), f"{where}.sources"
        )
        if len({source.name for source in sources}) < len(sources):
            raise corrupt(f"{where}.sources", "a name appears twice")
        try:
            return cls(
                seed=_check_seed(seed),
                trained=_read_ranges(trained),
                sources=tuple(_read_source(source, where) for source in sources),
                unknown={key: canonical_json(value) for key, value in left.items()},
            )
        except ValueError as error:  # Unpacking raises it for a row of the wrong length.
            raise corrupt(where, str(error)) from error


class _StoredSource(NamedTuple):
    """A `SourceRecord` in rows of numbers, because a record may have thousands of leases."""

    name: str
    seed: str
    counts: tuple[int, ...]
    returned: _Rows
    trained: _Rows
    leases: Mapping[str, _Rows]


def _write_source(source: SourceRecord) -> dict[str, object]:
    data = source.data
    leases: dict[str, list[list[int]]] = {}
    for x in source.leases:
        row = [*x.incarnation, x.lease_id, x.epoch, x.start, x.stop, x.merged_to]
        leases.setdefault(x.learner_id, []).append(row)
    return {
        "name": source.name,
        "seed": source.seed,
        "counts": [
            data.length,
            data.epoch,
            data.position,
            data.next_lease_id,
            data.num_merged,
            data.num_returned,
        ],
        "returned": _write_ranges(data.returned),
        "trained": _write_ranges(source.trained),
        "leases": leases,
    }


def _read_source(stored: _StoredSource, where: str) -> SourceRecord:
    length, epoch, position, next_lease_id, num_merged, num_returned = stored.counts
    if not (SOURCE_NAME.fullmatch(stored.name) and length):
        raise ValueError(f"a source named {stored.name[:80]!r} has {length} samples")
    data = DataRecord(
        length=length,
        epoch=epoch,
        position=position,
        next_lease_id=next_lease_id,
        num_merged=num_merged,
        num_returned=num_returned,
        returned=_read_ranges(stored.returned),
    )
    leases = tuple(
        _read_lease(holder, row) for holder, rows in stored.leases.items() for row in rows
    )
    check_data(data, leases, f"{where}.sources.{stored.name}")
    return SourceRecord(
        name=stored.name,
        seed=_check_seed(stored.seed),
        data=data,
        leases=leases,
        trained=_read_ranges(stored.trained),
    )


def _read_lease(learner_id: str, row: Sequence[int]) -> LeaseRecord:
    term, number, lease_id, epoch, start, stop, merged_to = row
    return LeaseRecord(
        learner_id=learner_id,
        incarnation=Incarnation(term, number),
        lease_id=lease_id,
        epoch=epoch,
        start=start,
        stop=stop,
        merged_to=merged_to,
    )


def _write_ranges(ranges: Iterable[DataRange]) -> list[list[int]]:
    return [[x.epoch, x.start, x.stop] for x in ranges]


def _read_ranges(rows: _Rows) -> tuple[DataRange, ...]:
    ends = [(epoch, at) for epoch, start, stop in rows for at in (start, stop)]
    if ends != sorted(ends):
        raise ValueError("some ranges overlap or are out of order")
    return tuple(DataRange(*row) for row in rows)


def _check_seed(seed: str) -> str:
    if not SOURCE_SEED.fullmatch(seed):
        raise ValueError(f"{seed[:80]!r} is no seed")
    return seed
