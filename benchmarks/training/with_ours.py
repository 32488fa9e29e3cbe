"""A site that is a `Learner`."""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path

from benchmarks.paper.fused_step import FusedTrainee
from benchmarks.peers.job import PORT
from benchmarks.peers.network import HUB
from benchmarks.training.plan import CHECKPOINT_PERIOD
from benchmarks.training.site import Job, module_of
from decoupled_diloco.security.credentials import Security
from learner_client import Learner


def join(job: Job, trainee: FusedTrainee) -> Callable[[int], None]:
    """See `train`."""
    learner = Learner(
        module_of(job, trainee),
        inner_state=trainee,
        address=f"{HUB}:{PORT}",
        learner_id=f"site-{job.site}",
        security=Security(insecure=True),
        checkpoints=Path(job.folder, f"checkpoints-{job.site}"),
        checkpoint_every_s=CHECKPOINT_PERIOD * job.row.step_s,
        environ={},
    )
    job.finish_start_up()
    learner.__enter__()
    return lambda now: learner.step(num_tokens=trainee.step(now))
