"""Reads what the synchronizers of earlier releases say about themselves.

One of release 0.1.0 lists *owners* instead of shards. A learner's status has no ``merged_share``
before release 0.5.0, and no ``release`` before 0.6.0.
"""

from __future__ import annotations

import importlib.metadata

from decoupled_diloco.errors import DilocoError, Reason
from decoupled_diloco.v1.admin_pb2 import GetStatusResponse, LearnerStatus
from decoupled_diloco.v1.probe_pb2 import ProbeResponse


def recent_loss(learner: LearnerStatus) -> float:
    """Returns a learner's recent loss. A leader before release 0.3.0 has only the last one."""
    return learner.recent_loss if learner.HasField("recent_loss") else learner.loss


def require_curves(status: GetStatusResponse) -> None:
    """Raises UNIMPLEMENTED if a leader that was asked for its curves has sent none."""
    if not status.HasField("curves"):
        why = "the synchronizer keeps no curves before release 0.6.0; upgrade it"
        raise DilocoError(Reason.UNIMPLEMENTED, why)


def comparable_torch_versions(theirs: ProbeResponse | None) -> tuple[str, str]:
    """Returns the versions of PyTorch here and there, or empty strings unless both sides have it.

    Only a synchronizer of release 0.1.0 merges with PyTorch.
    """
    there = theirs.platform.torch_version if theirs else ""
    here = _torch_version() if there else ""
    return (here, there) if here else ("", "")


def _torch_version() -> str:
    """Returns the version of the installed PyTorch, or an empty string if there is none."""
    try:
        return importlib.metadata.version("torch")
    except importlib.metadata.PackageNotFoundError:
        return ""
