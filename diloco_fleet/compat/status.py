"""Reads what the synchronizers of earlier releases say about themselves.

One of release 0.1.0 lists *owners* instead of shards. A learner's status has no ``merged_share``
before release 0.5.0, and no ``release`` before 0.6.0.
"""

from __future__ import annotations

from decoupled_diloco.errors import DilocoError, Reason
from decoupled_diloco.v1.admin_pb2 import GetStatusResponse


def require_curves(status: GetStatusResponse) -> None:
    """Raises UNIMPLEMENTED if a leader that was asked for its curves has sent none."""
    if not status.HasField("curves"):
        why = "the synchronizer keeps no curves before release 0.6.0; upgrade it"
        raise DilocoError(Reason.UNIMPLEMENTED, why)
