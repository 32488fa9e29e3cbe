"""A rank of an `Island`."""

from __future__ import annotations

from torch import nn

from benchmarks.peers.job import LIMIT_S
from decoupled_diloco import kernels
from learner_client import Island

kernels.load()  # Like the imports, LLVM has a fixed size, and so belongs in the baseline.


class Member:
    """A rank that stays joined until its process exits."""

    def __init__(self, model: nn.Module, hub: str) -> None:
        self._island = Island(model, address=hub, learner_id="island", join_timeout_s=LIMIT_S)
        self._island.__enter__()

    def step(self) -> int:
        """Ends an inner step; returns the full syncs that have been applied."""
        self._island.step(num_tokens=1)
        return self._island.global_step // self._island.settings.num_fragments
