"""Receives large updates over several connections, and yields their chunks in order.

An update's header arrives on the main stream and lists its stripes. The sender deals the chunks to
the main stream and the stripes in turn. Reading the streams in the same rotation restores the order
without a buffer.
"""

import asyncio
import copy
import itertools
from collections.abc import AsyncGenerator
from contextlib import aclosing
from typing import Final

from decoupled_diloco.rpc.extra_connections import DownloadStripes, extra_connections
from decoupled_diloco.rpc.stripes import MAX_STRIPES
from decoupled_diloco.rpc.wire import malformed
from decoupled_diloco.v1 import synchronizer_pb2 as pb
from learner_client.transport.grpc import Transport

PATIENCE_S: Final = 2.0
"""Seconds to wait for a stripe's chunk, plus `_SLOWDOWN_FACTOR` times the longest wait so far."""

_SLOWDOWN_FACTOR: Final = 4


async def watch(
    transport: Transport,
    request: pb.WatchRequest | pb.FetchRangeRequest,
    largest_bytes: int,
    max_stripes: int = MAX_STRIPES,
) -> AsyncGenerator[pb.WatchResponse]:
    """Watches or fetches a range, with stripes if they speed up an update of ``largest_bytes``.

    Raises:
        DilocoError: also TRUNCATED if an extra connection is lost in the middle of an update. The
            caller should watch again, which resends that update on one connection.
    """
    main_request = copy.deepcopy(request)
    stripes = DownloadStripes(
        main_request.watcher_id,
        main_request.incarnation if main_request.HasField("incarnation") else None,
    )
    pool = extra_connections(transport)
    if pool and (extras := await pool.choose(largest_bytes, max_stripes)):
        main_request.transfer_id = stripes.transfer_id
        main_request.num_stripes = stripes.open(extras)
    if isinstance(main_request, pb.WatchRequest):
        responses = transport.watch(main_request)
    else:
        responses = transport.fetch_range(main_request)
    async with aclosing(stripes), aclosing(responses):
        async for response in responses:
            # A response may be a placeholder, which names the stripe that carries its chunk.
            yield await stripes.resolve(response)
            if response.header.stripes:
                async with aclosing(_read_in_turns(response.header, responses, stripes)) as chunks:
                    async for chunk in chunks:
                        yield chunk
    stripes.record_success()


async def _read_in_turns(
    header: pb.UpdateHeader, main: AsyncGenerator[pb.WatchResponse], stripes: DownloadStripes
) -> AsyncGenerator[pb.WatchResponse]:
    """Yields the chunks of one update. The caller validates them."""
    loop = asyncio.get_running_loop()
    turns = itertools.cycle([0, *header.stripes])  # 0 is the main stream.
    num_bytes = 0
    longest_wait_s = 0.0
    response: pb.WatchResponse | None
    while num_bytes < header.encoding.payload_bytes:
        began = loop.time()
        if stripe_number := next(turns):
            limit_s = PATIENCE_S + _SLOWDOWN_FACTOR * longest_wait_s
            response = await stripes.take(stripe_number, pb.WatchResponse, limit_s)
        elif (response := await anext(main, None)) is None:
            return  # The caller sees the stream end, and drops the incomplete update.
        if not response.HasField("chunk"):
            raise malformed("a striped update was interrupted by another message")
        longest_wait_s = max(longest_wait_s, loop.time() - began)
        num_bytes = response.chunk.offset_bytes + len(response.chunk.data)
        yield response
    stripes.record_success()
