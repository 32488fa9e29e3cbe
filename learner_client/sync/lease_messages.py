"""Converts a learner's data leases to and from their messages.

The learner treats all sources alike. On the wire, the unnamed source has fields of its own, which
only this module fills. A step report needs them, and a leader of release 0.8.0 reads the others.
"""

from collections.abc import Iterable, Mapping, Sequence
from typing import Any

from decoupled_diloco.rpc.wire import source_from, source_to
from decoupled_diloco.v1 import synchronizer_pb2 as pb
from decoupled_diloco.values.data_sources import UNNAMED, DataSource, LeasePlaces
from decoupled_diloco.values.packed_places import PackedPlaces
from learner_client.data.leases.values import Lease, Rest, ScriptPlace, Wish

_BySource = Mapping[DataSource, Sequence[Lease]]


def _lease_from(message: pb.DataLease) -> Lease:
    return Lease(
        lease_id=message.lease_id, epoch=message.epoch, start=message.start, stop=message.stop
    )


def source_leases_from(messages: Iterable[pb.SourceLeases]) -> _BySource:
    """Reads leases by source. Raises MALFORMED for an invalid source."""
    return {source_from(x.source): list(map(_lease_from, x.leases)) for x in messages}


def source_leases_to(leases: _BySource) -> list[pb.SourceLeases]:
    """Returns the messages of leases by source."""
    return [
        pb.SourceLeases(source=source_to(source), leases=map(_lease_to, of_source))
        for source, of_source in leases.items()
    ]


def wish_to(wish: Wish) -> pb.LeaseWish:
    """Returns the message of a wish."""
    fields: dict[str, Any] = wish._asdict() | {"source": source_to(wish.source)}
    return pb.LeaseWish(**fields)


def place_to(place: ScriptPlace) -> pb.ScriptPlace:
    """Returns the message of a script's place."""
    return pb.ScriptPlace(goals=place.goals, num_met=place.num_met, **place.rest._asdict())


def place_from(message: pb.ScriptPlace) -> ScriptPlace:
    """Reads a script's place."""
    rest = Rest(message.meeting, message.local_step, tuple(message.owed))
    return ScriptPlace(dict(message.goals), message.num_met, rest)


def add_claims(request: pb.JoinRequest, claims: _BySource, unnamed_length: int) -> None:
    """Lists the leases that a learner asks to keep."""
    request.source_leases.extend(source_leases_to(claims))
    request.leases.extend(_unnamed_leases_to(claims))
    request.data_length = unnamed_length


def add_failures(request: pb.LeaveRequest, failures: _BySource) -> None:
    """Lists the samples that the script held when it raised."""
    request.failed_on_sources.extend(source_leases_to(failures))
    request.failed_on.extend(_unnamed_leases_to(failures))


def add_places(step: pb.InnerStep, places: LeasePlaces | None) -> None:
    """States how far the lease of each source has been trained."""
    named = dict(places or {})
    if UNNAMED in named:
        step.data_lease_id, step.data_position = named.pop(UNNAMED)
    if named:
        step.data_places = PackedPlaces.pack(named).packed


def _unnamed_leases_to(leases: _BySource) -> list[pb.DataLease]:
    unnamed = (own for source, own in leases.items() if source.name == UNNAMED)
    return [_lease_to(lease) for own in unnamed for lease in own]


def _lease_to(lease: Lease) -> pb.DataLease:
    return pb.DataLease(
        lease_id=lease.lease_id, epoch=lease.epoch, start=lease.start, stop=lease.stop
    )
