"""A model that is spread over ranks in any parallelism, as rank 0's learner sees it.

Every rank builds the same objects here, in the same order. `WholeModel` learns which rank holds
which box, `FragmentExchange` moves boxes between the model and the ranks' ranges, and `Shares`
computes on those ranges. Rank 0 directs them through `IslandCarrier`.
"""

from collections.abc import Collection, Iterable, Mapping, Sequence
from typing import Any

import safetensors.torch
import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.fsdp import FSDPModule
from torch.distributed.tensor import DTensor

from decoupled_diloco.layout import Layout
from decoupled_diloco.rpc.frozen import FrozenTensor
from learner_client.island.carrier import IslandCarrier
from learner_client.island.connections import Connections, Search
from learner_client.island.exchange import FragmentExchange
from learner_client.island.frozen import IslandFrozen
from learner_client.island.rpc.calls import Calls
from learner_client.island.rpc.frames import Bulk, Messenger, labels_of, reaching_ranks, tensor_of
from learner_client.island.rpc.ranks import Ranks
from learner_client.island.rpc.star import ROOT_RANK
from learner_client.island.saved_copies import IslandCopies
from learner_client.island.whole_model import WholeModel
from learner_client.model.export_names import ExportNames
from learner_client.model.module_buffers import ModuleBuffers, persistent_buffers
from learner_client.model.parameters import ModuleParameters, plain_name
from learner_client.model.placed import PlacedModel
from learner_client.model.saved_forms import describe_names
from learner_client.model.views import whole_name
from learner_client.sync.carrier import DividedModel

# The persistent buffers of a model that is spread over ranks, such as BatchNorm's statistics.
#
# Each buffer is read from its *owner*, the lowest rank that has it, and written on every rank that
# has it. Rank 0 calls the base class's methods, and orders the other training threads to join in.


class IslandBuffers(ModuleBuffers):
    """The buffers of all ranks, which may hold different ones, as pipeline stages do.

    Creating it is a collective. Rank 0 then uses it, inside `Ranks.on_root`.
    """

    def __init__(self, ranks: Ranks, model: nn.Module) -> None:
        super().__init__(model)
        self._ranks = ranks
        # An all-gather that lists equal values once, with each rank's index in that list.
        distinct_sizes, index_by_rank = ranks.share_distinct(super()._sizes())
        self._owners: dict[str, int] = {}
        self._remote_sizes: dict[str, int | None] = {}
        for index, sizes in enumerate(distinct_sizes):
            new = {name: size for name, size in sizes.items() if name not in self._owners}
            self._owners |= dict.fromkeys(new, owner := index_by_rank.index(index))
            if owner != ROOT_RANK:
                self._remote_sizes |= new
        statistics_by_stage, _ = ranks.share_distinct(self._statistics)
        self._statistics = [name for names in statistics_by_stage for name in names]
        # Registers the methods that rank 0 may have the other ranks call.
        ranks.orders.add(self._receive, self._start_own_copy, self._gather_copies)

    def write(self, tensors: Mapping[str, torch.Tensor]) -> None:
        """Overwrites the buffers on all ranks that hold them."""
        payload = bytearray(safetensors.torch.save(dict(tensors)))
        with self._ranks.order(self._receive, len(payload)):
            self._broadcast_and_write(payload)

    def _sizes(self) -> dict[str, int | None]:
        return super()._sizes() | self._remote_sizes

    def _start_copy(self, names: Collection[str]) -> None:
        """Has each owner begin its copy. No order is needed if rank 0 owns every buffer."""
        if self._remote_sizes:
            self._ranks.run(self._start_own_copy, list(names))
        else:
            self._start_own_copy(list(names))

    def _start_own_copy(self, names: list[str]) -> None:
        rank = self._ranks.rank
        super()._start_copy([name for name in names if self._owners.get(name, ROOT_RANK) == rank])

    def _finish_copy(self) -> dict[str, torch.Tensor]:
        if not self._remote_sizes:
            return super()._finish_copy()
        return self._ranks.run(self._gather_copies)

    def _gather_copies(self) -> dict[str, torch.Tensor]:
        """Sends the buffers from their owners to rank 0, and returns all of them there."""
        ranks = self._ranks
        copies = super()._finish_copy()
        bulks = [Bulk(safetensors.torch.save(copies))] if copies and not ranks.is_root else []
        labels_by_rank = ranks.share(labels_of(bulks))  # An all-gather.
        messenger = Messenger(ranks.group)
        with reaching_ranks():
            messenger.send(tag=0, bulks=bulks).wait()
            for rank, labels in enumerate(labels_by_rank if ranks.is_root else ()):
                for payload in messenger.receive(rank, tag=0, labels=labels):
                    copies |= safetensors.torch.load(bytes(payload))
        return copies

    def _receive(self, num_bytes: int) -> None:
        self._broadcast_and_write(bytearray(num_bytes))

    def _broadcast_and_write(self, payload: bytearray) -> None:
        with reaching_ranks():
            dist.broadcast(tensor_of(payload), ROOT_RANK, self._ranks.group)
        tensors = safetensors.torch.load(bytes(payload))
        only_on_other_ranks = self._owners.keys() - persistent_buffers(self.module).keys()
        # The payload also has the buffers of other pipeline stages.
        super().write({name: x for name, x in tensors.items() if name not in only_on_other_ranks})


class IslandParameters(DividedModel):
    """Presents the ranks' shards to rank 0's learner as one whole model.

    Creating it is a collective. It uses the unwrapped model's names and shapes, so islands of any
    kind and size can share a run with single-process learners. It implements ``KnowsModel``.

    Args:
        model: this rank's module, without DDP's wrapper.
        embedding_names: as for ``Island``.
        tied_weights: as for ``Island``.
        batch_groups: the ranks that share each batch, if the script has said which.
        search: connects this rank; None if only rank 0 is to connect.
        **options: passed to ``ModuleParameters``.

    Attributes:
        exchange: moves this rank's blocks.
        connections: carry this rank's bytes.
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
        self.connections = Connections(calls, exchange, search)
        self.saved_copies = IslandCopies(calls, exchange)
        self.carrier: IslandCarrier = IslandCarrier(
            self.model.tensors, ranks, calls, exchange, self.connections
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
