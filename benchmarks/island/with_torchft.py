"""A rank of the only replica group of torchft's DiLoCo, over gloo."""

from __future__ import annotations

from datetime import timedelta

import torch
from torch import nn
from torchft import Manager, ProcessGroupGloo  # type: ignore[import-not-found]
from torchft.local_sgd import DiLoCo  # type: ignore[import-not-found]

from benchmarks.peers.job import LIMIT_S, STREAMED_FRAGMENTS, SYNC_INTERVAL
from benchmarks.peers.worker import outer_optimizer


class Member:
    """A rank that stays joined until its process exits."""

    def __init__(self, model: nn.Module, hub: str) -> None:
        timeout = timedelta(seconds=LIMIT_S)
        self._manager = Manager(
            pg=ProcessGroupGloo(timeout=timeout),
            load_state_dict=model.load_state_dict,
            state_dict=model.state_dict,
            min_replica_size=1,
            use_async_quorum=False,
            timeout=timeout,
            lighthouse_addr=f"http://{hub}",
            replica_id="island",
            hostname="127.0.0.1",
            init_sync=False,
        )
        layers = list(model.children())
        count = STREAMED_FRAGMENTS
        fragments = [nn.ModuleList(layers[x::count]) for x in range(count)]
        self._inner = torch.optim.SGD(model.parameters())  # without gradients, only its hooks work
        DiLoCo(
            self._manager,
            fragments,
            self._inner,
            [outer_optimizer(x.parameters()) for x in fragments],
            sync_every=SYNC_INTERVAL,
            fragment_sync_delay=1,
        ).__enter__()

    def step(self) -> int:
        """Ends an inner step; returns the full syncs that have been applied."""
        self._inner.step()
        return int(self._manager.current_step()) // STREAMED_FRAGMENTS
