"""A shard's side of the rounds: sums the ranges of pushes, and prepares the result.

The shard decides nothing. All shards get the same commands in the same order and run the same
merge, so they also ask for the same norms in the same order.
"""

import asyncio
import math
from collections import defaultdict
from collections.abc import Awaitable, Callable
from contextlib import nullcontext
from dataclasses import dataclass
from functools import partial

import numpy as np

from decoupled_diloco.fault_points import FaultPoint, reach
from decoupled_diloco.kernels import Doubles, Floats, Sum, Vector
from decoupled_diloco.layout import ranges_of
from decoupled_diloco.outer.optimizer import Measuring
from decoupled_diloco.rpc.wire import check_count, malformed, version_from
from decoupled_diloco.settings import RunSettings
from decoupled_diloco.storage.range_files import Position
from decoupled_diloco.v1 import shard_pb2 as pb
from decoupled_diloco.values.versions import Version
from synchronizer_server.core.events import PushKey
from synchronizer_server.fragments.arrivals import Inbox
from synchronizer_server.fragments.merger import Merged, Merger, ValidatedGradient, norms_of
from synchronizer_server.merge.accumulate import Summands
from synchronizer_server.merge.flattening import may_skip_flattening
from synchronizer_server.runner import Runner
from synchronizer_server.shards.exchange import MatrixExchange
from synchronizer_server.shards.ranges import Ranges


