"""Converts between protobuf messages and values, and validates incoming ones."""

import math
from collections.abc import Iterable, Mapping
from typing import Final

from decoupled_diloco.errors import DilocoError, Reason
from decoupled_diloco.layout import Layout, Role, TensorSpec
from decoupled_diloco.protocol import ours
from decoupled_diloco.v1 import admin_pb2, types_pb2
from decoupled_diloco.v1 import synchronizer_pb2 as pb
from decoupled_diloco.values.counts import MAX_COUNT
from decoupled_diloco.values.curves import Curve, Curves, Point
from decoupled_diloco.values.data_sources import DataSource, check_seed
from decoupled_diloco.values.versions import DIGEST_BYTES, Incarnation, Version

INNER_STATE_CODEC: Final = "safetensors"
"""How inner state is encoded on its way from a donor to a recovering learner."""

_INNER_STATE_RATIO: Final = 16
_INNER_STATE_NAMES_BYTES: Final = 1 << 20

_ROLES: Final = {
    Role.EMBEDDING: types_pb2.TENSOR_ROLE_EMBEDDING,
    Role.BODY: types_pb2.TENSOR_ROLE_BODY,
}


def malformed(what: str, remedy: str = "check the versions of both ends") -> DilocoError:
    """Returns the error for an invalid message."""
    return DilocoError(Reason.MALFORMED, f"{what}; {remedy}")


def check_count(number: int, what: str) -> int:
    """Returns a received counter after checking that it is at most `MAX_COUNT`.

    Raises:
        DilocoError: MALFORMED.
    """
    if number > MAX_COUNT:
        raise malformed(f"{what} is {number}, above the maximum of {MAX_COUNT}")
    return number


def inner_state_limit(layout: Layout) -> int:
    """Returns the size limit of inner state in bytes: 16 x the parameters in fp32, plus names.

    AdamW keeps 2 x; a small model's names may take more than its tensors.
    """
    return 4 * layout.num_parameters * _INNER_STATE_RATIO + _INNER_STATE_NAMES_BYTES


def run_request(waiting_learner_id: str = "") -> admin_pb2.GetRunRequest:
    """Returns a request for the run's description, with the protocol versions that we speak."""
    return admin_pb2.GetRunRequest(
        protocol_version=ours().oldest,
        newest_protocol_version=ours().newest,
        waiting_learner_id=waiting_learner_id,
    )


def incarnation_from(message: types_pb2.Incarnation) -> Incarnation:
    """Reads an incarnation. An unset one has number 0 and is never current."""
    return Incarnation(message.term, message.number)


def incarnation_to(incarnation: Incarnation) -> types_pb2.Incarnation:
    """Writes an incarnation."""
    return types_pb2.Incarnation(term=incarnation.term, number=incarnation.number)


def version_from(message: types_pb2.Version) -> Version:
    """Reads a version.

    Raises:
        DilocoError: MALFORMED for a wrong digest size or a number out of range.
    """
    check_count(message.term, "a version's term")
    check_count(message.global_step, "a version's global step")
    if len(message.digest) != DIGEST_BYTES:
        raise malformed(f"a version's digest has {len(message.digest)} bytes, not {DIGEST_BYTES}")
    return Version(message.term, message.global_step, message.digest)


def version_to(version: Version) -> types_pb2.Version:
    """Writes a version."""
    return types_pb2.Version(
        term=version.term, global_step=version.global_step, digest=version.digest
    )


def held_from(messages: Iterable[types_pb2.FragmentVersion], limit: int) -> dict[int, Version]:
    """Reads a peer's versions by fragment, ignoring fragment indices of ``limit`` and above."""
    return {m.fragment: version_from(m.version) for m in messages if m.fragment < limit}


def held_to(held: Mapping[int, Version]) -> list[types_pb2.FragmentVersion]:
    """Converts versions by fragment to messages."""
    return [
        types_pb2.FragmentVersion(fragment=fragment, version=version_to(held[fragment]))
        for fragment in sorted(held)
    ]


