"""The ``Parameters`` of a model that is replicated (DDP) or sharded (FSDP2) over ranks."""

from __future__ import annotations

from collections.abc import Collection, Sequence
from dataclasses import astuple
from functools import partial
from typing import Any, Final

import torch
from torch import Tensor, nn
from torch.distributed.fsdp import FSDPModule, FullyShardedDataParallel
from torch.distributed.tensor import DTensor

from decoupled_diloco.errors import Reason, UsageError
from decoupled_diloco.layout import Fragment, Layout, Piece, Role, TensorSpec
from decoupled_diloco.layout.parts import impossible
from decoupled_diloco.rpc.frozen import FrozenTensor
from learner_client.island.blocks import Block, Box, blocks_of, box_of, fragment_of_tensor
from learner_client.island.buffers import IslandBuffers
from learner_client.island.ranks import ROOT_RANK, Ranks
from learner_client.island.shard_copies import ShardCopies, ShardedCopy
from learner_client.island.transfers import Gather, scatter_update, split_by_rank
from learner_client.model.captures import Capture
from learner_client.model.export_names import ExportNames
from learner_client.model.parameters import ModuleParameters, without_ddp
from learner_client.model.saved_forms import describe_names
from learner_client.model.side_stream import MAX_STAGED

_ONE_TENSOR: Final = -1
"""Fragment index used to transfer a single tensor outside the layout."""


