"""Hand-made requests and streams for a leader on loopback."""

import asyncio
import contextlib
from collections.abc import AsyncIterator

import grpc

from decoupled_diloco.errors import DilocoError
from decoupled_diloco.rpc.channel import error_from_rpc
from decoupled_diloco.v1 import admin_pb2
from decoupled_diloco.v1 import synchronizer_pb2 as pb
from decoupled_diloco.v1.probe_pb2 import ProbeRequest
from decoupled_diloco.v1.probe_pb2_grpc import ProbeServiceStub
from tests.support.synchronizer.access_kit import by_agent
from tests.support.synchronizer.fake_learner import FakeLearner, serving


def request_of(learner: FakeLearner, request_id: str) -> pb.LeaseDataRequest:
    return pb.LeaseDataRequest(
        learner_id=learner.learner_id, incarnation=learner.incarnation, request_id=request_id
    )


def wish_for(learner: FakeLearner, *sources: pb.DataSource) -> pb.LeaseDataRequest:
    request = request_of(learner, "1")
    request.wishes.extend(pb.LeaseWish(source=x, num_samples=3) for x in sources)
    return request


WEB = pb.DataSource(name="web", length=50, seed="7")


def record_evaluation(fleet, global_step, term=1, **values):
    request = admin_pb2.RecordEvaluationRequest(term=term, global_step=global_step, values=values)
    return fleet.admin.RecordEvaluation(request, timeout=30)


async def train_rounds(fleet, learner, num_rounds):
    for _ in range(num_rounds):
        wanted = fleet.committed + 1
        await learner.turn()
        await fleet.committed_is(wanted)


async def train_with(fleet, learner, losses):
    """One round for each loss."""
    for loss in losses:
        wanted = fleet.committed + 1
        await learner.step(loss=loss)
        await learner.push(await learner.expect("pull"))
        await fleet.committed_is(wanted)


async def silence() -> AsyncIterator[object]:
    """A request stream that never yields a message."""
    await asyncio.Event().wait()
    yield None


async def ends(call: grpc.aio.Call) -> DilocoError:
    """Reads a stream to its end and returns its error."""
    try:
        if isinstance(call, grpc.aio.StreamUnaryCall):
            await call
        else:
            async for _ in call:
                pass
    except grpc.aio.AioRpcError as error:
        return error_from_rpc(error)
    raise AssertionError("ended well")


@contextlib.asynccontextmanager
async def probe_streams():
    """Yields a function that opens a probe stream as a learner."""
    async with serving(identify=by_agent) as fleet, contextlib.AsyncExitStack() as stack:

        def of(name):
            channel = fleet.channel(f"learner/{name}")
            stack.push_async_callback(channel.close)
            return ProbeServiceStub(channel).Probe()

        yield of


async def ask(call, request=None):
    await call.write(request or ProbeRequest())
    return await call.read()