@dataclass(eq=False)
class Rounds:
    """The pushes and sums of one connection to a leader.

    The command methods take effect at once, in the order of the commands, and return the rest of
    their work. They raise MALFORMED for a command that does not fit the earlier ones.

    Attributes:
        ranges: the shard's ranges.
        term: the leader's term.
        runner: runs tensor work.
        send: queues a message to the leader.
        exchange: moves the parts of matrices between the shards.
        inbox: receives the ranges of pushes.
    """

    ranges: Ranges
    settings: RunSettings
    term: int
    runner: Runner
    send: Callable[[pb.ControlResponse], None]
    exchange: MatrixExchange

    def __post_init__(self) -> None:
        self._merger = Merger(self.ranges.layout, self.settings, self.term, self.ranges.share)
        self.inbox = Inbox(self._merger, self.settings, self.runner)
        self._turns: defaultdict[int, asyncio.Lock] = defaultdict(asyncio.Lock)
        self._squares: dict[int, asyncio.Future[bytes]] = {}
        self._summed: dict[int, int] = {}  # the fragment of each sum, by global step

    def _take_valid(self, number: int) -> tuple[PushKey, Vector]:
        arrival, vector = self.inbox.valid(number)
        self.inbox.forget(number)
        return arrival.key, vector

    # -- sums -------------------------------------------------------------------------------------

    def add(self, order: pb.AddRange) -> Awaitable[None]:
        """Adds a validated range to the sum of its round."""
        (_, _, global_step, fragment), vector = self._take_valid(order.push)
        self._check_round(global_step, fragment)
        is_its_round = self._summed.setdefault(global_step, fragment) == fragment
        if not (is_its_round and 0 <= order.weight < math.inf):
            raise malformed("the leader added a range of another fragment, or of an invalid weight")
        momentum = self.ranges.state(fragment).momentum
        shift = None
        if order.HasField("base"):
            base = version_from(order.base)
            shift = self.ranges.shift_from(fragment, base, is_previous=order.base_is_previous)

        def adding() -> Measuring[None]:
            norms = self._merger.norms_from(fragment, order.squares.values)
            if order.summed_weights:
                summands = _summands(order, len(norms))
                self._merger.add_site_sum(global_step, fragment, vector, summands)
                return
            yield from self._merger.add_collectively(
                global_step,
                fragment,
                ValidatedGradient(vector, norms),
                order.weight,
                shift=shift() if shift else None,
                momentum=momentum,
                age=order.age,
            )

        return self._compute(global_step, adding())

    def on_squares(self, squares: pb.Squares) -> None:
        """Passes the squares from all shards to the round's sum, which is waiting for them."""
        if (waiting := self._squares.pop(squares.global_step, None)) is None:
            raise malformed("the leader sent squares that this shard did not ask for")
        waiting.set_result(squares.values)

    def _check_round(self, global_step: int, fragment: int) -> None:
        """Refuses a round that would overwrite the files of the current or an earlier version."""
        position = Position(self.term, check_count(global_step, "a global step"))
        if not (global_step and self.ranges.precedes(fragment, position)):
            raise malformed(f"round {global_step} follows no version of fragment {fragment} here")

    async def _compute[T](self, global_step: int, computation: Measuring[T]) -> T:
        """Runs a computation after the earlier ones of its round, with norms from all shards."""

        def resume(norms: Doubles | None) -> tuple[Sum, Doubles] | StopIteration:
            try:
                wanted = next(computation) if norms is None else computation.send(norms)
            except StopIteration as end:
                return end
            return wanted, wanted.squares()

        async with self._turns[global_step]:
            norms = None
            while isinstance(step := await self.runner.submit(partial(resume, norms)), tuple):
                wanted, own = step
                answer = self._squares[global_step] = asyncio.Future()
                squares = pb.Squares(global_step=global_step, values=own.tobytes())
                self.send(pb.ControlResponse(squares=squares))
                norms = norms_of(wanted.units, await answer)
        result: T = step.value
        return result

    # -- the first phase of a commit --------------------------------------------------------------

    def prepare(self, order: pb.PrepareRange) -> Awaitable[pb.ControlResponse]:
        """Computes the next version of a range, and makes it durable."""
        global_step = order.global_step
        fragment = order.fragment
        self.ranges.num_elements(fragment)
        if order.HasField("seed"):
            key, seed = self._take_valid(order.seed)
            if key.fragment != fragment or not isinstance(seed, np.ndarray):
                raise malformed(
                    f"the leader named another range as the seed of fragment {fragment}"
                )
            return self._prepare(order, seed)
        self._check_round(global_step, fragment)
        if not 0 <= order.damping <= 1:
            raise malformed(f"round {global_step} has a damping of {order.damping}, not 0 to 1")
        if order.WhichOneof("source") is None and self._summed.pop(global_step, None) != fragment:
            raise malformed(f"round {global_step} has no sum of fragment {fragment}")
        return self._prepare(order, None)

    async def _take_sum(self, order: pb.PrepareRange) -> tuple[Floats | Sum, float]:
        """Returns this shard's range of `Merger.take_sum`, and the seconds spent on matrices."""
        summing = self._merger.take_sum_collectively(order.global_step, order.damping or 1.0)
        gradient, work = await self._compute(order.global_step, summing)
        if work is None or order.skips_flattening:
            return gradient, 0.0
        vector = await self.runner.submit(gradient.dense)
        ranges = ranges_of(self.ranges.layout, order.fragment, self.ranges.share.num_shards)
        # Giving up helps only a run that may then merge the round without flattening it.
        may_give_up = may_skip_flattening(self.settings)
        async with self.exchange.while_peers_answer() if may_give_up else nullcontext():
            return vector, await self.exchange.apply(work, order.global_step, ranges, vector)

    async def _prepare(self, order: pb.PrepareRange, seed: Floats | None) -> pb.ControlResponse:
        global_step = order.global_step
        fragment = order.fragment
        gradient: Floats | Sum | None = None
        flattening_s = 0.0
        if order.WhichOneof("source") is None:
            gradient, flattening_s = await self._take_sum(order)
        state = self.ranges.state(fragment)
        version = self.ranges.version(fragment)

        def merge() -> Merged:
            if seed is not None:
                return self._merger.roll_back(0, fragment, seed)
            if order.HasField("roll_back_to"):
                earlier = self.ranges.state_at(fragment, version_from(order.roll_back_to))
                return self._merger.roll_back(global_step, fragment, earlier.published)
            # A gradient that is not finite is skipped, now and whenever the log is replayed.
            logged = np.full_like(state.published, np.nan) if gradient is None else gradient
            base = Version(version.term, version.global_step, state.digest())
            return self._merger.merge(
                global_step,
                fragment,
                base,
                state,
                chosen=order.codec,
                compress=order.compress,
                gradient=logged,
                frozen=() if gradient is None else order.frozen_pieces,
            )

        async with self._turns[global_step]:
            merged = await self.runner.submit(merge)
            if global_step:
                reach(FaultPoint.BEFORE_PERSIST)
            await self.ranges.prepare(fragment, merged)
        if global_step:  # the fragments of the seed share one lock
            self._turns.pop(global_step, None)
            reach(FaultPoint.AFTER_LOG)
        return pb.ControlResponse(
            slab_digests={fragment: merged.state.slab_digests()},
            is_skipped=merged.is_skipped,
            is_whole=merged.entry is None,
            update_bytes=len(merged.update.payload),
            flattening_seconds=flattening_s,
        )


def _summands(order: pb.AddRange, num_units: int) -> Summands:
    """Returns what a command says about a relay's sum. Raises DilocoError MALFORMED."""
    weights = tuple(order.summed_weights)
    if len(order.summed_norms) != 8 * num_units or not all(0 < x < 1e100 for x in weights):
        raise malformed("the leader described a relay's sum with invalid weights or norms")
    return Summands(weights, np.frombuffer(order.summed_norms))
