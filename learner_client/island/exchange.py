"""Moves fragments between the model and the ranks' ranges. Every rank runs the same code.

The training thread only copies a rank's own blocks, out of the model or into it. The blocks travel
to their owners when a fragment is pulled, and back before an update is offered, both in jobs.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any, Final, NamedTuple

import torch
from torch import Tensor

from decoupled_diloco.layout import Piece, Range
from decoupled_diloco.layout.ranges import cut_fragment
from learner_client.island import transfers
from learner_client.island.blocks import Blocks, Routing, Run, Vector, all_of
from learner_client.island.calls import Call, Calls
from learner_client.island.parts import Part, parts_of, relieve_root
from learner_client.island.whole_model import WholeModel
from learner_client.model.boxes import Box, whole_box
from learner_client.model.buffer_pool import host_vector
from learner_client.model.copying import carried_over, copy_all
from learner_client.model.parameters import ModuleParameters
from learner_client.model.placed import PlacedModel
from learner_client.model.regions import Regions
from learner_client.model.transfers import Staged

_DTYPES: Final = (torch.float32, torch.float64, torch.bfloat16, torch.float16)
_EXACT: Final = ("float32", "float64")
_WINDOW: Final = 1 << 22
"""Elements that pass through each rank at a time when copies of the weights are refreshed."""


class _Plan(NamedTuple):
    routing: Routing
    travelling: Routing
    """The routing without this rank's own blocks. From host memory, those take no detour."""
    is_exact: bool
    """Whether the model holds the fragment's published copy without rounding."""
    reads: Regions
    writes: Regions
    is_held_once: bool
    """Whether no element has a replica, so that every rank writes just the blocks that it reads."""


class _Arriving(NamedTuple):
    """A flat vector of all blocks that a rank reads, and the result of `Transfers.read` for it."""

    flat: Tensor
    wait: Callable[[], None] | None


class _OnHost(NamedTuple):
    """Like `Staged`, for a model on the host: the blocks that have travelled, and the own range."""

    flat: Tensor
    vector: Tensor
    pushed: _OnHost | None = None


