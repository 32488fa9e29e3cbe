"""The leader's end of the control stream to one relay.

A link is made when the relay's hello arrives, and `read` then takes its results and heartbeats.
`assign` gives it ranges. It is ready once it has acknowledged the newest assignment, and is
discarded when the stream ends or falls silent.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from contextlib import closing, suppress

from decoupled_diloco.errors import DilocoError, Reason
from decoupled_diloco.rpc.wire import malformed
from decoupled_diloco.v1 import shard_pb2
from decoupled_diloco.v1 import synchronizer_pb2 as pb
from synchronizer_server.shards.links import Commands, SilenceTimer


class RelayLink(Commands):
    """One relay, for as long as its stream lasts.

    Attributes:
        address: where the site's learners reach it.
        info: its latest report.
        run: the fingerprint of the layout that it was given; empty before that.
        assignment: the ranges that it was last assigned.
        is_ready: whether it has acknowledged them.
        heard_at: when its last message came, in the loop's time.
        is_doubted: whether a push has waited for it in vain since then.
        num_fetched: the bytes that it has fetched during this stream.
    """

    def __init__(self, address: str) -> None:
        super().__init__()
        self.address = address
        self.run = ""
        self.info = shard_pb2.ShardInfo()
        self.assignment: shard_pb2.RelayPlace | None = None
        self.is_ready = self.is_doubted = False
        self.heard_at = asyncio.get_running_loop().time()
        self.num_fetched = 0

    def assign(self, assignment: shard_pb2.RelayPlace) -> None:
        """Tells the relay its ranges, unless it knows them."""

        def acknowledged(result: asyncio.Future[shard_pb2.ControlResponse]) -> None:
            # The answer to an assignment that has been replaced meanwhile proves nothing.
            self.is_ready = self.assignment is assignment and not result.result().reason

        if assignment != self.assignment:
            self.assignment = assignment
            self.is_ready = False
            self.ask(shard_pb2.ControlRequest(place=assignment)).add_done_callback(acknowledged)

    async def read(self, requests: AsyncIterator[pb.RelayRequest], limit_s: float) -> DilocoError:
        """Handles the relay's messages, and returns why the stream ended.

        Raises:
            DilocoError: a message is invalid.
        """
        with suppress(TimeoutError):
            async with asyncio.timeout(None) as deadline:
                with closing(SilenceTimer(limit_s, deadline)) as silence:
                    async for request in requests:
                        self._take(request)
                        silence.restart()
            return DilocoError(Reason.UNAVAILABLE, "it ended its stream")
        return DilocoError(Reason.UNAVAILABLE, f"it was silent for {limit_s:g} s")

    def _take(self, request: pb.RelayRequest) -> None:
        if not request.HasField("result"):
            raise malformed("a relay sent a second hello")
        self.heard_at = asyncio.get_running_loop().time()
        self.is_doubted = False
        if request.result.HasField("info"):
            self.info = request.result.info
            self.num_fetched = self.info.bytes_copied
        self.take(request.result)
