"""Helpers for the data lease tests."""

from __future__ import annotations

from decoupled_diloco.values.versions import Incarnation
from synchronizer_server.core.data.leases import DataLease, DataLeases
from synchronizer_server.core.data.records import check_data
from synchronizer_server.core.strict_json import form_of

ONE, TWO = Incarnation(1, 1), Incarnation(1, 2)


def through_json(value):
    form = form_of(type(value))
    return form.read(form.write(value), "value")


def reloaded(data_leases: DataLeases, *, length: int, lease_length: int) -> DataLeases:
    """Returns the leases as restored from their own records, through JSON."""
    data = through_json(data_leases.record)
    leases = [through_json(x) for x in data_leases.leases]
    check_data(data, leases)
    return DataLeases(length=length, lease_length=lease_length, record=data, leases=leases)


def grant(data_leases: DataLeases, who: str) -> DataLease:
    """Grants the next range to a learner's first incarnation."""
    lease = data_leases.grant(who, ONE, f"r{data_leases.record.next_lease_id}")
    assert lease is not None
    return lease
