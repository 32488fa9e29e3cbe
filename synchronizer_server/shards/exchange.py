"""Brings each band of a merged gradient together on one shard, for `OuterOptimizer.matrix`.

Every shard computes from the layout which shard works on which band. A shard first offers its parts
of the other shards' bands. It then fetches the missing parts of its own bands, applies the hook,
and offers the results back. Every shard offers before it fetches, so they cannot deadlock. Nothing
here is durable: any failure ends the group, and the leader collects the round again.
"""

import asyncio
from collections.abc import AsyncGenerator, Callable, Iterator, Sequence
from contextlib import AbstractAsyncContextManager, aclosing
from dataclasses import dataclass
from functools import partial
from typing import Final, NamedTuple

import numpy as np

from decoupled_diloco.codecs import Stager, payload_digest
from decoupled_diloco.errors import DilocoError, Reason
from decoupled_diloco.kernels import Floats, bytes_of
from decoupled_diloco.layout import Range
from decoupled_diloco.outer.bands import Band, choose_workers
from decoupled_diloco.outer.matrices import MatrixWork
from decoupled_diloco.rpc.channel import CONNECT_TIMEOUT_S
from decoupled_diloco.rpc.raw_chunks import raw_messages
from decoupled_diloco.rpc.wire import malformed
from decoupled_diloco.tasks import while_reachable
from decoupled_diloco.v1 import shard_pb2 as pb
from synchronizer_server.shards.ranges import Workers

Responses = AsyncGenerator[pb.ReadResponse]

_REACH_S: Final = 2 * CONNECT_TIMEOUT_S
_CHECK_EVERY_S: Final = 1.0
"""How often a shard makes sure, during a long exchange, that it still reaches the others."""


class _Share(NamedTuple):
    """The range ``own`` of a round's gradient, whose values are ``vector``, fp32 [n]."""

    global_step: int
    ranges: Sequence[Range]
    own: Range
    vector: Floats


