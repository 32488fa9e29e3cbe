"""Brings each matrix of a merged gradient together on one shard, for `OuterOptimizer.matrix`.

The shards of a round move from their ranges to ranges that cut no matrix, and back. Each computes
both from the layout, offers the parts that others need, and reads those that it lacks. Nothing here
is durable: any failure ends the group, and the leader collects the round again.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator, Callable, Iterator, Sequence
from contextlib import aclosing
from functools import partial
from typing import Final, NamedTuple

import numpy as np

from decoupled_diloco.codecs import Stager, iter_chunks, payload_digest
from decoupled_diloco.errors import DilocoError, Reason
from decoupled_diloco.kernels import Floats, bytes_of
from decoupled_diloco.layout import Range
from decoupled_diloco.outer.matrices import MatrixWork
from decoupled_diloco.rpc.channel import CONNECT_TIMEOUT_S
from decoupled_diloco.rpc.raw_chunks import raw_message
from decoupled_diloco.rpc.wire import malformed
from decoupled_diloco.v1 import shard_pb2 as pb
from synchronizer_server.shards.ranges import Workers

Responses = AsyncGenerator[pb.ReadResponse, None]

_REACH_S: Final = 2 * CONNECT_TIMEOUT_S


class _Spread(NamedTuple):
    """A fragment's gradient over the shards, of which this one has ``vector``, fp32 [n]."""

    ranges: Sequence[Range]
    own: Range
    vector: Floats

    def parts(self, others: Sequence[Range]) -> Iterator[tuple[Range, Floats]]:
        """Yields the overlap of the own range with each of some others, and a view of it."""
        own = self.own
        for other in others:
            part = Range(other.shard, max(own.start, other.start), min(own.stop, other.stop))
            if part.num_elements > 0:
                yield part, self.vector[part.start - own.start : part.stop - own.start]


class MatrixExchange:
    """One shard's side of the exchange, during one connection to a leader.

    Args:
        hello: names this shard and the others.
        workers: run blocking work. Transfers do not wait behind the work on matrices.
        read: calls Read of the shard at an address.
    """

    def __init__(
        self,
        hello: pb.ShardHello,
        workers: Workers,
        read: Callable[[str, pb.ReadRequest], Responses],
    ) -> None:
        self._hello, self._workers, self._read = hello, workers, read
        # By global step and first element. A shard offers an element in only one of the two moves.
        self._offers: dict[tuple[int, int], Floats] = {}
        self._changed = asyncio.Event()
        self._is_closed = False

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
        if len(self._hello.addresses) != self._hello.num_shards:
            raise malformed("the leader did not name the other shards; upgrade it")
        clock = asyncio.get_running_loop().time
        began = clock()
        index = [x.shard for x in ranges].index(self._hello.shard)
        aligned = work.aligned(ranges)
        usual = _Spread(ranges, ranges[index], vector)
        whole = _Spread(aligned, aligned[index], np.empty(aligned[index].num_elements, np.float32))
        await self._move(global_step, usual, whole)
        await self._workers.tensors.submit(partial(work.apply, whole.vector, whole.own.start))
        await self._move(global_step, whole, usual)
        return clock() - began

    async def reach_peers(self) -> str:
        """Reads an empty part from every other shard. Returns the first problem, if any."""

        async def reach(shard: int) -> str:
            try:
                async with asyncio.timeout(_REACH_S):
                    await self._fetch(0, Range(shard, 0, 0))
            except (DilocoError, TimeoutError):
                return (
                    f"shard {hello.shard} does not reach shard {shard} at {hello.addresses[shard]}"
                    "; let the shards connect to each other at the leader's --shard-addresses"
                )
            return ""

        hello = self._hello
        others = (x for x in range(len(hello.addresses)) if x != hello.shard)
        return next(filter(None, await asyncio.gather(*map(reach, others))), "")

    async def _move(self, global_step: int, source: _Spread, target: _Spread) -> None:
        for part, values in source.parts(target.ranges):
            self._offers[global_step, part.start] = values
        self._changed.set()
        for part, into in target.parts(source.ranges):
            if part.shard == self._hello.shard:
                values = self._offers.pop((global_step, part.start))
            else:
                values = await self._fetch(global_step, part)
            await self._workers.reads.submit(partial(np.copyto, into, values))

    async def _fetch(self, global_step: int, part: Range) -> Floats:
        hello, num_bytes = self._hello, 4 * part.num_elements
        wanted = pb.GradientPart(group_id=hello.group_id, global_step=global_step, start=part.start)
        wanted.is_probe = not num_bytes
        request = pb.ReadRequest(run_id=hello.run_id, shard=part.shard, gradient=wanted)
        address = hello.addresses[part.shard]
        try:
            async with aclosing(self._read(address, request)) as responses:
                header = await anext(responses, pb.ReadResponse())
                if not header.HasField("file"):
                    raise malformed("its answer has no header")
                stager = Stager(num_bytes, header.file.digest, num_bytes)
                async for response in responses:
                    stager.add(response.chunk.offset_bytes, response.chunk.data)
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
            if self._is_closed or wanted.group_id != self._hello.group_id:
                raise DilocoError(Reason.UNAVAILABLE, "its connection to the leader has ended")
            if key in self._offers or wanted.is_probe:
                break
            self._changed.clear()
            await self._changed.wait()
        payload = bytes_of(self._offers.pop(key, np.empty(0, np.float32)))
        digest = await self._workers.reads.submit(partial(payload_digest, payload))
        yield pb.ReadResponse(file=pb.RangeFile(num_bytes=len(payload), digest=digest))
        offset = 0
        for data in iter_chunks(payload):
            yield raw_message(pb.ReadResponse, offset, data)
            offset += len(data)
