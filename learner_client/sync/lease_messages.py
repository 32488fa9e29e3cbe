"""Converts a learner's data leases to and from their messages."""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence

from decoupled_diloco.rpc.data_sources import source_from, source_to
from decoupled_diloco.v1 import synchronizer_pb2 as pb
from decoupled_diloco.values.data_sources import DataSource, LeasePlaces
from decoupled_diloco.values.packed_places import PackedPlaces
from learner_client.compat.leases import select_default
from learner_client.data.leases.values import Lease

_BySource = Mapping[DataSource, Sequence[Lease]]


def lease_from(message: pb.DataLease | pb.LeaseDataResponse) -> Lease:
    """Reads a lease."""
    return Lease(
        lease_id=message.lease_id, epoch=message.epoch, start=message.start, stop=message.stop
    )


def source_leases_from(messages: Iterable[pb.SourceLeases]) -> _BySource:
    """Reads leases by source. Raises MALFORMED for an invalid source."""
    return {source_from(x.source): list(map(lease_from, x.leases)) for x in messages}


def source_leases_to(leases: _BySource) -> list[pb.SourceLeases]:
    """Returns the messages of leases by source."""
    return [
        pb.SourceLeases(source=source_to(source), leases=map(_lease_to, of_source))
        for source, of_source in leases.items()
    ]


def default_leases_to(leases: _BySource) -> list[pb.DataLease]:
    """Returns the messages of the default source's leases, for a leader without named sources."""
    return list(map(_lease_to, select_default(leases)))


def places_to(places: LeasePlaces | None) -> bytes:
    """Packs how far the lease of each named source has been read; empty without any."""
    return PackedPlaces.pack(places).packed if places else b""


def _lease_to(lease: Lease) -> pb.DataLease:
    return pb.DataLease(
        lease_id=lease.lease_id, epoch=lease.epoch, start=lease.start, stop=lease.stop
    )
