"""Moves fragments between the model and the ranks' ranges. Every rank runs the same code.

The elements that a rank holds in its tensors may belong to any rank's range, and travel there as
blocks. A *flat* vector has a rank's blocks end to end. A holder that does not train a block is a
*receiver*.

The training thread only copies a rank's own blocks out of the model or into it, so that a step need
not wait for other ranks. Background jobs `gather` the blocks at their owners for a push, and
`spread` the published copy back to the holders before it is written.

An update that keeps the steps since a push writes ``(now - pushed) + published``. Each replica
subtracts its own copy of the pushed step, which removes whatever difference they had at that step.

``calls.in_order`` holds back later jobs until the training thread has finished with their handles.
"""

import threading
from collections.abc import Callable, Mapping, Sequence
from typing import Final, NamedTuple

import torch
from torch import Tensor

from decoupled_diloco.layout import Fragment, Piece, Range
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
from learner_client.model.handles import Handle
from learner_client.model.parameters import ModuleParameters
from learner_client.model.placed import PlacedModel
from learner_client.model.regions import Regions
from learner_client.model.transfers import Staged
from learner_client.model.views import is_source
from learner_client.sync.lane import window_sets

_DTYPES: Final = (torch.float32, torch.float64, torch.bfloat16, torch.float16)
_EXACT_DTYPES: Final = ("float32", "float64")
_PORTION: Final = 1 << 22
"""Elements that pass through each rank at a time when copies of the weights are refreshed."""


class _Plan(NamedTuple):
    routing: Routing
    travelling: Routing
    """The routing without the blocks that stay on this rank, which a CPU model copies directly."""
    is_exact: bool
    """Whether the model holds the fragment's published copy without rounding."""
    replicas: Blocks
    """The blocks that this rank trains, but that another rank sends to their owner."""
    has_receivers: bool
    """Whether any rank holds a block without training it, which may be rounded or out of date."""

    def spread_blocks(self, call: Call, vector: Tensor) -> dict[BlockKey, Tensor]:
        """Sends this rank's range to its holders, and returns the blocks that it writes."""
        flat = transfers.spread(call, self.travelling, vector)
        own = transfers.views_of_range(self.routing.writes, call.rank, vector)
        return transfers.views_of_flat(self.travelling.writes, flat) | own

    def as_written(self, blocks: Mapping[BlockKey, Tensor]) -> list[Tensor]:
        """Returns the blocks in the order in which this rank writes them."""
        return [blocks[key] for key in keys_of(self.routing.writes)]


class _PlanRegions(NamedTuple):
    """A plan's blocks in this rank's parameters, and the names of which a push needs to know."""

    reads: Regions
    writes: Regions
    replicas: Regions
    names: set[str]


class Copy(NamedTuple):
    """A rank's share of a fragment's copy.

    Attributes:
        routing: its ``reads`` are the blocks in ``flat``.
        flat: their values.
        replicas: a flat vector of the plan's ``replicas``; empty unless the copy may be kept.
        vector: this rank's range, with the blocks that ``routing`` leaves out, if there are any.
        wait: blocks until the copy from the device is complete; None if it is already.
    """

    routing: Routing
    flat: Tensor
    replicas: Tensor
    vector: Tensor | None = None
    wait: Callable[[], None] | None = None


class _OnHost(NamedTuple):
    """Like `Staged`, for a model on the host. It has the values of each block that is written."""

    published: Sequence[Tensor]
    pushed: Sequence[Tensor] | None = None


Spread = Handle[Staged | _OnHost]
"""The blocks of a published copy that each rank is going to write."""


