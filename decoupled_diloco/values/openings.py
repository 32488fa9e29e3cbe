"""The opening of a learner's process: a digest of its first batches."""

from __future__ import annotations

from typing import NamedTuple


class Opening(NamedTuple):
    """Identifies the first batches that one process trained on.

    Attributes:
        digest: equal only if the batches and their order were equal.
        local_step: the learner's local step when the process began.
        recurs: whether one of these batches came again, as in a later epoch.
    """

    digest: int
    local_step: int
    recurs: bool = False