def tensors_from(messages: Iterable[types_pb2.TensorSpec]) -> list[TensorSpec]:
    """Reads the tensors of a model.

    Raises:
        DilocoError: MALFORMED for an unknown role; what `TensorSpec` refuses.
    """
    roles = {wire: role for role, wire in _ROLES.items()}
    found = []
    for message in messages:
        if message.role not in roles:
            raise malformed(f"tensor {message.name!r} has role {message.role}")
        found.append(
            TensorSpec(
                name=message.name,
                shape=tuple(message.shape),
                dtype=message.dtype,
                role=roles[message.role],
                aliases=tuple(message.aliases),
            )
        )
    return found


def tensors_to(tensors: Iterable[TensorSpec]) -> list[types_pb2.TensorSpec]:
    """Writes the tensors of a model."""
    return [
        types_pb2.TensorSpec(
            name=t.name, shape=t.shape, dtype=t.dtype, role=_ROLES[t.role], aliases=t.aliases
        )
        for t in tensors
    ]


def curves_to(curves: Curves) -> admin_pb2.Curves:
    """Returns the message."""
    return admin_pb2.Curves(
        losses=_points_to(curves.training),
        evaluations=[
            admin_pb2.Curve(name=k, points=_points_to(x)) for k, x in curves.evaluations.items()
        ],
        restored_term=curves.restored_term,
        chronicle=curves.chronicle,
    )


def curves_from(message: admin_pb2.Curves) -> Curves:
    """Returns the curves of a message, without any that has no points."""
    training = [*map(_point_from, message.losses)]
    return Curves(
        restored_term=message.restored_term,
        chronicle=message.chronicle,
        losses=tuple(x for x in training if not math.isnan(x.value)),
        gaps=tuple(x for x in training if math.isnan(x.value)),
        evaluations={
            x.name: tuple(map(_point_from, x.points)) for x in message.evaluations if x.points
        },
    )


def _points_to(curve: Curve) -> list[admin_pb2.CurvePoint]:
    return [
        admin_pb2.CurvePoint(global_step=x.global_step, num_tokens=x.num_tokens, value=x.value)
        for x in curve
    ]


def _point_from(message: admin_pb2.CurvePoint) -> Point:
    return Point(message.global_step, message.num_tokens, message.value)


def source_to(source: DataSource) -> pb.DataSource:
    """Returns the message of a source."""
    return pb.DataSource(
        name=source.name,
        length=source.length,
        seed=source.seed,
        block_size=source.block_size,
        open_blocks=source.open_blocks,
        growth=[pb.SourceGrowth(position=at, length=length) for at, length in source.growth],
        given_name=source.given_name,
        fingerprint=source.fingerprint,
        set_aside=[pb.DataLease(start=start, stop=stop) for start, stop in source.set_aside],
        suspects=[pb.DataLease(start=start, stop=stop) for start, stop in source.suspects],
        is_trained=source.num_merged > 0,
        num_merged=source.num_merged,
        may_grow=source.may_grow,
    )


def source_from(message: pb.DataSource) -> DataSource:
    """Reads a source. Raises MALFORMED if it is invalid."""
    source = DataSource(
        name=message.name,
        length=message.length,
        seed=message.seed,
        block_size=message.block_size,
        open_blocks=message.open_blocks,
        growth=tuple((x.position, x.length) for x in message.growth),
        given_name=message.given_name,
        fingerprint=message.fingerprint,
        set_aside=tuple((x.start, x.stop) for x in message.set_aside),
        suspects=tuple((x.start, x.stop) for x in message.suspects),
        num_merged=max(message.num_merged, message.is_trained),
        may_grow=message.may_grow,
    )
    try:
        return source.check()
    except ValueError as error:
        raise malformed(str(error)) from error


def seed_from(text: str) -> str:
    """Reads a shuffle seed, which may be empty. Raises MALFORMED if it is invalid."""
    try:
        return check_seed(text)
    except ValueError as error:
        raise malformed(str(error)) from error
