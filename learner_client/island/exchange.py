"""Moves fragments between the model and the ranks' ranges. Every rank runs the same code.

The training thread only copies a rank's own blocks, out of the model or into it. The blocks travel
to their owners when a fragment is pulled, and back before an update is offered, both in jobs.

To keep the steps since a push, each replica subtracts its own copy of the pushed step. An update
therefore removes whatever difference the replicas had at that step.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from typing import Final, NamedTuple

import torch
from torch import Tensor

from decoupled_diloco.layout import Piece, Range
from decoupled_diloco.layout.ranges import cut_fragment
from learner_client.island import transfers
from learner_client.island.blocks import (
    Block,
    BlockKey,
    Blocks,
    Routing,
    Run,
    Vector,
    all_of,
    keys_of,
)
from learner_client.island.parts import Part, parts_of, relieve_root
from learner_client.island.rpc.calls import Call, Calls
from learner_client.island.whole_model import WholeModel
from learner_client.model.boxes import Box, whole_box
from learner_client.model.buffer_pool import host_vector
from learner_client.model.copying import carry_over, copy_all, pack
from learner_client.model.parameters import ModuleParameters
from learner_client.model.placed import PlacedModel
from learner_client.model.regions import Regions
from learner_client.model.transfers import Staged
from learner_client.model.views import is_source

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
    replicas: Blocks
    """The blocks that this rank trains, but that another rank sends to their owner."""
    replica_regions: Regions
    has_receivers: bool
    """Whether any rank holds a block that is no source, and so may be rounded or out of date."""


class _Copy(NamedTuple):
    """A rank's share of a fragment's copy.

    Attributes:
        routing: its ``reads`` are the blocks in ``flat``.
        flat: their values.
        replicas: a flat vector of the plan's ``replicas``; empty unless the copy may be kept.
        vector: this rank's range, with the blocks that ``routing`` leaves out, if there are any.
        wait: the result of `Transfers.read`.
    """

    routing: Routing
    flat: Tensor
    replicas: Tensor
    vector: Tensor | None = None
    wait: Callable[[], None] | None = None


class _OnHost(NamedTuple):
    """Like `Staged`, for a model on the host. It has the values of each block that is written."""

    published: Mapping[BlockKey, Tensor]
    pushed: Mapping[BlockKey, Tensor] | None = None


class FragmentExchange:
    """One rank's part in moving fragments. Values are named by their numbers in ``calls.held``.

    Args:
        calls: the island's background channel.
        own: this rank's parameters.
        model: says which rank holds what.

    Attributes:
        named: this rank's parameters by name.
        pieces: the pieces of each fragment that `plan` has described.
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
        calls.jobs.add(self.plan, self.spread, self.add_pushed, self.refresh)

    def parts(self, fragment: int, num_shards: int) -> tuple[Part, ...]:
        """Returns the parts of all ranks, for a fragment that `plan` has described."""
        return parts_of(fragment, self._ranges[fragment], num_shards)

    def own_parts(self, fragment: int, num_shards: int) -> list[Part]:
        """Returns this rank's `parts`."""
        return [x for x in self.parts(fragment, num_shards) if x.rank == self._rank]

    # -- on the training thread ------------------------------------------------------------

    @torch.no_grad()
    def copy(self, fragment: int, number: int, released: Sequence[int], may_be_kept: bool) -> None:
        """Copies this rank's blocks to the host. On a GPU, it does not wait for the transfer."""
        plan = self._plans[fragment]
        with self._calls.in_order():
            self._calls.held.drop(released)
            read = self._read_devices if self._own.transfers.has_devices else self._read_host
            self._shares[number] = read(plan, plan.replicas if may_be_kept else {})

    def _read_devices(self, plan: _Plan, replicas: Blocks) -> _Copy:
        weights = self._own.weights_in(plan.reads)
        if replicas:
            weights += self._own.weights_in(plan.replica_regions)
        num_sent = transfers.size_of(plan.routing.reads)
        both = host_vector(num_sent + transfers.size_of(replicas))
        wait = self._own.transfers.read(weights, both)
        return _Copy(plan.routing, both[:num_sent], both[num_sent:], wait=wait)

    def _read_host(self, plan: _Plan, replicas: Blocks) -> _Copy:
        weights = self._own.weights
        flat = host_vector(transfers.size_of(plan.travelling.reads))
        unsent = host_vector(transfers.size_of(replicas))
        pairs = transfers.in_flat(plan.travelling.reads, weights, flat)
        pairs += transfers.in_flat(replicas, weights, unsent)
        vector = None
        if own := plan.routing.reads.get(self._rank):
            vector = host_vector(plan.routing.size)
            pairs += transfers.in_range(own, weights, vector)
        copy_all(pairs)
        return _Copy(plan.travelling, flat, unsent, vector)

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
            with self._own.overwriting(fragment, regions) as blocks:
                self._write_on_host(fragment, staged, blocks)

    def _write_on_host(self, fragment: int, staged: _OnHost, blocks: Sequence[Tensor]) -> None:
        keys = list(keys_of(self._plans[fragment].routing.writes))
        published = [staged.published[key] for key in keys]
        if staged.pushed is None:
            copy_all(zip(blocks, published, strict=True))
        else:
            carry_over(blocks, [staged.pushed[key] for key in keys], published)

    # -- in jobs ---------------------------------------------------------------------------

    def gather(self, call: Call, number: int) -> Tensor:
        """Returns this rank's range of a copy, fp32 on the CPU."""
        copy: _Copy = self._shares[number]
        if copy.wait is not None:
            copy.wait()
        return transfers.gather(call, self._rank, copy.routing, copy.flat, copy.vector)

    def spread(self, call: Call, fragment: int, published: int, number: int) -> None:
        """Brings each rank the blocks of a published copy that it is going to `write`."""
        plan = self._plans[fragment]
        vector = self._shares[published]
        if self._own.transfers.has_devices:
            flat = transfers.spread(call, self._rank, plan.routing, vector)
            self._shares[number] = self._own.transfers.pin(flat)
        else:
            self._shares[number] = _OnHost(self._spread_blocks(call, plan, vector))

    def _spread_blocks(self, call: Call, plan: _Plan, vector: Tensor) -> dict[BlockKey, Tensor]:
        """Sends this rank's range to its holders, and returns the blocks that it writes."""
        flat = transfers.spread(call, self._rank, plan.travelling, vector)
        own = transfers.views_of_range(plan.routing.writes, self._rank, vector)
        return transfers.views_of_flat(plan.travelling.writes, flat) | own

    def add_pushed(self, call: Call, fragment: int, pushed: int, number: int) -> None:
        """Adds a pushed copy, which has arrived on the host, to a result of `spread`."""
        plan = self._plans[fragment]
        staged = self._shares[number]
        if isinstance(staged, _OnHost):
            self._shares[number] = staged._replace(pushed=self._pushed_blocks(call, plan, pushed))
            return
        copy: _Copy = self._shares[pushed]
        flat = copy.flat
        if plan.has_receivers or copy.routing.reads != plan.routing.writes:
            blocks = self._pushed_blocks(call, plan, pushed)
            flat = host_vector(len(staged.vector))
            pack([blocks[key] for key in keys_of(plan.routing.writes)], flat)
        self._shares[number] = staged._replace(pushed=self._own.transfers.pin(flat))

    def _pushed_blocks(self, call: Call, plan: _Plan, number: int) -> dict[BlockKey, Tensor]:
        """Returns the pushed step's blocks. Those that this rank trains are its own copies."""
        copy: _Copy = self._shares[number]
        blocks = {}
        if plan.has_receivers:
            blocks = self._spread_blocks(call, plan, self.gather(call, number))
        blocks |= transfers.views_of_flat(copy.routing.reads, copy.flat)
        blocks |= transfers.views_of_flat(plan.replicas, copy.replicas)
        if copy.vector is not None:
            blocks |= transfers.views_of_range(plan.routing.reads, self._rank, copy.vector)
        return blocks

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

    def refresh(self, call: Call) -> None:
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

    def plan(self, _: Call, fragment: int, pieces: Sequence[Piece]) -> None:
        """Divides a fragment into the ranks' ranges, and finds the routes of its blocks."""
        self.pieces[fragment] = pieces
        runs = [Run(_box_of(x), self._model.placements[x.tensor]) for x in pieces]
        vector = Vector(runs, self._calls.machines)
        ranges = cut_fragment(fragment, vector.starts[-1], self._calls.world_size)
        self._ranges[fragment] = ranges = relieve_root(fragment, vector.with_nearest_owners(ranges))
        routing = vector.routing(self._rank, {x.shard: (x.start, x.stop) for x in ranges})
        replicas = self._replicas_in(routing)
        self._plans[fragment] = _Plan(
            routing=routing,
            travelling=routing.without(self._rank),
            is_exact=all(self._model.specs[x.tensor].dtype in _EXACT for x in pieces),
            reads=self._regions_of(routing.reads),
            writes=self._regions_of(routing.writes),
            replicas=replicas,
            replica_regions=self._regions_of(replicas),
            has_receivers=any(x.placement.sharding.has_receivers for x in runs),
        )

    def _replicas_in(self, routing: Routing) -> Blocks:
        sent = set(keys_of(routing.reads))
        replicas: dict[int, list[Block]] = {}
        for owner, blocks in routing.writes.items():
            for block in blocks:
                if block.key(owner) not in sent and is_source(self.named[block.name]):
                    replicas.setdefault(owner, []).append(block)
        return replicas

    def _regions_of(self, blocks: Blocks) -> Regions:
        return Regions([(x.name, x.region) for x in all_of(blocks)], self.named)


def _box_of(piece: Piece) -> Box:
    box = whole_box(piece.shape)
    return tuple((piece.start, piece.stop) if dim == piece.dim else x for dim, x in enumerate(box))


def _codes(dtypes: Sequence[torch.dtype]) -> Tensor:
    return torch.tensor([_DTYPES.index(x) for x in dtypes], dtype=torch.uint8, device="cpu")
