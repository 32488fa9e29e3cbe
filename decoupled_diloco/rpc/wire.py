"""Converts between protobuf messages and values, and validates incoming ones."""

from collections.abc import Iterable, Mapping
from typing import Final

from decoupled_diloco.errors import DilocoError, Reason
from decoupled_diloco.layout import Layout, Role, TensorSpec
from decoupled_diloco.protocol import ours
from decoupled_diloco.v1 import admin_pb2, types_pb2
from decoupled_diloco.values.counts import MAX_COUNT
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
        newest_protocol_version=ours().newest_on_wire,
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
        role = roles.get(message.role)
        if role is None:
            raise malformed(f"tensor {message.name!r} has role {message.role}")
        found.append(
            TensorSpec(
                name=message.name,
                shape=tuple(message.shape),
                dtype=message.dtype,
                role=role,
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
