"""HMAC challenges by which synchronizers prove to each other that they hold the run's key.

Every learner knows the signed leadership claim and could replay it. The signatures here cover a
fresh nonce, so each is valid for only one stream or one status request.
"""

import secrets
from dataclasses import dataclass
from pathlib import Path
from typing import Final, Literal

from decoupled_diloco.errors import conflict, invalid
from decoupled_diloco.rpc.claims import Claim, is_signature, sign
from decoupled_diloco.v1 import admin_pb2

NONCE_BYTES: Final = 32
_MIN_KEY_BYTES: Final = 16

Side = Literal["standby", "leader"]

_LABELS: Final = {
    "standby": b"decoupled-diloco replication standby v1",
    "leader": b"decoupled-diloco replication leader v1",
}
_STATUS: Final = b"decoupled-diloco synchronizer status v1"
_COPIES: Final = b"decoupled-diloco synchronizer copies v1"


def new_nonce() -> bytes:
    """Returns fresh random bytes for one challenge."""
    return secrets.token_bytes(NONCE_BYTES)


@dataclass(frozen=True, slots=True, kw_only=True)
class Handshake:
    """The values that both sides of a replication stream sign, each under its own label.

    Attributes:
        claim: the leader's claim.
        leader_nonce: drawn by the leader for this stream.
        standby_nonce: drawn by the standby for this stream.
    """

    claim: Claim
    standby_id: str
    leader_nonce: bytes
    standby_nonce: bytes

    def signature(self, side: Side, key: bytes) -> bytes:
        """Returns the signature for the standby's hello, or for the leader's run description."""
        return sign(key, _LABELS[side], *self._fields())

    def proves(self, side: Side, proof: bytes, key: bytes) -> bool:
        """Returns whether that side, with this key, signed ``proof`` for this stream."""
        is_fresh = len(self.leader_nonce) == len(self.standby_nonce) == NONCE_BYTES
        return is_fresh and is_signature(proof, key, _LABELS[side], *self._fields())

    def _fields(self) -> tuple[str | int | bytes, ...]:
        claim = self.claim
        ids = (claim.run_id, claim.term, claim.leader_id, self.standby_id)
        return (*ids, self.leader_nonce, self.standby_nonce)


def signed_status(
    status: admin_pb2.GetStatusResponse, key: bytes, nonce: bytes
) -> admin_pb2.GetStatusResponse:
    """Returns the signed status for a peer: claim, role and position, without learners."""
    return admin_pb2.GetStatusResponse(
        run_id=status.run_id,
        claim=status.claim,
        role=status.role,
        record_term=status.record_term,
        global_step=status.global_step,
        waits=[wait for wait in status.waits if wait.subject == "leadership"],
        proof=sign(key, _STATUS, *_status_fields(status, nonce)),
        copied_to=status.copied_to,
        copies_proof=sign(key, _COPIES, nonce, *status.copied_to),
    )


def verify_status(
    status: admin_pb2.GetStatusResponse, key: bytes, *, run_id: str, nonce: bytes
) -> bool:
    """Returns whether a synchronizer of the run signed this status for this nonce.

    It clears ``copied_to`` unless that is signed too. Earlier releases verify a proof without it.
    """
    if not is_signature(status.copies_proof, key, _COPIES, nonce, *status.copied_to):
        status.ClearField("copied_to")
    fields = _status_fields(status, nonce)
    return status.run_id == run_id and is_signature(status.proof, key, _STATUS, *fields)


def _status_fields(
    status: admin_pb2.GetStatusResponse, nonce: bytes
) -> tuple[str | int | bytes, ...]:
    claim = status.claim
    position = (status.record_term, status.global_step)
    return (status.run_id, nonce, status.role, *position, claim.term, claim.leader_id)


def read_key(path: Path | None) -> bytes:
    """Reads the secret that signs leadership claims.

    Raises:
        UsageError: CONFIG_CONFLICT without a path, CONFIG_INVALID for an unreadable or short key.
    """
    if path is None:
        raise conflict(
            "peers are given but no key_file: leadership claims must be signed; give every "
            "synchronizer of the run the same file with a secret, such as `openssl rand -hex 32`"
        )
    try:
        key = path.read_bytes().strip()
    except OSError as error:
        raise invalid(f"key_file {path} cannot be read: {error.strerror}") from error
    if len(key) < _MIN_KEY_BYTES:
        raise invalid(
            f"key_file {path} holds {len(key)} bytes; give a secret of at least {_MIN_KEY_BYTES}"
        )
    return key
