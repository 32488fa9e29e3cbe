"""Leadership claims, signed so that learners can relay them.

Only synchronizers hold the key. A learner compares terms and forwards claims. A synchronizer acts
on a claim only after `Claim.is_signed_with` succeeds.
"""

import hashlib
import hmac
from dataclasses import asdict, dataclass, replace

from decoupled_diloco.v1 import types_pb2

_PURPOSE = b"decoupled-diloco leadership v1"


def sign(key: bytes, purpose: bytes, *fields: str | int | bytes) -> bytes:
    """HMAC-SHA-256 over a purpose and fields, each with its length.

    The purpose makes a signature invalid for any other.
    """
    encoded = [field if isinstance(field, bytes) else str(field).encode() for field in fields]
    # Lengths keep one field from reading as another.
    text = b"".join(len(field).to_bytes(8, "big") + field for field in (purpose, *encoded))
    return hmac.new(key, text, hashlib.sha256).digest()


def is_signature(signature: bytes, key: bytes, purpose: bytes, *fields: str | int | bytes) -> bool:
    """Whether `sign` made the signature with this key. Always False for an empty key."""
    return bool(key) and hmac.compare_digest(signature, sign(key, purpose, *fields))


@dataclass(frozen=True, slots=True, kw_only=True)
class Claim:
    """A claim of leadership.

    Attributes:
        run_id: id of the run.
        term: leadership term, from 1; 0 before the first leader.
        leader_id: random id of the leader process. Empty if the claim states only that the term has
            begun; such a claim does not conflict with that term's leader.
        signature: HMAC-SHA-256 over the fields above; empty where it is not signed.
    """

    run_id: str
    term: int
    leader_id: str
    signature: bytes = b""

    def signed_with(self, key: bytes) -> Claim:
        """Returns a signed copy, or the claim itself if the key is empty."""
        return replace(self, signature=sign(key, _PURPOSE, *self._fields())) if key else self

    def is_signed_with(self, key: bytes) -> bool:
        """Whether the claim was signed with this key. Always False for an empty key."""
        return is_signature(self.signature, key, _PURPOSE, *self._fields())

    def _fields(self) -> tuple[str, int, str]:
        return self.run_id, self.term, self.leader_id

    def supersedes(self, other: Claim | None) -> bool:
        """Whether this claim has a higher term, or names the leader that the other lacks."""
        if other is None or self.term != other.term:
            return other is None or self.term > other.term
        return bool(self.leader_id) and not other.leader_id

    @property
    def text(self) -> str:
        """Describes the leader and term, for messages."""
        if not self.leader_id:
            return f"term {self.term} has begun"
        return f"{self.leader_id[:40]} leads in term {self.term}"

    def to_proto(self) -> types_pb2.LeadershipClaim:
        """The claim as a message."""
        return types_pb2.LeadershipClaim(**asdict(self))


def claim_from(message: types_pb2.LeadershipClaim) -> Claim:
    """Converts a message to a claim without verifying the signature."""
    return Claim(
        run_id=message.run_id,
        term=message.term,
        leader_id=message.leader_id,
        signature=message.signature,
    )