class FragmentExchange:
    """One rank's part in moving fragments.

    Attributes:
        is_trained: see `ModuleParameters`.
        pieces: the pieces of each fragment that `plan` has described.
    """

    def __init__(self, calls: Calls, own: ModuleParameters, model: WholeModel) -> None:
        self._calls = calls
        self._own = own
        self._device_io = own.transfers
        self._model = model
        self._rank = calls.rank
        self.is_trained = own.is_trained
        self._sources = {name for name, parameter in own.named.items() if is_source(parameter)}
        self._regions: dict[int, _PlanRegions] = {}
        self._plans: dict[int, _Plan] = {}
        self._ranges: dict[int, tuple[Range, ...]] = {}
        self.pieces: dict[int, Sequence[Piece]] = {}
        self._planned: set[int] = set()
        self._planning = threading.Lock()
        # Registers the methods that rank 0 may run as jobs.
        calls.jobs.add(self.plan, self.spread, self.add_pushed, self.add_base)

    def is_planned(self, fragment: Fragment) -> bool:
        """On rank 0, whether `plan_once` returns without waiting for the other ranks."""
        return fragment.index in self._planned

    def plan_once(self, fragment: Fragment) -> int:
        """On rank 0, returns a fragment's index, after all ranks have run `plan` for it."""
        if not self.is_planned(fragment):
            with self._planning:
                if not self.is_planned(fragment):
                    self._calls.run(self.plan, fragment.index, fragment.pieces)
                    self._planned.add(fragment.index)
        return fragment.index

    def parts(self, fragment: int, num_shards: int) -> tuple[Part, ...]:
        """Returns the parts of all ranks, for a fragment that `plan` has described."""
        return parts_of(fragment, self._ranges[fragment], num_shards)

    def own_parts(self, fragment: int, num_shards: int) -> list[Part]:
        """Returns this rank's `parts`."""
        return [x for x in self.parts(fragment, num_shards) if x.rank == self._rank]

    # -- on the training thread ------------------------------------------------------------

    @torch.no_grad()
    def copy(self, fragment: int, copy: Handle[Copy], may_be_kept: bool) -> None:
        """Copies this rank's blocks to the host. A GPU finishes later.

        With ``may_be_kept``, an update may subtract the copy, so it includes the blocks that
        another replica sends.
        """
        plan = self._plans[fragment]
        with self._calls.in_order():
            regions = self._regions_in(fragment)
            self._own.note_for_push(fragment, regions.names)
            replicas = plan.replicas if may_be_kept else {}
            if self._device_io.has_devices:
                copy.share = self._read_devices(plan, regions, replicas)
            else:
                copy.share = self._read_host(plan, replicas)

    def _read_devices(self, plan: _Plan, regions: _PlanRegions, replicas: Blocks) -> Copy:
        """Starts one copy to the host, of the blocks to send and then of ``replicas``."""
        weights = self._own.weights_in(regions.reads)
        if replicas:
            weights += self._own.weights_in(regions.replicas)
        num_sent = transfers.size_of(plan.routing.reads)
        sent_and_replicas = host_vector(num_sent + transfers.size_of(replicas))
        wait = self._device_io.read(weights, sent_and_replicas)
        return Copy(
            plan.routing,
            flat=sent_and_replicas[:num_sent],
            replicas=sent_and_replicas[num_sent:],
            wait=wait,
        )

    def _read_host(self, plan: _Plan, replicas: Blocks) -> Copy:
        """Copies blocks of a CPU model. Blocks that this rank owns go straight into its range."""
        weights = self._own.weights
        flat = host_vector(transfers.size_of(plan.travelling.reads))
        replicas_flat = host_vector(transfers.size_of(replicas))
        pairs = transfers.pair_with_flat(plan.travelling.reads, weights, flat)
        pairs += transfers.pair_with_flat(replicas, weights, replicas_flat)
        own_range = None
        if staying := plan.routing.reads.get(self._rank):
            own_range = host_vector(plan.routing.size)
            pairs += [(x.within(own_range), weights(x.name)[x.region]) for x in staying]
        copy_all(pairs)
        return Copy(plan.travelling, flat, replicas=replicas_flat, vector=own_range)

    @torch.no_grad()
    def write(self, fragment: int, spread: Spread, keeps_steps: bool) -> None:
        """Writes the blocks that `spread` has delivered, and may keep the steps since the push."""
        regions = self._regions_in(fragment).writes
        with self._calls.in_order():
            if isinstance(module := self._own.module, PlacedModel):
                # The script's own sharding, such as ZeRO 3, may have gathered copies to drop.
                specs = (self._model.specs[x.tensor] for x in self.pieces[fragment])
                module.before_write({name for x in specs for name in (x.name, *x.aliases)})
            staged = spread.take()
            if not keeps_steps:
                staged = staged._replace(pushed=None)
            if isinstance(staged, Staged):  # In pinned memory, for a model on a device.
                with self._own.overwriting(fragment, regions) as blocks:
                    self._device_io.write(blocks, staged)
                return
            # If the model has moved to a device since, later copies use the faster path.
            self._device_io.follow(regions.parameters)
            with self._own.overwriting(fragment, regions) as blocks:
                if staged.pushed is None:
                    copy_all(zip(blocks, staged.published, strict=True))
                else:  # Each block becomes ``(now - pushed) + published``.
                    carry_over(blocks, staged.pushed, staged.published)

    @torch.no_grad()
    def refresh(self) -> None:
        """Copies weights from the ranks that train them to the receivers, after a restore.

        The tensors pass through the ranks in portions, which bounds the memory. Each rank owns one
        portion at a time, gathers it from the ranks that train it, and spreads it to all holders.
        """
        runs = [
            Run(whole_box(self._model.specs[name].shape), placement)
            for name, placement in self._model.placements.items()
            if placement.sharding.has_receivers
        ]
        vector = Vector(runs, self._calls.machines)
        weights = self._own.weights
        for windows in window_sets(vector.starts[-1], self._calls.world_size, _PORTION):
            portions = {owner: (x.start, x.stop) for owner, x in enumerate(windows)}
            routing = vector.routing(self._rank, portions)
            with self._calls.exchanging_in_order() as call:
                transfers.write(call, routing, weights, transfers.read(call, routing, weights))

    def _regions_in(self, fragment: int) -> _PlanRegions:
        """Looks up a plan's blocks in the model. `plan` cannot, because it runs in a job."""
        if fragment not in self._regions:
            plan = self._plans[fragment]
            reads, writes, replicas = (
                Regions([(block.name, block.region) for block in all_of(blocks)], self._own.named)
                for blocks in (plan.routing.reads, plan.routing.writes, plan.replicas)
            )
            held = {piece.tensor for piece in self.pieces[fragment]} & self._own.named.keys()
            self._regions[fragment] = _PlanRegions(reads, writes, replicas, reads.names | held)
        return self._regions[fragment]

    # -- in jobs ---------------------------------------------------------------------------

    def gather(self, call: Call, copy: Copy) -> Tensor:
        """Sends a copy's blocks to their owners, and returns this rank's range, fp32 on the CPU."""
        if copy.wait is not None:
            copy.wait()
        return transfers.gather(call, copy.routing, copy.flat, copy.vector)

    def spread(self, call: Call, fragment: int, published: Handle[Tensor], spread: Spread) -> None:
        """Sends each rank the blocks of a published copy that it is going to `write`."""
        plan = self._plans[fragment]
        if self._device_io.has_devices:
            flat = transfers.spread(call, plan.routing, published.share)
            spread.share = self._device_io.pin(flat)
        else:
            spread.share = _OnHost(plan.as_written(plan.spread_blocks(call, published.share)))

    def add_pushed(self, call: Call, fragment: int, pushed: Handle[Copy], spread: Spread) -> None:
        """Adds the copy ``pushed`` to the result of `spread`, so that `write` can subtract it."""
        plan = self._plans[fragment]
        staged = spread.share
        copy = pushed.share
        if isinstance(staged, _OnHost):
            spread.share = staged._replace(pushed=self._collect_pushed_blocks(call, plan, copy))
            return
        flat = copy.flat
        # The copy can be used unchanged only if this rank writes exactly the blocks that it sent.
        if plan.has_receivers or copy.routing.reads != plan.routing.writes:
            blocks = self._collect_pushed_blocks(call, plan, copy)
            flat = host_vector(len(staged.vector))
            pack(blocks, flat)
        spread.share = staged._replace(pushed=self._device_io.pin(flat))

    def add_base(self, call: Call, fragment: int, base: Handle[Tensor], spread: Spread) -> None:
        """Like `add_pushed`, but `write` then subtracts the earlier published copy ``base``."""
        plan = self._plans[fragment]
        staged = spread.share
        vector = self.round_like_model(call, fragment, base.share)
        if isinstance(staged, _OnHost):
            spread.share = staged._replace(pushed=plan.as_written(plan.spread_blocks(call, vector)))
        else:
            flat = transfers.spread(call, plan.routing, vector)
            spread.share = staged._replace(pushed=self._device_io.pin(flat))

    def _collect_pushed_blocks(self, call: Call, plan: _Plan, copy: Copy) -> list[Tensor]:
        """Returns the blocks as they were pushed. Blocks that this rank trains are its own copy."""
        # A receiver has made no copy, so it gets the pushed values by way of their owner.
        blocks = plan.spread_blocks(call, self.gather(call, copy)) if plan.has_receivers else {}
        blocks |= transfers.views_of_flat(copy.routing.reads, copy.flat)
        blocks |= transfers.views_of_flat(plan.replicas, copy.replicas)
        if copy.vector is not None:
            blocks |= transfers.views_of_range(plan.routing.reads, self._rank, copy.vector)
        return plan.as_written(blocks)

    def round_like_model(self, call: Call, fragment: int, vector: Tensor) -> Tensor:
        """Returns this rank's range of a published copy, rounded to the model's dtypes, in fp32.

        A push is computed against this, so that the rounding does not count as training.
        """
        plan = self._plans[fragment]
        if plan.is_exact:
            return vector
        routing = plan.routing
        # Only a holder knows whether it has master weights, so it tells the owner each dtype.
        sends = {}
        for owner, blocks in routing.reads.items():
            indices = [_DTYPES.index(self._own.written_dtype(fragment, x.name)) for x in blocks]
            sends[owner] = torch.tensor(indices, dtype=torch.uint8, device="cpu")
        staying = {self._rank: sends.pop(self._rank)} if self._rank in sends else {}
        receives = {
            source: torch.zeros(len(blocks), dtype=torch.uint8, device="cpu")
            for source, blocks in plan.travelling.sources.items()
        }
        call.exchange(sends.items(), receives.items())
        rounded = host_vector(routing.size)
        for source, codes in (receives | staying).items():
            for block, code in zip(routing.sources[source], codes.tolist(), strict=True):
                block.within(rounded).copy_(block.within(vector).to(_DTYPES[code]))
        return rounded

    def plan(self, _: Call, fragment: int, pieces: Sequence[Piece]) -> None:
        """Divides a fragment into the ranks' ranges, and finds the routes of its blocks."""
        self.pieces[fragment] = pieces
        runs = [Run(_box_of(x), self._model.placements[x.tensor]) for x in pieces]
        vector = Vector(runs, self._calls.machines)
        ranges = cut_fragment(fragment, vector.starts[-1], self._calls.world_size)
        ranges = relieve_root(fragment, vector.assign_nearest_owners(ranges))
        self._ranges[fragment] = ranges
        # In these ranges, ``shard`` is the owning rank.
        routing = vector.routing(self._rank, {x.shard: (x.start, x.stop) for x in ranges})
        self._plans[fragment] = _Plan(
            routing=routing,
            travelling=routing.without(self._rank),
            is_exact=all(self._model.specs[x.tensor].dtype in _EXACT_DTYPES for x in pieces),
            replicas=self._replicas_in(routing),
            has_receivers=any(x.placement.sharding.has_receivers for x in runs),
        )

    def _replicas_in(self, routing: Routing) -> Blocks:
        """Returns the blocks that this rank trains, but that another rank sends to their owner."""
        sent = set(keys_of(routing.reads))
        replicas: dict[int, list[Block]] = {}
        for owner, blocks in routing.writes.items():
            for block in blocks:
                if block.key(owner) not in sent and block.name in self._sources:
                    replicas.setdefault(owner, []).append(block)
        return replicas


def _box_of(piece: Piece) -> Box:
    """Returns a piece's start and stop in each dimension. A piece is cut along at most one."""
    box = whole_box(piece.shape)
    return tuple((piece.start, piece.stop) if dim == piece.dim else x for dim, x in enumerate(box))
