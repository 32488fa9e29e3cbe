"""A worker that is a `Learner`."""

from __future__ import annotations

import time
from typing import Final

from benchmarks.peers.job import LIMIT_S, PORT, Job
from benchmarks.peers.worker import seconds_of
from benchmarks.speed.stand_in import StandIn
from decoupled_diloco.security.credentials import Security
from learner_client import Learner

_LOOK_S: Final = 0.003


class Member:
    """A worker that stays joined until its process exits."""

    def __init__(self, job: Job, model: StandIn) -> None:
        self._learner = Learner(
            model,
            address=f"{job.hub}:{PORT}",
            learner_id=f"worker-{job.rank}",
            security=Security(insecure=True),
        ).__enter__()

    def step(self) -> int:
        """The end of an inner step; the newest merge applied."""
        self._learner.step(num_tokens=1)
        return self._learner.global_step

    def synchronise(self) -> float:
        """Merges each fragment exactly once; returns the seconds of standstill."""
        return merge_every_fragment(self._learner)


def merge_every_fragment(learner: Learner) -> float:
    """Merges each fragment exactly once; returns the seconds of standstill.

    An inner step serves one round, so the next is taken when the push of the last is answered.
    """
    still_s = 0.0
    fragments = learner.settings.num_fragments
    updates = learner.status.num_updates + fragments
    accepted = learner.status.pushes.get("ACCEPTED", 0) + fragments
    stepped_at = -1
    while (status := learner.status).num_updates < updates:
        answers = sum(status.pushes.values()) + sum(status.declined.values())
        if answers > stepped_at and status.pushes.get("ACCEPTED", 0) < accepted:
            stepped_at = answers
            still_s += seconds_of(lambda: learner.step(num_tokens=1))
        time.sleep(_LOOK_S)
    still_s += seconds_of(lambda: learner.wait_synced(LIMIT_S, global_step=accepted))
    return still_s
