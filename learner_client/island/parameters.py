"""A model that is spread over ranks in any parallelism, as rank 0's learner sees it.

Every rank builds the same objects here, in the same order. `WholeModel` learns which rank holds
which box, `FragmentExchange` moves boxes between the model and the ranks' ranges, and `Shares`
computes on those ranges. Rank 0 directs them through `FragmentMover` and `IslandCarrier`.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Sequence
from typing import Any

import torch
from torch import nn
from torch.distributed.fsdp import FSDPModule
from torch.distributed.tensor import DTensor

from decoupled_diloco.layout import Layout
from decoupled_diloco.rpc.frozen import FrozenTensor
from learner_client.island.buffers import IslandBuffers
from learner_client.island.carrier import IslandCarrier
from learner_client.island.connections import Connections, Search
from learner_client.island.exchange import FragmentExchange
from learner_client.island.frozen import IslandFrozen
from learner_client.island.mover import FragmentMover
from learner_client.island.rpc.calls import Calls
from learner_client.island.rpc.ranks import Ranks
from learner_client.island.saved_copies import IslandCopies
from learner_client.island.shares import Shares
from learner_client.island.whole_model import WholeModel
from learner_client.model.export_names import ExportNames
from learner_client.model.parameters import ModuleParameters, plain_name
from learner_client.model.placed import PlacedModel
from learner_client.model.saved_forms import describe_names
from learner_client.model.views import whole_name
from learner_client.sync.carrier import DividedModel


class IslandParameters(DividedModel):
    """Presents the ranks' shards to rank 0's learner as one whole model.

    Creating it is a collective. It uses the unwrapped model's names and shapes, so islands of any
    kind and size can share a run with single-process learners. It implements ``KnowsModel``.

    Args:
        ranks: the island's ranks.
        calls: their background channel.
        model: this rank's module, without DDP's wrapper.
        embedding_names: as for ``Island``.
        tied_weights: as for ``Island``.
        batch_groups: the ranks that share each batch, if the script has said which.
        search: connects this rank; None if only rank 0 is to connect.
        **options: passed to ``ModuleParameters``.

    Attributes:
        model: the whole model.
        ranks: as given.
        own: this rank's parameters.
        exchange: moves this rank's blocks.
        carrier: encodes and updates the fragments on all ranks.
        saved_copies: saves the published copies in checkpoints, and loads them.
        observers: the observers of ``own``. Only rank 0 notifies them of steps.
        export_names: how exports name the tensors of all ranks.

    Raises:
        UsageError: the errors of ``ModuleParameters`` and ``WholeModel``.
    """

    def __init__(
        self,
        ranks: Ranks,
        calls: Calls,
        model: nn.Module,
        *,
        embedding_names: Collection[str] | None = None,
        tied_weights: Iterable[Sequence[str]] = (),
        batch_groups: Sequence[Sequence[int]] | None = None,
        search: Search | None = None,
        **options: Any,  # noqa: ANN401 - passed to ModuleParameters
    ) -> None:
        self.ranks = ranks
        self._calls = calls
        self.buffers = IslandBuffers(ranks, model)
        self._fsdp = [x for x in model.modules() if isinstance(x, FSDPModule)]
        self._placed = model if isinstance(model, PlacedModel) else None
        # FSDP2's shards are visible only after `settle`, which itself reads this flag.
        self._is_offloaded = False
        self.settle()
        shards = (x for x in model.parameters() if isinstance(x, DTensor))
        self._is_offloaded = any(x.is_cpu and x.device_mesh.device_type != "cpu" for x in shards)
        if embedding_names is not None:
            # A pipeline stage has only some of the embeddings. `WholeModel` checks the rest.
            named = model.named_parameters(remove_duplicate=False)
            names = {whole_name(plain_name(x)) for x, _ in named}
            options["embedding_names"] = [x for x in embedding_names if plain_name(x) in names]
        # If one rank's model is refused, ``on_each`` raises on all ranks.
        self.own = own = ranks.on_each(lambda: ModuleParameters(model, **options))
        self.observers = own.observers
        self.model = WholeModel(
            ranks,
            own,
            tied_weights=tied_weights,
            embedding_names=embedding_names or (),
            batch_groups=batch_groups,
        )
        # An all-gather, in which the equal values of several ranks appear once.
        names_by_stage, _ = ranks.share_distinct(describe_names(model).to_json())
        self.export_names = ExportNames.combined([ExportNames.from_json(x) for x in names_by_stage])
        self._frozen = IslandFrozen(ranks, calls, own, self.model)
        self.exchange = exchange = FragmentExchange(calls, own, self.model)
        shares = Shares(calls, exchange)
        connections = None if search is None else Connections(calls, exchange, search)
        mover = FragmentMover(ranks, calls, exchange)
        self.saved_copies = IslandCopies(calls, exchange, mover)
        self.carrier: IslandCarrier = IslandCarrier(
            self.model.tensors, calls, connections, mover, shares
        )

    def settle(self) -> None:
        """Makes this rank's shards safe to read and write. Each rank calls it before any copy."""
        # After a forward pass without a backward pass, FSDP2 keeps its gathered copies and would
        # ignore anything written into the shards.
        for module in self._fsdp:
            module.reshard()
        # That forward pass may still be copying shards from the host to the device. After a
        # training step this wait is free, because the optimizer on the host has waited already.
        if self._is_offloaded:
            torch.accelerator.synchronize()
        if self._placed is not None:
            self._placed.settle()

    # -- on rank 0 -------------------------------------------------------------------------

    def frozen_tensors(self) -> tuple[FrozenTensor, ...]:
        """Returns the names and digests of all ranks' frozen parameters, for the join."""
        return self._frozen.describe()

    def check_step(self, layout: Layout) -> None:
        """Raises the error that broke the background channel, or checks rank 0's parameters."""
        if self._calls.failure is not None:
            raise self._calls.failure
        self.own.check_step(layout)
