"""Describes an island's frozen parameters when it joins a run. The ranks share the hashing.

The synchronizer compares the digests of all learners' frozen weights, so a digest must not depend
on the sharding. If some ranks hold a tensor *whole*, one of them hashes it, and that rank changes
from tensor to tensor. A tensor that is *spread* over ranks is first gathered on one rank.
"""

import functools
import itertools
import logging
from collections.abc import Mapping

import torch
from torch.distributed.tensor import DTensor

from decoupled_diloco.rpc.frozen import FrozenTensor
from learner_client.checkpoint.resharding import Whole
from learner_client.core.progress import note_progress
from learner_client.core.rank_table import Column, cells_of
from learner_client.island.byte_streams import ByteStream
from learner_client.island.rpc.calls import Call, Calls
from learner_client.island.rpc.ranks import Ranks
from learner_client.island.whole_model import WholeModel
from learner_client.model.frozen import digest_of_weights
from learner_client.model.parameters import ModuleParameters
from learner_client.model.tensors import local_tensor, spread_elements
from learner_client.model.views import View

_LOG = logging.getLogger(__name__)


class IslandFrozen:
    """The frozen parameters of all ranks. Creating it is a collective."""

    def __init__(
        self, ranks: Ranks, calls: Calls, own: ModuleParameters, model: WholeModel
    ) -> None:
        self._calls = calls
        self._model = model
        self._own = own.frozen
        is_spread = {name: isinstance(x, DTensor | View) for name, x in own.frozen.items()}
        # An all-gather. A tensor gets one column of the ranks' flags for each of its tied names.
        columns_by_tensor = ranks.share_table(is_spread).grouped(model.name_of)
        # Whether every rank with frozen weights wants the run to distribute them.
        self._wants_sharing = all(ranks.share(own.shares_frozen or not own.frozen))
        self._resized = {model.name_of(name) for name in own.resized}
        self._names = list(columns_by_tensor)
        self._local_names: dict[str, str] = {}
        """The whole tensors that this rank hashes: its own name for each, by the model's name."""
        self._spread: dict[str, Whole] = {}
        whole_holders = functools.cache(_whole_holders)
        for turn, (name, columns) in enumerate(columns_by_tensor.items()):
            if holders := whole_holders(*columns.values()):
                rank, name_index = holders[turn % len(holders)]
                if rank == ranks.rank:
                    self._local_names[name] = list(columns)[name_index]
            elif spec := model.specs.get(name):  # Others cannot be read.
                self._spread[name] = Whole(spec.shape, spec.dtype, model.placements[name])
        _warn_of_unequal_replicas(ranks, own, model)
        self._stream: ByteStream | None = None
        calls.jobs.add(self._hash_whole, self._hash_spread)

    def describe(self) -> tuple[FrozenTensor, ...]:
        """Has all ranks hash, and returns each readable frozen tensor. Only rank 0 calls it."""
        calls = self._calls
        specs = self._model.specs
        # ``calls.run`` calls a method on all ranks, and returns their results.
        replies = calls.run(self._hash_whole) if self._names else []
        for first in range(0, len(self._spread), calls.world_size):
            replies += calls.run(self._hash_spread, first)
            note_progress()  # Keeps the join from timing out.
        digests = {name: x for reply in replies for name, x in reply.items() if x}
        return tuple(
            FrozenTensor(
                name=name,
                digest=digests[name],
                spec=specs.get(name),
                shared=(self._wants_sharing or name in self._resized) and name in specs,
            )
            for name in self._names
            if name in digests
        )

    def _hash_whole(self, _: Call) -> dict[str, bytes]:
        return _hash_all({name: self._own[local] for name, local in self._local_names.items()})

    def _hash_spread(self, call: Call, first: int) -> dict[str, bytes]:
        """Hashes the tensors from number ``first`` on, one on each rank."""
        if self._stream is None:
            local = {name: local_tensor(x) for name, x in self._own.items()}
            self._stream = ByteStream(self._calls, self._spread, local)
        starts = self._stream.starts[first : first + self._calls.world_size + 1]
        data = self._stream.read(call, list(itertools.pairwise(starts)))
        data = data.clone()  # A view may be unaligned.
        # The slice is empty on a rank for which no tensor is left.
        own = itertools.islice(self._spread.items(), first + call.rank, first + call.rank + 1)
        return _hash_all({k: data.view(getattr(torch, x.dtype)).view(x.shape) for k, x in own})


def _whole_holders(*columns: Column[bool]) -> list[tuple[int, int]]:
    """Returns each rank that holds a tensor whole, with the index of its name for it."""
    return [(rank, i) for rank, i, is_spread in cells_of(columns) if not is_spread]


def _hash_all(tensors: Mapping[str, torch.Tensor]) -> dict[str, bytes]:
    """Returns each tensor's digest, which is empty if its values cannot be read."""
    return {name: digest_of_weights(x) or b"" for name, x in tensors.items()}


def _warn_of_unequal_replicas(ranks: Ranks, own: ModuleParameters, model: WholeModel) -> None:
    """Warns on rank 0 if the replicas of a frozen parameter differ. A collective.

    The join makes them equal only if the run shares its frozen weights.
    """
    unshared_names = [] if own.shares_frozen else [x for x in own.frozen if x in own.named]
    # An all-gather, in which the equal lists of several ranks appear once.
    rows, _ = ranks.share_distinct(
        [
            (name, repr(model.boxes[name]), _hash_sample(own.named[name]))
            for name in unshared_names
            if model.has_replicas(name)
        ]
    )
    if not ranks.is_root:
        return
    first_digests: dict[tuple[str, str], str] = {}
    for name, box, digest in (x for row in rows for x in row):
        if digest and first_digests.setdefault((model.name_of(name), box), digest) != digest:
            _LOG.warning(
                "the frozen parameter %r differs between the ranks, and is not made equal; "
                'load it on every rank, or pass frozen_weights="shared"',
                model.name_of(name),
            )
            return


def _hash_sample(tensor: torch.Tensor) -> str:
    """Returns a digest of a few elements, or an empty one if they cannot be read."""
    is_offloaded = not local_tensor(tensor).untyped_storage().nbytes()
    return "" if is_offloaded else (digest_of_weights(spread_elements(tensor)) or b"").hex()
