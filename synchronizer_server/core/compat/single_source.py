"""Converts the fields in which records and events describe the unnamed source.

It was the only source before release 0.7.0, so it has fields of its own, beside the lists of the
named sources. These functions turn both into one list, and back.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from dataclasses import replace
from typing import NamedTuple

from decoupled_diloco.values.data_sources import UNNAMED, DataSource
from decoupled_diloco.values.packed_places import PackedPlaces
from synchronizer_server.core.data.records import (
    DataLease,
    DataRecord,
    LeaseRecord,
    LeaseWish,
    SourceClaims,
)
from synchronizer_server.core.data.source_record import SourceRecord, read_details
from synchronizer_server.core.extensions import Extensions


class Places(NamedTuple):
    """The lease in use and the first untrained position in it, in each source that has one."""

    default: tuple[int, int] | None = None
    named: PackedPlaces | None = None

    def find(self, name: str) -> tuple[int, int] | None:
        """Returns the place in a source."""
        if name == UNNAMED:
            return self.default
        return None if self.named is None else self.named.find(name)


def load_sources(
    data: DataRecord, leases: Sequence[LeaseRecord], extensions: Extensions
) -> list[SourceRecord]:
    """Returns all sources of a round record, with the unnamed one first."""
    source = DataSource(UNNAMED, data.length, extensions.seed)
    detailed = read_details(source, extensions.details, "extensions")
    # The details are of other data if a leader of release 0.7.0 has begun the source anew.
    if detailed.first_length == data.length:
        source = detailed
    unnamed = SourceRecord(
        source=source, data=data, leases=tuple(leases), trained=extensions.trained
    )
    return [unnamed, *extensions.sources]


def store_sources(extensions: Extensions, sources: Iterable[SourceRecord]) -> Extensions:
    """Reverses `load_sources`, apart from the record's own fields ``data`` and ``leases``."""
    unnamed, *named = sources
    return replace(
        extensions,
        seed=unnamed.source.seed,
        trained=unnamed.trained,
        details=unnamed.details,
        sources=tuple(named),
    )


def drop_default_source(extensions: Extensions) -> Extensions:
    """Returns a record's extensions without all that they hold of the unnamed source."""
    agree = {name: x for name, x in extensions.seeds_agree.items() if name != UNNAMED}
    return replace(extensions, seed="", trained=(), details="", seeds_agree=agree)


def source_of_length(data_length: int) -> DataSource:
    """Returns the source that a message means if it states only a length."""
    return DataSource(UNNAMED, data_length)


def list_wishes(wishes: Sequence[LeaseWish], data_length: int) -> Sequence[LeaseWish]:
    """Returns the wishes of a request. One without any asks for a lease of the unnamed source."""
    return wishes or [LeaseWish(source_of_length(data_length))]


def list_claims(
    sources: Sequence[SourceClaims], claims: Sequence[DataLease]
) -> Sequence[SourceClaims]:
    """Returns a message's leases by source. Its ``claims`` count only if it has no ``sources``."""
    if sources or not claims:
        return sources
    return [SourceClaims(source_of_length(0), tuple(claims))]