class IslandParameters:
    """Presents the ranks' shards to rank 0's learner as one whole model.

    Creating it is a collective. Names and shapes are those of the unwrapped model, so islands of
    any kind and size can share a run with single-process learners.

    Attributes:
        specs: as in ``ModuleParameters``.
        replacement: as in ``ModuleParameters``. Only rank 0 checks, on its own shards.
        align_copies: as in ``ModuleParameters``. Every rank calls it for itself.
        export_names: how exports name the tensors of all ranks.
        boxes: the box that each rank holds, by rank and parameter name.
        sharded: names of the parameters that are split across ranks.
        copies: this rank's parts of the copies for pushes. Close it after the learner.

    Raises:
        UsageError: ``LAYOUT_MISMATCH`` if the ranks' models differ, ``LAYOUT_IMPOSSIBLE`` for
            unsupported sharding, and the errors of ``ModuleParameters``.
    """

    def __init__(
        self,
        ranks: Ranks,
        model: nn.Module,
        embedding_names: Collection[str] | None,
        **options: Any,  # noqa: ANN401 - passed to ModuleParameters
    ) -> None:
        model = without_ddp(model)
        self._ranks = ranks
        self.buffers = IslandBuffers(ranks, model)
        self._fsdp = [x for x in model.modules() if isinstance(x, FSDPModule)]
        self._blocks: dict[int, list[list[Block]]] = {}
        self._staged: dict[int, tuple[Tensor, list[Tensor]]] = {}
        self.settle()
        self._whole = ranks.on_each(
            lambda: ModuleParameters(model, embedding_names=embedding_names, **options)
        )
        self.specs, self._named = self._whole.specs, self._whole.named
        self.replacement, self.align_copies = self._whole.replacement, self._whole.align_copies
        described = ranks.share(describe_names(model).to_json())
        self.export_names = ExportNames.combined([ExportNames.from_json(x) for x in described])
        self._check_same_model()
        self.boxes = ranks.share(ranks.on_each(lambda: self._own_boxes(model)))
        self.sharded = {
            name for name, box in self.boxes[0].items() if any(x[name] != box for x in self.boxes)
        }
        self._is_plain = not any(isinstance(x, DTensor) for x in self._named.values())
        self.copies = ShardCopies(ranks, self._whole.weights, self._whole.side_stream)
        ranks.orders |= {
            "plan": self._plan,
            "copy": self._copy,
            "gather": self._gather,
            "scatter": self._scatter,
        }

    def settle(self) -> None:
        """Reshards the model. Every rank calls it before rank 0 works."""
        # After a forward pass without a backward pass, FSDP2 keeps its gathered copies and would
        # ignore anything written into the shards.
        for module in self._fsdp:
            module.reshard()

    # -- on rank 0 -------------------------------------------------------------------------

    @property
    def tensors(self) -> tuple[TensorSpec, ...]:
        """See ``Parameters``."""
        return self._whole.tensors

    def frozen_tensors(self) -> tuple[FrozenTensor, ...]:
        """See ``KnowsModel``."""
        return self._whole.frozen_tensors(self._gathered)

    def check_step(self, layout: Layout) -> None:
        """See ``KnowsModel``."""
        self._whole.check_step(layout)

    def local_view_of(self, fragment: Fragment, vector: Tensor) -> Tensor:
        """See ``Parameters``."""
        return self._whole.local_view_of(fragment, vector)

    def read_fragment(self, fragment: Fragment, out: Tensor) -> None:
        """See ``Parameters``."""
        with self._ranks.order("gather", self._planned(fragment)):
            self._gather(fragment.index).assemble(out)

    def capture(self, fragment: Fragment, capture: Capture) -> None:
        """See ``CapturesAhead``. Shards are sent only for a push. DDP needs no transfer."""
        if self._is_plain:
            self._whole.capture(fragment, capture)
            return
        in_use = self.copies.in_use
        with self._ranks.order("copy", self._planned(fragment), in_use):
            copy = self._copy(fragment.index, in_use)
        # The reader fills the buffer, so a buffer that is never pulled can be reused at once.
        capture.wait = partial(self.copies.gather, copy, capture.vector)

    def stage(self, fragment: Fragment, vector: Tensor) -> None:
        """See ``StagesAhead``. It splits the update by rank, and pins rank 0's part."""
        self._staged.pop(fragment.index, None)
        if fragment.index not in self._blocks or len(self._staged) >= MAX_STAGED:
            return
        flats = split_by_rank(self._blocks[fragment.index], torch.float32, vector)
        if (side := self._whole.side_stream) is not None:
            side.stage(fragment.index, flats[ROOT_RANK])
        self._staged[fragment.index] = vector, flats

    def write_fragment(self, fragment: Fragment, vector: Tensor) -> None:
        """See ``Parameters``."""
        index = self._planned(fragment)
        staged, flats = self._staged.pop(index, (None, []))
        if staged is not vector:
            flats = split_by_rank(self._blocks[index], torch.float32, vector)
        with self._ranks.order("scatter", index):
            self._scatter(index, flats)

    def _gathered(self, name: str, parameter: Tensor) -> Tensor:
        """Returns the whole of a parameter; a DTensor is gathered on the host."""
        if not isinstance(parameter, DTensor) or name not in self.specs:
            return parameter
        self._blocks.pop(_ONE_TENSOR, None)
        whole = torch.empty(parameter.shape, dtype=torch.float32, device="cpu")
        self.read_fragment(fragment_of_tensor(name, parameter.shape, _ONE_TENSOR), whole.view(-1))
        return whole.to(parameter.dtype)

    def _planned(self, fragment: Fragment) -> int:
        """Returns a fragment's index, after sending its pieces to all ranks on first use."""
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

    def _copy(self, index: int, in_use: Collection[int]) -> ShardedCopy:
        return self.copies.copy(self._blocks[index], in_use)

    def _gather(self, index: int) -> Gather:
        gather = Gather(self._ranks, self._blocks[index], self._whole.weights, torch.float32)
        gather.wait()
        return gather

    def _scatter(self, index: int, flats: Sequence[Tensor] | None = None) -> None:
        blocks, side = self._blocks[index], self._whole.side_stream
        regions = [(block.piece.tensor, block.in_local) for block in blocks[self._ranks.rank]]
        with self._whole.overwriting(index, regions):
            scatter_update(self._ranks, index, blocks, self._whole.weights, flats=flats, side=side)

    def _own_boxes(self, model: nn.Module) -> dict[str, Box]:
        if any(isinstance(x, FullyShardedDataParallel) for x in model.modules()):
            raise impossible("FSDP1 flattens parameters; use torch.distributed.fsdp.fully_shard")
        return {name: box_of(name, parameter) for name, parameter in self._named.items()}

    def _check_same_model(self) -> None:
        merged = {spec.name for spec in self.tensors}
        own = {
            name: (spec.shape, spec.dtype) if name in merged else (spec.shape, spec.dtype, "frozen")
            for name, spec in self.specs.items()
        }
        first, *others = self._ranks.share(own)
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
