"""The ``Parameters`` of a model that is replicated (DDP) or sharded (FSDP2) over ranks."""

from __future__ import annotations

from collections.abc import Collection, Sequence
from dataclasses import astuple
from functools import partial
from typing import Any

import torch
from torch import Tensor, nn
from torch.distributed.fsdp import FSDPModule, FullyShardedDataParallel
from torch.distributed.tensor import DTensor

from decoupled_diloco.errors import Reason, UsageError
from decoupled_diloco.layout import Fragment, Piece, Role, TensorSpec
from decoupled_diloco.parts import impossible
from learner_client.captures import Capture
from learner_client.island.blocks import Block, Box, blocks_of, box_of
from learner_client.island.buffers import IslandBuffers
from learner_client.island.ranks import Ranks
from learner_client.island.transfers import Gather, scatter
from learner_client.parameters import ModuleParameters, local_tensor, plain_name, without_ddp


class IslandParameters:
    """Shows the speaker's learner one whole model; the other ranks act on its orders.

    Creating it is a collective. Names and shapes are those of the plain model, so islands of any
    kind and size, and learners of one process, fit into the same run.

    Attributes:
        boxes: what each rank holds, by rank and name.
        sharded: names of the parameters of which ranks hold different parts.

    Raises:
        UsageError: ``LAYOUT_MISMATCH`` where the ranks' models differ, ``LAYOUT_IMPOSSIBLE`` for a
            sharding that is not understood; as ``ModuleParameters``.
    """

    def __init__(
        self, ranks: Ranks, model: nn.Module, embedding_names: Collection[str] | None
    ) -> None:
        model = without_ddp(model)
        self._ranks = ranks
        self.buffers = IslandBuffers(ranks, model)
        self._fsdp = [x for x in model.modules() if isinstance(x, FSDPModule)]
        self._blocks: dict[int, list[list[Block]]] = {}
        self._under_way: list[Gather] = []
        self.settle()
        self._whole = ranks.on_each(
            lambda: ModuleParameters(model, embedding_names=embedding_names)
        )
        self._named = {plain_name(n): x for n, x in model.named_parameters() if x.requires_grad}
        self._check_same_model()
        self.boxes = ranks.share(ranks.on_each(lambda: self._own_boxes(model)))
        self.sharded = {
            name for name, box in self.boxes[0].items() if any(x[name] != box for x in self.boxes)
        }
        self._is_plain = not any(isinstance(x, DTensor) for x in self._named.values())
        ranks.orders |= {"plan": self._plan, "gather": self._gather, "scatter": self._scatter}

    def settle(self) -> None:
        """On every rank, before the speaker works: ends what the last call or pass has left."""
        while self._under_way:
            self._under_way.pop().wait()
        # After a forward pass without a backward one, FSDP2 keeps gathered copies, and would go
        # on computing with them whatever is written into the shards.
        for module in self._fsdp:
            module.reshard()

    # -- on the speaker --------------------------------------------------------------------

    @property
    def tensors(self) -> tuple[TensorSpec, ...]:
        """See ``Parameters``."""
        return self._whole.tensors

    def local_view_of(self, fragment: Fragment, vector: Tensor) -> Tensor:
        """See ``Parameters``."""
        return self._whole.local_view_of(fragment, vector)

    def read_fragment(self, fragment: Fragment, out: Tensor) -> None:
        """See ``Parameters``."""
        with self._ranks.order("gather", self._planned(fragment), True):
            self._gather(fragment.index, waits=True).assemble(out)

    def capture(self, fragment: Fragment, capture: Capture) -> None:
        """See ``CapturesAhead``: shards travel during the next step. DDP needs no other rank."""
        if self._is_plain:
            self._whole.capture(fragment, capture)
            return
        with self._ranks.order("gather", self._planned(fragment), False):
            gather = self._gather(fragment.index, waits=False)
        # The buffer is written by who reads it: one that nobody pulls may be lent again at once.
        capture.wait = partial(gather.assemble, capture.vector)

    def write_fragment(self, fragment: Fragment, vector: Tensor) -> None:
        """See ``Parameters``."""
        with self._ranks.order("scatter", self._planned(fragment)):
            self._scatter(fragment.index, vector)

    def _planned(self, fragment: Fragment) -> int:
        """The index of a fragment, once all ranks know what lies in it."""
        if fragment.index not in self._blocks:
            with self._ranks.order("plan", *astuple(fragment)):
                self._plan(*astuple(fragment))
        return fragment.index

    # -- on every rank ---------------------------------------------------------------------

    def _plan(self, index: int, role: str, rows: Sequence[Sequence[Any]]) -> None:
        pieces = tuple(
            Piece(tensor=tensor, dim=dim, start=start, stop=stop, shape=tuple(shape))
            for tensor, dim, start, stop, shape in rows
        )
        fragment = Fragment(index=index, role=Role(role), pieces=pieces)
        self._blocks[index] = blocks_of(fragment, self.boxes)

    def _gather(self, index: int, waits: bool) -> Gather:
        gather = Gather(self._ranks, self._blocks[index], self._local, torch.float32)
        if waits:
            gather.wait()
        else:
            self._under_way.append(gather)
        return gather

    def _scatter(self, index: int, vector: Tensor | None = None) -> None:
        scatter(self._ranks, self._blocks[index], self._local, torch.float32, vector)

    def _local(self, name: str) -> Tensor:
        return local_tensor(self._named[name])  # each time: FSDP2 replaces it when it pads a shard

    def _own_boxes(self, model: nn.Module) -> dict[str, Box]:
        if any(isinstance(x, FullyShardedDataParallel) for x in model.modules()):
            raise impossible("FSDP1 flattens parameters; use torch.distributed.fsdp.fully_shard")
        return {name: box_of(name, parameter) for name, parameter in self._named.items()}

    def _check_same_model(self) -> None:
        first, *others = self._ranks.share({x.name: (x.shape, x.dtype) for x in self.tensors})
        for rank, other in enumerate(others, start=1):
            for name in first | other:
                if first.get(name) != other.get(name):
                    raise UsageError(
                        Reason.LAYOUT_MISMATCH,
                        f"parameter {name!r} is {first.get(name, 'missing')} on rank 0 and "
                        f"{other.get(name, 'missing')} on rank {rank}; every rank needs the same "
                        "model, not a stage of a pipeline",
                        tensor=name,
                    )
