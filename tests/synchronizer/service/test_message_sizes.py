"""Messages are size-checked before decoding, and rate-limited by their size."""

import asyncio
import contextlib
from collections.abc import AsyncIterator, Callable
from typing import Any

import grpc
import pytest

from benchmarks.harness.polling import until
from decoupled_diloco.codecs import CHUNK_BYTES
from decoupled_diloco.errors import Reason
from decoupled_diloco.v1 import synchronizer_pb2 as pb
from decoupled_diloco.v1 import types_pb2
from synchronizer_server.rpc.access import MAX_BYTES
from tests.support.synchronizer.access_kit import drained
from tests.support.synchronizer.fake_learner import refusal
from tests.support.synchronizer.guarded_kit import guarded

pytestmark = pytest.mark.asyncio


async def saying(*messages: Any) -> AsyncIterator[Any]:
    for message in messages:
        yield message


def large_clock(num_bytes: int) -> types_pb2.Clock:
    """Returns a clock of the given wire size, which is eight times as large in memory."""
    return types_pb2.Clock(known_global_steps=[1] * num_bytes)


@pytest.mark.parametrize("method", ["Report", "Push", "Recover", "Watch", "LeaseData", "Leave"])
async def test_oversized_message_is_refused(method: str) -> None:
    clock = large_clock(2 * 1024 * 1024)
    async with guarded() as served:
        stub = served.stub
        calls: dict[str, Callable[[], Any]] = {
            "Report": lambda: drained(
                stub.Report(saying(pb.ReportRequest(heartbeat=pb.Heartbeat(clock=clock))))
            ),
            "Push": lambda: stub.Push(
                saying(pb.PushRequest(header=pb.PushHeader(learner_id="a", clock=clock)))
            ),
            "Recover": lambda: drained(
                stub.Recover(
                    saying(pb.RecoverRequest(hello=pb.RecoverHello(learner_id="a", clock=clock)))
                )
            ),
            "Watch": lambda: drained(stub.Watch(pb.WatchRequest(clock=clock))),
            "LeaseData": lambda: stub.LeaseData(pb.LeaseDataRequest(clock=clock)),
            "Leave": lambda: stub.Leave(pb.LeaveRequest(clock=clock)),
        }
        error = await refusal(calls[method]())
        assert error.reason is Reason.OVERSIZED
        assert served.refusals.calls[method, "OVERSIZED"] == 1
        assert served.servicer.num_messages == 0


async def test_header_has_a_lower_size_limit_than_a_chunk() -> None:
    header = pb.PushRequest(header=pb.PushHeader(learner_id="a", clock=large_clock(MAX_BYTES)))
    async with guarded() as served:
        assert header.ByteSize() < CHUNK_BYTES
        error = await refusal(served.stub.Push(saying(header)))
        assert error.reason is Reason.OVERSIZED
        assert served.servicer.num_messages == 0


async def test_large_non_chunk_messages_count_by_their_bytes() -> None:
    fat = pb.ReportRequest(heartbeat=pb.Heartbeat(clock=large_clock(400_000)))
    async with guarded(peer_message_rate=60.0) as served:
        flood = served.stub.Report(saying(*[fat] * 4))
        reading = asyncio.ensure_future(drained(flood))
        await until(lambda: served.refusals.num_delayed > 0)
        assert served.servicer.num_messages < 4
        flood.cancel()
        with contextlib.suppress(asyncio.CancelledError, grpc.aio.AioRpcError):
            await reading


async def test_a_name_of_megabytes_does_not_get_into_the_log(
    caplog: pytest.LogCaptureFixture,
) -> None:
    async with guarded() as served:
        error = await refusal(served.stub.Leave(pb.LeaveRequest(learner_id="x" * 400_000)))
        assert error.reason is Reason.IDENTITY_MISMATCH
        assert all(len(text) < 2000 for text in caplog.messages)
