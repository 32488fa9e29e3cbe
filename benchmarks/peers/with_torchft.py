"""A worker that is a replica group of torchft's DiLoCo, over gloo."""

from __future__ import annotations

import socket
from datetime import timedelta

import torch
from torch.distributed import TCPStore, Work  # type: ignore[attr-defined]
from torchft import Manager, ProcessGroupGloo  # type: ignore[import-not-found]
from torchft.local_sgd import DiLoCo  # type: ignore[import-not-found]

from benchmarks.peers.job import LIMIT_S, PORT, Job
from benchmarks.peers.worker import outer_optimizer, seconds_of
from benchmarks.speed.stand_in import StandIn


class _Group(ProcessGroupGloo):  # type: ignore[misc]
    """Keeps the all-reduces of a step, so that one can wait for them outside the next."""

    def __init__(self, timeout: timedelta) -> None:
        super().__init__(timeout=timeout)
        self.begun: list[Work] = []

    def allreduce(self, tensors: list[torch.Tensor], opts: object) -> Work:
        self.begun.append(super().allreduce(tensors, opts))
        return self.begun[-1]


class Member:
    """A worker that stays joined until its process exits."""

    def __init__(self, job: Job, model: StandIn) -> None:
        timeout = timedelta(seconds=LIMIT_S)
        self._store = TCPStore("127.0.0.1", 0, is_master=True, wait_for_workers=False)
        self._group = _Group(timeout)
        self._manager = Manager(
            pg=self._group,
            load_state_dict=model.load_state_dict,
            state_dict=model.state_dict,
            min_replica_size=job.workers,
            use_async_quorum=False,
            timeout=timeout,
            rank=0,
            world_size=1,
            store_addr=socket.gethostname(),
            store_port=self._store.port,
            lighthouse_addr=f"http://{job.hub}:{PORT}",
            replica_id=f"worker-{job.rank}",
            init_sync=False,  # all begin with the same parameters
        )
        self._inner = torch.optim.SGD(model.parameters())  # without gradients, only its hooks work
        DiLoCo(
            self._manager,
            [model],
            self._inner,
            outer_optimizer(model.parameters()),
            sync_every=2,
            fragment_sync_delay=1,
        ).__enter__()

    def _step(self) -> None:
        self._group.begun.clear()
        self._inner.step()

    def synchronise(self) -> float:
        """One step begins the all-reduce, the next applies it; seconds of standstill."""
        still_s = seconds_of(self._step)
        for work in self._group.begun:
            work.wait()
        return still_s + seconds_of(self._step)
