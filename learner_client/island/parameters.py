"""The ``Parameters`` of a model that is spread over ranks, in any parallelism."""

from __future__ import annotations

from collections.abc import Collection, Iterable, Sequence
from typing import Any

from torch import Tensor, nn
from torch.distributed.fsdp import FSDPModule

from decoupled_diloco.layout import Fragment, Layout, TensorSpec
from decoupled_diloco.rpc.frozen import FrozenTensor
from learner_client.island.buffers import IslandBuffers
from learner_client.island.calls import Calls
from learner_client.island.carrier import IslandCarrier
from learner_client.island.connections import Connections, Search
from learner_client.island.exchange import FragmentExchange
from learner_client.island.frozen import IslandFrozen
from learner_client.island.mover import FragmentMover
from learner_client.island.ranks import Ranks
from learner_client.island.shares import Shares
from learner_client.island.whole_model import WholeModel
from learner_client.model.captures import Capture
from learner_client.model.export_names import ExportNames
from learner_client.model.parameters import ModuleParameters, plain_name
from learner_client.model.saved_forms import describe_names


class IslandParameters:
    """Presents the ranks' shards to rank 0's learner as one whole model.

    Creating it is a collective. Names and shapes are those of the unwrapped model, so islands of
    any kind and size can share a run with single-process learners. The vectors that its methods
    take are the tokens of `carrier`.

    Args:
        ranks: the island's ranks.
        calls: their background channel.
        model: this rank's module, without DDP's wrapper.
        embedding_names: as for ``Island``.
        tied_weights: as for ``Island``.
        batches: see ``WholeModel``.
        search: connects this rank; None if only rank 0 is to connect.
        **options: passed to ``ModuleParameters``.

    Attributes:
        model: the whole model.
        carrier: encodes and updates the fragments on all ranks.
        replacement: as in ``ModuleParameters``. Only rank 0 checks, on its own shards.
        align_copies: as in ``ModuleParameters``. Every rank calls it for itself.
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
        batches: Sequence[Sequence[int]] | None = None,
        search: Search | None = None,
        **options: Any,  # noqa: ANN401 - passed to ModuleParameters
    ) -> None:
        self._calls = calls
        self.buffers = IslandBuffers(ranks, model)
        self._fsdp = [x for x in model.modules() if isinstance(x, FSDPModule)]
        self.settle()
        if embedding_names is not None:
            names = {plain_name(x) for x, _ in model.named_parameters(remove_duplicate=False)}
            options["embedding_names"] = [x for x in embedding_names if plain_name(x) in names]
        self._own = own = ranks.on_each(lambda: ModuleParameters(model, **options))
        self.replacement, self.align_copies = own.replacement, own.align_copies
        self.model = WholeModel(
            ranks,
            own,
            tied_weights=tied_weights,
            embedding_names=embedding_names or (),
            batches=batches,
        )
        described = ranks.share(describe_names(model).to_json())
        self.export_names = ExportNames.combined([ExportNames.from_json(x) for x in described])
        self._frozen = IslandFrozen(ranks, calls, own, self.model)
        exchange = FragmentExchange(calls, own, self.model)
        Shares(calls, exchange)
        connections = None if search is None else Connections(calls, exchange, search)
        self._mover = FragmentMover(ranks, calls, exchange)
        self.carrier = IslandCarrier(self, calls, connections, self._mover)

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
        return self.model.tensors

    def frozen_tensors(self) -> tuple[FrozenTensor, ...]:
        """See ``KnowsModel``."""
        return self._frozen.describe()

    def check_step(self, layout: Layout) -> None:
        """See ``KnowsModel``. It also raises the error that has broken the background channel."""
        if self._calls.failure is not None:
            raise self._calls.failure
        self._own.check_step(layout)

    def capture(self, fragment: Fragment, capture: Capture) -> None:
        """See ``CapturesAhead``. Each rank keeps its blocks until a push needs them."""
        self._mover.copy(fragment, self._calls.held.add(capture))

    def write_fragment(self, fragment: Fragment, vector: Tensor) -> None:
        """See ``Parameters``. It waits for the other ranks only if the update was not staged."""
        self._mover.write(fragment, vector)

    def read_fragment(self, fragment: Fragment, out: Tensor) -> None:
        """Not available, because no rank has a whole fragment. The learner uses `carrier`."""
        raise NotImplementedError

    def local_view_of(self, fragment: Fragment, vector: Tensor) -> Tensor:
        """Not available; see `read_fragment`."""
        raise NotImplementedError
