"""A replica group of torchft, in its streaming DiLoCo or in its elastic DDP.

In both, the survivors of a fault keep their processes, and a newcomer heals from one of them.
"""

import socket
from datetime import timedelta

import torch
from torch import Tensor
from torch.distributed import TCPStore  # type: ignore[attr-defined]
from torchft import Manager, ProcessGroupGloo  # type: ignore[import-not-found]
from torchft.local_sgd import DiLoCo  # type: ignore[import-not-found]

from benchmarks.paper.fused_step import FusedTrainee
from benchmarks.training.hubs import LEADER
from benchmarks.training.learner import Job, Member
from benchmarks.training.model import Replica
from benchmarks.training.outer import fragments_of, outer_optimizer
from benchmarks.training.plan import LONG_TIMEOUT, STREAMING


def join(job: Job, replica: Replica) -> Member:
    """See `train`."""
    manager = _manager(job, replica.trainee)
    if job.row.system in STREAMING:
        member = _streaming(job, replica, manager)
    else:
        member = _data_parallel(replica.trainee, manager)

    def step(now: int) -> None:
        member.step(now)
        if manager.errored():  # Only a dead learner's neighbours notice. The rest would time out.
            manager._pg.abort(errored=False)

    return member._replace(step=step)


def _manager(job: Job, trainee: FusedTrainee) -> Manager:
    def load(state: dict[str, Tensor]) -> None:
        trainee.weights.copy_(state["weights"])
        trainee.restore(state)

    step = timedelta(seconds=job.row.step_s)
    timeout = LONG_TIMEOUT * step
    store = TCPStore("127.0.0.1", 0, is_master=True, wait_for_workers=False)
    job.finish_start_up()
    manager = Manager(
        pg=ProcessGroupGloo(timeout),
        load_state_dict=load,
        state_dict=lambda: {"weights": trainee.weights.clone(), **trainee.capture()},
        min_replica_size=1,
        use_async_quorum=job.row.system not in STREAMING,
        timeout=timeout,
        heartbeat_interval=step,
        quorum_retries=1000,  # Otherwise the loss of the lighthouse ends every learner.
        rank=0,
        world_size=1,
        store_addr=socket.gethostname(),
        store_port=store.port,
        lighthouse_addr=f"http://{LEADER}",
        replica_id=f"learner-{job.learner}",
        init_sync=False,
    )
    manager.own_store = store  # It must live as long as the manager.
    return manager


def _streaming(job: Job, replica: Replica, manager: Manager) -> Member:
    row = job.row
    fragments = fragments_of(job.row, replica.module)
    hooks = torch.optim.SGD(replica.module.parameters())  # Without gradients, only its hooks work.
    diloco = DiLoCo(
        manager,
        fragments,
        hooks,
        [outer_optimizer(row, x) for x in fragments],
        sync_every=row.values["sync_every"],
        use_bucketization=True,
        fragment_sync_delay=row.values["delay"],
        fragment_update_alpha=row.values["alpha"],
    ).__enter__()

    def step(now: int) -> None:
        replica.trainee.step(now)
        hooks.step()

    def merged_model() -> Tensor:
        diloco._restore_parameters()
        return replica.trainee.weights

    return Member(step, merged_model)


def _data_parallel(trainee: FusedTrainee, manager: Manager) -> Member:
    def step(now: int) -> None:
        manager.start_quorum()
        tokens = trainee.next_batch()
        gradient = torch.from_numpy(trainee.backward(tokens[:, :-1], tokens[:, 1:])[1])
        # The learners' clocks differ a little, and all must use one learning rate.
        message = torch.cat([gradient, torch.tensor([now])])
        manager.allreduce(message).wait()
        if manager.should_commit():
            gradient.copy_(message[:-1])
            trainee.descend(int(message[-1]))

    return Member(step, lambda: trainee.weights)
