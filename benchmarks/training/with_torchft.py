"""A site that is a replica group of torchft's streaming DiLoCo. It heals from the other site."""

from __future__ import annotations

import socket
from collections.abc import Callable
from datetime import timedelta
from typing import Final

import torch
from torch import Tensor, nn
from torch.distributed import TCPStore  # type: ignore[attr-defined]
from torchft import Manager, ProcessGroupGloo  # type: ignore[import-not-found]
from torchft.local_sgd import DiLoCo  # type: ignore[import-not-found]

from benchmarks.paper.fused_step import FusedTrainee
from benchmarks.peers.job import PORT
from benchmarks.peers.network import HUB
from benchmarks.training.plan import TIMEOUT
from benchmarks.training.site import Job, module_of

_FRAGMENTS: Final = 3
"""torchft does not cut tensors, and the embedding is almost a third of this model."""


def _fragments(model: nn.Module) -> list[nn.ParameterList]:
    fragments = [nn.ParameterList() for _ in range(_FRAGMENTS)]
    for parameter in sorted(model.parameters(), key=torch.numel, reverse=True):
        min(fragments, key=lambda x: sum(map(torch.numel, x))).append(parameter)
    return fragments


def join(job: Job, trainee: FusedTrainee) -> Callable[[int], None]:
    """See `train`."""

    def load(state: dict[str, Tensor]) -> None:
        trainee.weights.copy_(state["weights"])
        trainee.restore(state)

    values, step = job.row.values, timedelta(seconds=job.row.step_s or 1)
    model = module_of(job, trainee)
    fragments, outer = _fragments(model), (values["outer_rate"], values["outer_momentum"])
    hooks = torch.optim.SGD(model.parameters())  # Without gradients, only its hooks work.
    store = TCPStore("127.0.0.1", 0, is_master=True, wait_for_workers=False)
    job.finish_start_up()
    manager = Manager(
        pg=ProcessGroupGloo(),
        load_state_dict=load,
        state_dict=lambda: {"weights": trainee.weights.clone(), **trainee.capture()},
        min_replica_size=1,
        use_async_quorum=False,
        timeout=8 * TIMEOUT * step,  # An all-reduce must outlast the other site's healing.
        heartbeat_interval=step,
        rank=0,
        world_size=1,
        store_addr=socket.gethostname(),
        store_port=store.port,
        lighthouse_addr=f"http://{HUB}:{PORT}",
        replica_id=f"site-{job.site}",
        init_sync=False,
    )
    manager.own_store = store  # It must live as long as the manager.
    DiLoCo(
        manager,
        fragments,
        hooks,
        [torch.optim.SGD(x.parameters(), *outer, nesterov=True) for x in fragments],
        sync_every=values["sync_every"],
        use_bucketization=True,
        fragment_sync_delay=1,
        fragment_update_alpha=values["alpha"],
    ).__enter__()

    def take_step(now: int) -> None:
        trainee.step(now)
        hooks.step()

    return take_step
