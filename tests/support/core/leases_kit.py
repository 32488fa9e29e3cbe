"""Helpers for the data lease tests."""

from collections.abc import Iterable
from dataclasses import replace

from decoupled_diloco.values.data_sources import UNNAMED, DataSource
from decoupled_diloco.values.versions import Incarnation
from synchronizer_server.core.data.leases import DataLeases
from synchronizer_server.core.data.records import DataLease, LeaseWish, SourceClaims
from synchronizer_server.store.record_json import record_from_json, record_to_json
from tests.support.synchronizer.example_record import EXAMPLE

ONE, TWO = Incarnation(1, 1), Incarnation(1, 2)

WISHES = (LeaseWish(DataSource(UNNAMED, 0)),)
"""Asks for one lease of the unnamed source, whatever its length."""


def claimed(leases: Iterable[DataLease]) -> tuple[SourceClaims, ...]:
    """Returns the claims of a learner that holds these leases of the unnamed source."""
    leases = tuple(leases)
    return (SourceClaims(DataSource(UNNAMED, 0), leases),) if leases else ()


def reloaded(data_leases: DataLeases, *, length: int = 0, lease_length: int = 1) -> DataLeases:
    """Returns the leases as restored from their own record, through JSON."""
    stored = record_from_json(record_to_json(replace(EXAMPLE, data=data_leases.record)))
    return DataLeases(length=length, lease_length=lease_length, record=stored.data)


def grant(data_leases: DataLeases, who: str) -> DataLease:
    """Grants the next range to a learner's first incarnation."""
    lease = data_leases.grant(who, ONE, f"r{data_leases.unnamed.record.next_lease_id}")
    assert lease is not None
    return lease
