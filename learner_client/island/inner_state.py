"""An island's inner state. Peers exchange whole tensors, however either side is sharded."""

from __future__ import annotations

from collections.abc import Mapping, Sequence

import torch
from torch import Tensor

from decoupled_diloco.errors import Reason, UsageError
from learner_client.core.progress import note_progress
from learner_client.island.blocks import Block, Box, blocks_of, fragment_of_tensor
from learner_client.island.parameters import IslandParameters
from learner_client.island.ranks import Ranks
from learner_client.island.transfers import Gather, scatter
from learner_client.model.inner_state import (
    PREFIX,
    DisposableState,
    InnerState,
    OptimizerState,
    Repairable,
    is_finite,
)

_Kinds = Mapping[str, tuple[Sequence[int], str]]
"""Unsharded shape and dtype of each tensor in a state."""


class IslandInnerState:
    """Combines the inner states of all ranks into one ``InnerState`` for rank 0's learner.

    The state of a sharded parameter must be a scalar or be sharded like the parameter. With
    ``ZeroRedundancyOptimizer``, each parameter's state is on one rank. All other state is assumed
    to be equal on all ranks.

    Args:
        ranks: the island's ranks.
        parameters: describes which rank holds which shard.
        local: this rank's state. For DTensors it captures and restores the local tensors.
    """

    def __init__(self, ranks: Ranks, parameters: IslandParameters, local: InnerState) -> None:
        self._ranks = ranks
        self._parameters = parameters
        self._local = local
        self._shapes = {name: parameters.specs[name].shape for name in parameters.sharded}
        self._is_partitioned = isinstance(local, OptimizerState) and local.is_partitioned
        ranks.orders |= {"give": self._give, "take": self._take, "repair": self._repair}

    def capture(self) -> dict[str, Tensor]:
        """See ``InnerState``."""
        if not self._shapes and not self._is_partitioned:
            return self._local.capture()
        with self._ranks.order("give"):
            return self._give()

    def is_stateless(self) -> bool:
        """See ``Repairable``."""
        return isinstance(self._local, Repairable) and self._local.is_stateless()

    def repair(self) -> None:
        """See ``Repairable``."""
        with self._ranks.order("repair"):
            self._repair()

    def restore(self, state: Mapping[str, Tensor]) -> None:
        """See ``InnerState``."""
        # Validate before sharding, so that either all ranks restore or none does.
        for key, value in state.items():
            note_progress()
            if not is_finite(value):
                raise UsageError(Reason.NON_FINITE, f"state {key} is not finite")
            name = self._sharded_like(key, value.shape)
            if name and value.shape != self._shapes[name]:
                raise _not_like_parameter(key)
        kinds = _kinds_of(state)
        with self._ranks.order("take", kinds):
            self._take(kinds, state)

    def _repair(self) -> None:
        if isinstance(self._local, Repairable):
            self._ranks.on_each(self._local.repair)

    def _give(self) -> dict[str, Tensor]:
        state = self._ranks.on_each(self._captured)
        if self._is_partitioned:
            return self._join_partitions(state)
        keys = sorted(state)
        if any(theirs != keys for theirs in self._ranks.share(keys)):
            raise UsageError(Reason.LAYOUT_MISMATCH, "the ranks' optimizer state keys differ")
        for key in keys:
            if name := self._sharded_like(key, state[key].shape):
                shape = self._shapes[name]
                self._gather(state, key, shape, state[key].dtype, self._blocks(key, shape))
        return state

    def _join_partitions(self, state: dict[str, Tensor]) -> dict[str, Tensor]:
        """Sends rank 0 the tensors that only other ranks hold."""
        seen: set[str] = set()
        for owner, kinds in enumerate(self._ranks.share(_kinds_of(state))):
            for key in sorted(kinds.keys() - seen) if owner else ():
                shape, dtype = kinds[key]
                whole = self._blocks(key, shape)[0]
                blocks = [whole if rank == owner else [] for rank in range(self._ranks.world_size)]
                self._gather(state, key, shape, getattr(torch, dtype), blocks)
            seen |= kinds.keys()
        return state

    def _gather(
        self,
        state: dict[str, Tensor],
        key: str,
        shape: Sequence[int],
        dtype: torch.dtype,
        blocks: list[list[Block]],
    ) -> None:
        """Puts the whole tensor into rank 0's ``state``."""
        gather = Gather(self._ranks, blocks, state.__getitem__, dtype)
        gather.wait()
        note_progress()
        if self._ranks.is_root:
            state[key] = torch.empty(shape, dtype=dtype, device="cpu")
            gather.assemble(state[key].view(-1))

    def _captured(self) -> dict[str, Tensor]:
        state = self._local.capture()
        for key, value in state.items():
            if value.shape != self._local_shape(key, value.shape):
                raise _not_like_parameter(key)
        return state

    def _take(self, kinds: _Kinds, whole: Mapping[str, Tensor] | None = None) -> None:
        state = DisposableState()
        for key, (shape, dtype_name) in kinds.items():
            dtype = getattr(torch, dtype_name)
            state[key] = torch.empty(self._local_shape(key, shape), dtype=dtype, device="cpu")
            vector = None if whole is None else whole[key].reshape(-1)
            scatter(self._ranks, self._blocks(key, shape), state.__getitem__, dtype, vector)
            if isinstance(whole, DisposableState):
                del whole[key]
            note_progress()
        self._ranks.on_each(lambda: self._local.restore(state))

    def _sharded_like(self, key: str, shape: Sequence[int]) -> str | None:
        name = key.removeprefix(PREFIX).rpartition(".")[0]
        return name if shape and name in self._shapes else None

    def _boxes(self, key: str, shape: Sequence[int]) -> list[Box]:
        name = self._sharded_like(key, shape)
        return [held[name] if name else [(0, n) for n in shape] for held in self._parameters.boxes]

    def _local_shape(self, key: str, shape: Sequence[int]) -> tuple[int, ...]:
        return tuple(stop - start for start, stop in self._boxes(key, shape)[self._ranks.rank])

    def _blocks(self, key: str, shape: Sequence[int]) -> list[list[Block]]:
        boxes = [{key: box} for box in self._boxes(key, shape)]
        return blocks_of(fragment_of_tensor(key, shape), boxes)


def _kinds_of(state: Mapping[str, Tensor]) -> _Kinds:
    return {key: (x.shape, str(x.dtype).removeprefix("torch.")) for key, x in state.items()}


def _not_like_parameter(key: str) -> UsageError:
    return UsageError(
        Reason.LAYOUT_MISMATCH,
        f"state {key} is neither a number nor of the shape of its sharded parameter, so an "
        'island cannot move it; use recover="params" with this optimizer',
    )
