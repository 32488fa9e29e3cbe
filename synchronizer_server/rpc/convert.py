"""Validates and converts the message fields that only the synchronizer reads."""

from collections.abc import Sequence
from typing import Final

from decoupled_diloco.errors import UsageError
from decoupled_diloco.layout.parts import check_num_tensors
from decoupled_diloco.rpc.wire import check_count, malformed, seed_from, source_from
from decoupled_diloco.storage.snapshots import SnapshotName
from decoupled_diloco.v1 import synchronizer_pb2 as pb
from decoupled_diloco.v1 import types_pb2
from decoupled_diloco.values.data_sources import MAX_SOURCES
from decoupled_diloco.values.packed_places import PackedPlaces
from synchronizer_server.core.data.leases import MAX_OPEN_LEASES
from synchronizer_server.core.data.records import DataLease, DataRange, LeaseWish, SourceClaims

MAX_ID_CHARS: Final = 128
MAX_DIMENSIONS: Final = 8
MAX_FRAGMENTS: Final = 20_000
_MAX_REASON_CHARS: Final = 200

MAX_CLAIMED_LEASES: Final = 2 * MAX_OPEN_LEASES
_MAX_CLAIMS_IN_ALL: Final = 64 * MAX_SOURCES


def check_id(text: str, what: str) -> str:
    """Returns an id that is short and printable.

    Raises:
        DilocoError: MALFORMED.
    """
    if not text or len(text) > MAX_ID_CHARS or not text.isprintable() or " " in text:
        raise malformed(
            f"{what} is {text[:40]!r}", f"give 1 to {MAX_ID_CHARS} printable characters, no spaces"
        )
    return text


def one_line(text: str) -> str:
    """Returns a peer's free text as one line of bounded length."""
    return " ".join(text[:_MAX_REASON_CHARS].split())


def check_tensors(messages: Sequence[types_pb2.TensorSpec]) -> None:
    """Refuses an implausibly large list of tensors before it is processed.

    Raises:
        DilocoError: LAYOUT_IMPOSSIBLE for too many tensors, else MALFORMED.
    """
    check_num_tensors(len(messages))
    for message in messages:
        if len(message.shape) > MAX_DIMENSIONS:
            raise malformed(
                f"tensor {message.name[:40]!r} has {len(message.shape)} dimensions; the limit is "
                f"{MAX_DIMENSIONS}",
                "store it with fewer, and reshape it where the model uses it",
            )


def known_steps_from(clock: types_pb2.Clock) -> tuple[int, ...]:
    """Returns a learner's version vector. Raises MALFORMED if it is implausibly long."""
    if len(clock.known_global_steps) > MAX_FRAGMENTS:
        raise malformed(f"too many fragment versions: {len(clock.known_global_steps)}")
    return tuple(clock.known_global_steps)


def snapshot_from(request: pb.JoinRequest) -> str:
    """Returns the snapshot whose checkpoint the process resumes from; empty if none.

    Raises:
        DilocoError: MALFORMED.
    """
    try:
        return str(SnapshotName.parse(request.snapshot)) if request.snapshot else ""
    except UsageError as error:
        raise malformed(error.message) from None


def leases_from(messages: Sequence[pb.DataLease]) -> tuple[DataLease, ...]:
    """Returns the data leases that a learner claims to hold.

    Raises:
        DilocoError: MALFORMED.
    """
    if len(messages) > MAX_CLAIMED_LEASES:
        raise malformed(f"{len(messages)} data leases; the limit is {MAX_CLAIMED_LEASES}")
    claims = []
    for message in messages:
        stop = check_count(message.stop, "the end of a data lease")
        if not message.lease_id or message.start >= stop:
            raise malformed(f"data lease {message.lease_id} from {message.start} to {stop}")
        where = DataRange(check_count(message.epoch, "an epoch"), message.start, stop)
        lease_id = check_count(message.lease_id, "a data lease")
        claims.append(DataLease(lease_id=lease_id, where=where))
    return tuple(claims)


def source_claims_from(messages: Sequence[pb.SourceLeases]) -> tuple[SourceClaims, ...]:
    """Returns the leases that a learner claims in each source. Raises MALFORMED."""
    _check_source_names([x.source.name for x in messages])
    if (count := sum(len(x.leases) for x in messages)) > _MAX_CLAIMS_IN_ALL:
        raise malformed(f"{count} data leases; the limit is {_MAX_CLAIMS_IN_ALL}")
    return tuple(
        SourceClaims(source_from(x.source), leases_from(x.leases)) for x in messages if x.leases
    )


def wishes_from(messages: Sequence[pb.LeaseWish]) -> tuple[LeaseWish, ...]:
    """Returns the leases that a learner asks for. Raises MALFORMED."""
    _check_source_names([x.source.name for x in messages])
    return tuple(
        LeaseWish(source_from(x.source), x.num_samples, seed_from(x.script_seed), x.first, x.stop)
        for x in messages
    )


def places_from(step: pb.InnerStep) -> PackedPlaces | None:
    """Returns a report's places in the named sources, if it has any. Raises MALFORMED."""
    try:
        return PackedPlaces.read(step.data_places) if step.data_places else None
    except ValueError as error:
        raise malformed(str(error)) from error


def _check_source_names(names: Sequence[str]) -> None:
    if not len(set(names)) == len(names) <= MAX_SOURCES + 1:
        raise malformed(f"a data source appears twice, or there are over {MAX_SOURCES} named ones")
