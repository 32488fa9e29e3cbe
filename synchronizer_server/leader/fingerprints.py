"""Compares the fingerprints that a joining learner states with the run's fingerprints."""

from __future__ import annotations

from typing import Any, Final

from decoupled_diloco.errors import DilocoError, Reason
from decoupled_diloco.storage.run_identity import parent_of
from decoupled_diloco.v1 import synchronizer_pb2 as pb
from decoupled_diloco.values.fingerprints import (
    DETECTED_ADDED_TOKENS,
    DETECTED_TOKENIZER,
    FINGERPRINTS_KEY,
)
from synchronizer_server.store.base import RunDescription

_MAX_NAMES: Final = 1024
_DETECTED: Final = {
    DETECTED_TOKENIZER: "its tokenizer's vocabulary",
    DETECTED_ADDED_TOKENS: "its tokenizer's list of added tokens",
}
"""The fingerprints in which a difference is only a warning."""


def stated_by(request: pb.JoinRequest) -> dict[str, str]:
    """Returns all fingerprints of a joining learner."""
    added = {DETECTED_ADDED_TOKENS: request.added_tokens} if request.added_tokens else {}
    return {**request.fingerprints, **added}


def describe_fingerprints(request: pb.JoinRequest) -> dict[str, object]:
    """Returns the keys that the first learner's fingerprints add to the run's description."""
    stated = dict(sorted(stated_by(request).items()))
    return {FINGERPRINTS_KEY: stated} if stated else {}


class Fingerprints:
    """The run's fingerprints. If the run has not stored one, the term's first learner sets it.

    A branch may change its data and code, so it ignores its parent's fingerprints.
    """

    def __init__(self, description: RunDescription | None) -> None:
        stored: Any = (description or {}).get(FINGERPRINTS_KEY, {})
        self._values: dict[str, str] = {} if parent_of(description) else dict(stored)

    def check(self, request: pb.JoinRequest) -> None:
        """Raises DilocoError DATA_MISMATCH if a new process states another value than the run's.

        A rejoining process is not checked, because it was admitted before. Otherwise a single
        misconfigured learner that reached a new leader first would lock out all correct learners.
        """
        if request.HasField("previous_incarnation") and not request.snapshot:
            return
        for name, value in sorted(request.fingerprints.items()):
            if name not in _DETECTED and (ours := self._values.get(name, value)) != value:
                raise DilocoError(
                    Reason.DATA_MISMATCH,
                    f"the fingerprint {name!r} of {request.learner_id} is {value!r}, and that of "
                    f"the run is {ours!r}; use the same on all learners. If they are meant to "
                    f"differ, start this one with DILOCO_FINGERPRINTS={name}=",
                )

    def warning(self, request: pb.JoinRequest) -> str:
        """Returns a message if a learner's detected tokenizer is not the run's; else nothing."""
        stated = stated_by(request)
        for name, subject in _DETECTED.items():
            if name in stated and (ours := self._values.get(name, stated[name])) != stated[name]:
                return (
                    f"{subject} ({stated[name]}) differs from that of the run ({ours}), which "
                    "harms a shared embedding. Drain the learner whose tokenizer is wrong. If they "
                    f"are meant to differ, set DILOCO_FINGERPRINTS={name}="
                )
        return ""

    def add(self, request: pb.JoinRequest) -> None:
        """Records an admitted learner's fingerprints, where the run has none of that name yet."""
        if len(self._values) < _MAX_NAMES:
            self._values = stated_by(request) | self._values
