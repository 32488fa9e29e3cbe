"""A `Learner` of this project."""

from pathlib import Path
from typing import Final

from benchmarks.training.hubs import RELAYED_SITE, addresses_of
from benchmarks.training.learner import Job, Member
from benchmarks.training.model import Replica
from benchmarks.training.plan import CHECKPOINT_PERIOD, MODEL
from decoupled_diloco.security.credentials import Security
from learner_client import Learner
from learner_client.checkpoint import transfer

_STATE_CHUNK_BYTES: Final = 32_768
"""A recovery shows progress by its chunks. A real one would take 13 steps on the scaled link."""


def join(job: Job, replica: Replica) -> Member:
    """See `train`."""
    transfer.CHUNK_BYTES = _STATE_CHUNK_BYTES  # type: ignore[attr-defined, misc]
    is_relayed = job.row.values.get("relay") and job.row.site_of(job.learner)
    learner = Learner(
        replica.module,
        inner_state=replica.trainee,
        address=addresses_of(job.row),
        learner_id=f"learner-{job.learner}",
        security=Security(insecure=True),
        checkpoints=Path(job.folder, f"checkpoints-{job.learner}"),
        checkpoint_every_s=CHECKPOINT_PERIOD * job.row.step_s,
        recover=job.row.values.get("recover"),
        _environ={"DILOCO_SITE": RELAYED_SITE} if is_relayed else {},
    )
    # The inner step is in C, so there is no optimizer. These lines supply what a script's optimizer
    # and its ``tokens_per_step`` would tell the learner.
    learner._root._tokens_per_step = job.row.batch(job.learner) * MODEL.sequence_length
    learner._probe.uses_muon = job.row.inner_optimizer == "muon"
    job.finish_start_up()
    learner.__enter__()
    return Member(lambda now: learner.step(num_tokens=replica.trainee.step(now)))
