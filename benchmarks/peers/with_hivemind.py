"""A worker that averages its outer gradient with hivemind, in 8 bits."""

from __future__ import annotations

import socket
import time
from pathlib import Path

import hivemind  # type: ignore[import-not-found]
import torch
from hivemind.compression import Uniform8BitQuantization  # type: ignore[import-not-found]
from hivemind.p2p import P2P  # type: ignore[import-not-found]

from benchmarks.peers.job import LIMIT_S, PORT, Job
from benchmarks.peers.worker import outer_optimizer, seconds_of
from benchmarks.speed.stand_in import StandIn


def _join(job: Job) -> hivemind.DHT:
    """The first worker founds the table, and leaves its address to the others."""
    P2P._UNIX_SOCKET_PREFIX = f"/unix{job.folder}/"  # a kill leaves its sockets behind
    file = Path(job.folder, "founder")
    while job.rank and not file.exists():
        time.sleep(0.1)
    table = hivemind.DHT(
        initial_peers=[file.read_text()] if job.rank else None,
        host_maddrs=[f"/ip4/{socket.gethostname()}/tcp/{PORT}"],
        startup_timeout=LIMIT_S,
        start=True,
    )
    if not job.rank:
        file.with_suffix(".new").write_text(str(table.get_visible_maddrs()[0]))
        file.with_suffix(".new").rename(file)
    return table


class Member:
    """A worker that stays joined until its process exits."""

    def __init__(self, job: Job, model: StandIn) -> None:
        self._locals = [x.detach() for x in model.matrices]
        self._averager = hivemind.DecentralizedAverager(
            [torch.empty_like(x).share_memory_() for x in self._locals],  # type: ignore[no-untyped-call]
            _join(job),
            prefix="benchmark",
            target_group_size=job.workers,
            min_group_size=job.workers,
            compression=Uniform8BitQuantization(),
            allow_state_sharing=False,
            start=True,
        )
        self._bases = [x.clone() for x in self._locals]
        self._outer = outer_optimizer(self._bases)

    def synchronise(self) -> float:
        """Returns the seconds stalled. The averager is a separate process and need not block."""
        still_s = seconds_of(self._subtract)
        self._averager.step(timeout=LIMIT_S)
        return still_s + seconds_of(self._apply)

    def _subtract(self) -> None:
        with self._averager.get_tensors() as gradients:
            for base, local, gradient in zip(self._bases, self._locals, gradients, strict=True):
                base.grad = torch.sub(base, local, out=gradient)

    def _apply(self) -> None:
        self._outer.step()
        for base, local in zip(self._bases, self._locals, strict=True):
            local.copy_(base)