@dataclass(eq=False)
class MatrixExchange:
    """One shard's side of the exchange, during one connection to a leader.

    Attributes:
        hello: names this shard and the others.
        workers: run blocking work. Transfers do not wait behind the work on matrices.
        read: calls Read of the shard at an address.
    """

    hello: pb.ShardHello
    workers: Workers
    read: Callable[[str, pb.ReadRequest], Responses]

    def __post_init__(self) -> None:
        # By global step and first element in band order. No shard both lends and returns a part.
        self._offers: dict[tuple[int, int], Floats] = {}
        self._changed = asyncio.Event()
        self._is_closed = False
        self._num_chunks = 0

    def close(self) -> None:
        """Drops the offers, and fails the calls that wait for one."""
        self._is_closed = True
        self._offers.clear()
        self._changed.set()

    async def apply(
        self, work: MatrixWork, global_step: int, ranges: Sequence[Range], vector: Floats
    ) -> float:
        """Applies a round's work in place to this shard's range of the gradient, fp32 [n].

        Returns:
            The seconds that it took.

        Raises:
            DilocoError: UNAVAILABLE if another shard cannot be read; MALFORMED.
        """
        if len(self.hello.addresses) != self.hello.num_shards:
            raise malformed("the leader did not name the other shards; upgrade it")
        clock = asyncio.get_running_loop().time
        began = clock()
        own = next(x for x in ranges if x.shard == self.hello.shard)
        share = _Share(global_step, ranges, own, vector)
        worker_of = choose_workers(work.matrices, work.band_side, ranges)
        num_held = {band: band.part_in(own).num_elements for band in worker_of}
        to_change = [band for band, worker in worker_of.items() if worker == own.shard]
        to_gather = [band for band in to_change if num_held[band] < band.num_elements]
        to_lend = [
            band for band, worker in worker_of.items() if worker != own.shard and num_held[band]
        ]
        for band in to_lend:
            await self._lend(share, band)
        whole = (band for band in to_change if num_held[band] == band.num_elements)
        views = [band.view(vector, own.start) for band in whole]
        try:
            # Bands travel while others are changed, because the threads would otherwise be idle.
            async with asyncio.TaskGroup() as tasks:
                if views:
                    tasks.create_task(self._change(work, views))
                for band in to_lend:
                    tasks.create_task(self._take_back(share, band, worker_of[band]))
                for band in to_gather:
                    values = await self._gather(share, band)
                    tasks.create_task(self._change_and_scatter(work, share, band, values))
        except ExceptionGroup as errors:
            raise errors.exceptions[0] from errors.exceptions[0].__cause__
        return clock() - began

    async def reach_peers(self) -> str:
        """Reads an empty part from every other shard. Returns the first problem, if any."""

        async def reach(shard: int) -> str:
            try:
                async with asyncio.timeout(_REACH_S):
                    await self._fetch(0, Range(shard, 0, 0))
            except DilocoError, TimeoutError:
                return (
                    f"shard {hello.shard} does not reach shard {shard} at {hello.addresses[shard]}"
                    "; let the shards connect to each other at the leader's --shard-addresses"
                )
            return ""

        hello = self.hello
        others = (x for x in range(len(hello.addresses)) if x != hello.shard)
        return next(filter(None, await asyncio.gather(*map(reach, others))), "")

    def while_peers_answer(self) -> AbstractAsyncContextManager[None]:
        """Returns a context that fails a long `apply` once another shard is out of reach."""
        return while_reachable(self._check_peers, _CHECK_EVERY_S)

    async def _check_peers(self) -> None:
        """Raises DilocoError UNAVAILABLE if a shard does not answer, and no part arrives either."""
        num_chunks = self._num_chunks
        if (problem := await self.reach_peers()) and self._num_chunks == num_chunks:
            raise DilocoError(Reason.UNAVAILABLE, problem)

    async def _lend(self, share: _Share, band: Band) -> None:
        """Offers this shard's part of a band to the shard that works on it."""
        part = band.part_in(share.own)
        values = np.empty(part.num_elements, np.float32)
        await self.workers.reads.submit(partial(band.read, share.own, share.vector, values))
        self._offer(share.global_step, part, values)

    async def _gather(self, share: _Share, band: Band) -> Floats:
        """Returns a band, fp32 [rows, columns], from all shards that hold parts of it."""
        values = np.empty((band.rows, band.columns), np.float32)
        for part, into in _parts(band, share.ranges, values):
            if part.shard == share.own.shard:
                await self.workers.reads.submit(partial(band.read, share.own, share.vector, into))
            else:
                fetched = await self._fetch(share.global_step, part)
                await self.workers.reads.submit(partial(np.copyto, into, fetched))
        return values

    async def _change(self, work: MatrixWork, bands: Sequence[Floats]) -> None:
        await self.workers.tensors.submit(partial(work.change, bands))

    async def _change_and_scatter(
        self, work: MatrixWork, share: _Share, band: Band, values: Floats
    ) -> None:
        """Changes a gathered band, and undoes `_gather` with its new values."""
        await self._change(work, [values])
        for part, new in _parts(band, share.ranges, values):
            if part.shard == share.own.shard:
                await self.workers.reads.submit(partial(band.write, share.own, share.vector, new))
            else:
                self._offer(share.global_step, part, new)

    async def _take_back(self, share: _Share, band: Band, worker: int) -> None:
        """Reads the new values of a part that was lent to the shard ``worker``."""
        part = band.part_in(share.own)._replace(shard=worker)
        values = await self._fetch(share.global_step, part)
        await self.workers.reads.submit(partial(band.write, share.own, share.vector, values))

    def _offer(self, global_step: int, part: Range, values: Floats) -> None:
        self._offers[global_step, part.start] = values
        self._changed.set()

    async def _fetch(self, global_step: int, part: Range) -> Floats:
        hello = self.hello
        num_bytes = 4 * part.num_elements
        wanted = pb.GradientPart(group_id=hello.group_id, global_step=global_step, start=part.start)
        wanted.is_probe = not num_bytes
        request = pb.ReadRequest(run_id=hello.run_id, shard=part.shard, gradient=wanted)
        address = hello.addresses[part.shard]
        try:
            async with aclosing(self.read(address, request)) as responses:
                header = await anext(responses, pb.ReadResponse())
                if not header.HasField("file"):
                    raise malformed("its answer has no header")
                stager = Stager(num_bytes, header.file.digest, num_bytes)
                async for response in responses:
                    stager.add(response.chunk.offset_bytes, response.chunk.data)
                    self._num_chunks += 1
            return np.frombuffer(stager.finish(), np.float32)
        except DilocoError as error:
            raise DilocoError(
                Reason.UNAVAILABLE,
                f"cannot read a part of a matrix from shard {part.shard} at {address}: "
                f"{error.message}; with this outer optimizer, the shards must reach each other at "
                "the leader's --shard-addresses",
            ) from error

    async def serve(self, wanted: pb.GradientPart) -> Responses:
        """Sends a part once it is offered. Raises DilocoError UNAVAILABLE."""
        key = wanted.global_step, wanted.start
        while True:
            # A round that is collected again keeps its global step, but may have other pushes.
            if self._is_closed or wanted.group_id != self.hello.group_id:
                raise DilocoError(Reason.UNAVAILABLE, "its connection to the leader has ended")
            if key in self._offers or wanted.is_probe:
                break
            self._changed.clear()
            await self._changed.wait()
        payload = bytes_of(self._offers.pop(key, np.empty(0, np.float32)))
        if wanted.is_probe:  # If it waited for a busy worker, the caller would give this shard up.
            digest = payload_digest(payload)
        else:
            digest = await self.workers.reads.submit(partial(payload_digest, payload))
        yield pb.ReadResponse(file=pb.RangeFile(num_bytes=len(payload), digest=digest))
        for message in raw_messages(pb.ReadResponse, payload):
            yield message


def _parts(band: Band, ranges: Sequence[Range], values: Floats) -> Iterator[tuple[Range, Floats]]:
    """Yields each shard's part of a band, with its view of the contiguous ``values``."""
    for part in map(band.part_in, ranges):
        if part.num_elements:
            offset = part.start - band.ordered_start
            yield part, values.reshape(-1)[offset : offset + part.num_elements]
