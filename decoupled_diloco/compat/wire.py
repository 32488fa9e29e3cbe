"""What a rolling upgrade from release 0.8.0 needs on the wire. No earlier release is spoken to.

Releases 0.2.0 to 0.8.0 all speak protocol 2, so the version alone does not tell them apart.
`negotiate` recognizes an older caller by its first message, and `refuse_older_server` asks a server
for its release. Release 0.8.0 also reads capability flags, which `with_flags` sets.
"""

import re
from typing import Final, cast

import grpc
import grpc.aio
from google.protobuf.message import Message

from decoupled_diloco.errors import DilocoError, Reason
from decoupled_diloco.protocol import agree, protocol_range
from decoupled_diloco.v1 import buffers_pb2, probe_pb2, replication_pb2, shard_pb2
from decoupled_diloco.v1 import synchronizer_pb2 as pb
from decoupled_diloco.v1.admin_pb2 import GetRunRequest, GetStatusResponse
from decoupled_diloco.v1.probe_pb2_grpc import ProbeServiceStub

TOO_OLD_REMEDY: Final = (
    "upgrade the whole run to 0.8.0 first, or stop it and upgrade all its processes at once"
)

_PROBE_DEADLINE_S: Final = 5.0

_FLAGS: Final[dict[type[Message], Message]] = {
    type(flags): flags
    for flags in (
        pb.JoinRequest(follows_tokens=True, knows_sources=True),
        pb.JoinResponse(accepts_warnings=True, knows_sources=True),
        pb.ReportHello(reports_preparing=True, reads_pull_schedule=True),
        pb.WatchRequest(checks_xxh3=True),
        pb.StripeOffer(for_any_stream=True),
        pb.LeaseDataRequest(knows_orders=True),
        pb.RecoverHello(accepts_waiting=True),
        pb.Donate(accepts_pending=True),
        buffers_pb2.OfferBuffersResponse(merges=True),
        replication_pb2.ReplicateHello(
            keeps_buffers=True,
            keeps_positions=True,
            keeps_curves=True,
            applies_log=True,
            max_curve_names=512,
            max_entries=32,
        ),
        replication_pb2.ReplicateRun(takes_progress=True, offers_stripes=True),
        replication_pb2.ReplicateRecord(is_compact=True),
        shard_pb2.ShardInfo(
            can_damp=True,
            can_freeze=True,
            can_skip_flattening=True,
            can_spare_tables=True,
            handles_snapshots=True,
            has_c_kernels=True,
            serves_relays=True,
            keeps_cuts=True,
        ),
    )
}


def with_flags[M: Message](message: M) -> M:
    """Sets the flags without which release 0.8.0 takes the sender for an older one, in place."""
    message.MergeFrom(cast("M", _FLAGS[type(message)]))
    return message


def negotiate(
    request: pb.JoinRequest | GetRunRequest | replication_pb2.ReplicateHello, *, us: str, them: str
) -> int:
    """Returns the protocol version to use with a caller; see `agree` for the names.

    Raises:
        DilocoError: MALFORMED; PROTOCOL_MISMATCH, also if the caller is older than release 0.8.0.
    """
    theirs = protocol_range(request.protocol_version, request.newest_protocol_version)
    match request:
        case pb.JoinRequest():
            is_refused = is_older(request.release)
        case GetRunRequest():
            is_refused = not request.HasField("waiting_learner_id")
        case replication_pb2.ReplicateHello():
            is_refused = not request.max_entries
    # Only this project's releases up to 0.8.0 offer version 1. Other clients need not set these.
    if theirs.oldest == 1 and is_refused:
        raise too_old(them)
    return agree(theirs, us=us, them=them)


async def refuse_older_server(channel: grpc.aio.Channel, them: str) -> None:
    """Asks a synchronizer or a shard that speaks protocol 2 for its release.

    Raises:
        DilocoError: PROTOCOL_MISMATCH if it is older than 0.8.0. A server that does not answer
            passes, because the caller's own calls report that better.
    """
    pings = iter([probe_pb2.ProbeRequest()])
    try:
        answers = ProbeServiceStub(channel).Probe(pings, timeout=_PROBE_DEADLINE_S)
        is_refused = any([is_older(answer.release) async for answer in answers])
    except grpc.aio.AioRpcError as error:
        is_refused = error.code() is grpc.StatusCode.UNIMPLEMENTED
    if is_refused:
        raise too_old(them)


def is_older_status(status: GetStatusResponse) -> bool:
    """Whether a synchronizer that is older than release 0.8.0 has sent this status."""
    return status.newest_protocol_version == 2 and not status.HasField("health")


def too_old(them: str) -> DilocoError:
    """Returns the error about a peer that is older than release 0.8.0."""
    return DilocoError(
        Reason.PROTOCOL_MISMATCH,
        f"{them} is older than release 0.8.0, the oldest that this one speaks to; {TOO_OLD_REMEDY}",
    )


def is_older(release: str) -> bool:
    """Whether a peer's release, which is empty if it names none, precedes 0.8.0."""
    return not release or re.match(r"0\.[1-7]\.", release) is not None