class FragmentExchange:
    """One rank's part in moving fragments. Values are named by their numbers in ``calls.held``.

    Args:
        calls: the island's background channel.
        own: this rank's parameters.
        model: says which rank holds what.

    Attributes:
        named: this rank's parameters by name.
        pieces: the pieces of each fragment that the job ``plan`` has described.
    """

    def __init__(self, calls: Calls, own: ModuleParameters, model: WholeModel) -> None:
        self._calls = calls
        self._own = own
        self._model = model
        self._rank = calls.rank
        self._shares = calls.held.shares
        self.named = own.named
        self._plans: dict[int, _Plan] = {}
        self._ranges: dict[int, tuple[Range, ...]] = {}
        self.pieces: dict[int, Sequence[Piece]] = {}
        calls.jobs |= {
            "plan": self._plan,
            "spread": self.spread,
            "spread pushed": self._spread_pushed,
            "refresh": self._refresh,
        }

    def parts(self, fragment: int, num_shards: int) -> tuple[Part, ...]:
        """Returns the parts of all ranks, for a fragment that the job ``plan`` has described."""
        return parts_of(fragment, self._ranges[fragment], num_shards)

    def own_parts(self, fragment: int, num_shards: int) -> list[Part]:
        """Returns this rank's `parts`."""
        return [x for x in self.parts(fragment, num_shards) if x.rank == self._rank]

    # -- on the training thread ------------------------------------------------------------

    @torch.no_grad()
    def copy(self, fragment: int, number: int, released: Sequence[int]) -> None:
        """Copies this rank's blocks to the host. On a GPU, it does not wait for the transfer."""
        routing, travelling, _, regions, *_ = self._plans[fragment]
        weights = self._own.weights
        with self._calls.in_order():
            self._calls.held.drop(released)
            if self._own.transfers.has_devices:
                flat = host_vector(transfers.size_of(routing.reads))
                wait = self._own.transfers.read(self._own.weights_in(regions), flat)
                self._shares[number] = _Arriving(flat, wait)
                return
            flat = host_vector(transfers.size_of(travelling.reads))
            vector = None
            pairs = transfers.in_flat(travelling.reads, weights, flat)
            if own := routing.reads.get(self._rank):
                pairs += transfers.in_range(own, weights, vector := host_vector(routing.size))
            copy_all(pairs)
            self._shares[number] = flat, vector

    @torch.no_grad()
    def write(self, fragment: int, number: int, keeps_steps: bool) -> None:
        """Writes the blocks that `spread` has brought, with or without the steps since the push."""
        regions = self._plans[fragment].writes
        with self._calls.in_order():
            if isinstance(module := self._own.module, PlacedModel):
                specs = (self._model.specs[x.tensor] for x in self.pieces[fragment])
                module.before_write({name for x in specs for name in (x.name, *x.aliases)})
            staged = self._shares.pop(number)
            if not keeps_steps:
                staged = staged._replace(pushed=None)
            if isinstance(staged, Staged):
                with self._own.overwriting(fragment, regions) as blocks:
                    self._own.transfers.write(blocks, staged)
                return
            self._own.transfers.follow(regions.parameters)
            with self._own.overwriting(fragment, regions):
                self._write_on_host(fragment, staged)

    def _write_on_host(self, fragment: int, staged: _OnHost) -> None:
        pairs = self._with_weights(fragment, staged)
        if staged.pushed is not None:
            pushed = self._with_weights(fragment, staged.pushed)
            pairs = [
                (carried_over(_on_host(held), before, published), held)
                for (published, held), (before, _) in zip(pairs, pushed, strict=True)
            ]
        copy_all((held, values) for values, held in pairs)

    def _with_weights(self, fragment: int, staged: _OnHost) -> list[tuple[Tensor, Tensor]]:
        """Returns each block that this rank writes, with its place in the model."""
        routing, travelling, *_ = self._plans[fragment]
        weights = self._own.weights
        pairs = transfers.in_flat(travelling.writes, weights, staged.flat)
        return pairs + transfers.in_range(
            routing.writes.get(self._rank, ()), weights, staged.vector
        )

    # -- in jobs ---------------------------------------------------------------------------

    def gather(self, call: Call, fragment: int, number: int) -> Tensor:
        """Returns this rank's range of a copy, fp32 on the CPU."""
        routing, travelling, *_ = self._plans[fragment]
        copy = self._shares[number]
        if not isinstance(copy, _Arriving):
            return transfers.gather(call, self._rank, travelling, *copy)
        if copy.wait is not None:
            copy.wait()
        return transfers.gather(call, self._rank, routing, copy.flat)

    def spread(self, call: Call, fragment: int, published: int, number: int) -> None:
        """Brings each rank the blocks of a published copy that it is going to `write`."""
        vector, is_on_host = self._shares[published], not self._own.transfers.has_devices
        self._shares[number] = self._spread(call, fragment, vector, is_on_host=is_on_host)

    def _spread_pushed(self, call: Call, fragment: int, copy: int, number: int) -> None:
        """Adds a pushed copy to a result of `spread`. Of several replicas, only one has made it."""
        staged = self._shares[number]
        is_on_host = isinstance(staged, _OnHost)
        if self._plans[fragment].is_held_once:
            pushed = self._own_copy(fragment, copy, is_on_host=is_on_host)
        else:
            vector = self.gather(call, fragment, copy)
            pushed = self._spread(call, fragment, vector, is_on_host=is_on_host)
        self._shares[number] = staged._replace(pushed=pushed)

    def _own_copy(self, fragment: int, number: int, *, is_on_host: bool) -> Staged | _OnHost:
        """Returns this rank's blocks of a pushed copy, which has arrived, as `_spread` would."""
        copy = self._shares[number]
        if isinstance(copy, _Arriving):
            return self._own.transfers.pin(copy.flat)
        if is_on_host:
            return _OnHost(*copy)
        # The model has moved to a device since the copy was made.
        flat = transfers.with_own_blocks(self._rank, self._plans[fragment].routing, *copy)
        return self._own.transfers.pin(flat)

    def _spread(
        self, call: Call, fragment: int, vector: Tensor, *, is_on_host: bool
    ) -> Staged | _OnHost:
        routing, travelling, *_ = self._plans[fragment]
        if is_on_host:
            return _OnHost(transfers.spread(call, self._rank, travelling, vector), vector)
        return self._own.transfers.pin(transfers.spread(call, self._rank, routing, vector))

    def rounded(self, call: Call, fragment: int, vector: Tensor) -> Tensor:
        """Returns this rank's range of a published copy as in ``Parameters.local_view_of``."""
        routing, _, is_exact, *_ = self._plans[fragment]
        if is_exact:
            return vector
        # Only a holder knows whether it has master weights.
        sends = {
            owner: _codes([self._own.written_dtype(fragment, x.name) for x in blocks])
            for owner, blocks in routing.reads.items()
        }
        own = {self._rank: sends.pop(self._rank)} if self._rank in sends else {}
        codes = {
            k: _codes([_DTYPES[0]] * len(x)) for k, x in routing.sources.items() if k not in own
        }
        call.exchange(sends.items(), codes.items())
        view = host_vector(routing.size)
        for source, each in (codes | own).items():
            for block, code in zip(routing.sources[source], each.tolist(), strict=True):
                block.within(view).copy_(block.within(vector).to(_DTYPES[code]))
        return view

    def _refresh(self, call: Call) -> None:
        """Copies weights from their sources to the holders that only receive, between steps."""
        runs = [
            Run(whole_box(self._model.specs[name].shape), placement)
            for name, placement in self._model.placements.items()
            if placement.sharding.has_receivers
        ]
        vector = Vector(runs, self._calls.machines)
        rank = self._rank
        weights = self._own.weights
        starts = range(0, size := vector.starts[-1], _WINDOW)
        for first in range(0, len(starts), count := self._calls.world_size):
            windows = enumerate(starts[first : first + count])
            routing = vector.routing(rank, {i: (at, min(at + _WINDOW, size)) for i, at in windows})
            flat = host_vector(transfers.size_of(routing.reads))
            own = transfers.gather(
                call, rank, routing, transfers.pack(routing.reads, weights, flat)
            )
            transfers.unpack(routing.writes, weights, transfers.spread(call, rank, routing, own))

    def _plan(self, _: Call, fragment: int, rows: Sequence[Sequence[Any]]) -> None:
        pieces = [
            Piece(tensor=tensor, dim=dim, start=start, stop=stop, shape=tuple(shape))
            for tensor, dim, start, stop, shape in rows
        ]
        self.pieces[fragment] = pieces
        runs = [Run(_box_of(x), self._model.placements[x.tensor]) for x in pieces]
        vector = Vector(runs, self._calls.machines)
        ranges = cut_fragment(fragment, vector.starts[-1], self._calls.world_size)
        self._ranges[fragment] = ranges = relieve_root(fragment, vector.with_nearest_owners(ranges))
        routing = vector.routing(self._rank, {x.shard: (x.start, x.stop) for x in ranges})
        is_exact = all(self._model.specs[x.tensor].dtype in _EXACT for x in pieces)
        regions = self._regions_of(routing.reads), self._regions_of(routing.writes)
        is_held_once = all(x.placement.sharding.is_held_once for x in runs)
        travelling = routing.without(self._rank)
        self._plans[fragment] = _Plan(routing, travelling, is_exact, *regions, is_held_once)

    def _regions_of(self, blocks: Blocks) -> Regions:
        return Regions([(x.name, x.region) for x in all_of(blocks)], self.named)


def _on_host(tensor: Tensor) -> Tensor:
    """Returns a copy in fp32 on the CPU."""
    values = host_vector(tensor.numel()).view(tensor.shape)
    values.copy_(tensor)
    return values


def _box_of(piece: Piece) -> Box:
    box = whole_box(piece.shape)
    return tuple((piece.start, piece.stop) if dim == piece.dim else x for dim, x in enumerate(box))


def _codes(dtypes: Sequence[torch.dtype]) -> Tensor:
    return torch.tensor([_DTYPES.index(x) for x in dtypes], dtype=torch.uint8, device="cpu")
