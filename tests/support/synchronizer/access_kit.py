"""Callers with known identities and no certificates: a channel's purpose names the caller."""

import copy
import re
from collections.abc import AsyncIterator
from typing import Any, NamedTuple

import grpc

from benchmarks.harness.polling import until
from decoupled_diloco.security.credentials import Security
from decoupled_diloco.security.identity import Identity, Proof, parse_principal, unauthenticated
from decoupled_diloco.v1 import admin_pb2_grpc, synchronizer_pb2_grpc
from tests.support.synchronizer.fake_learner import FakeLearner, LoopbackLeader


class CallDetails(NamedTuple):
    """The details of a call, as an interceptor receives them."""

    method: str
    invocation_metadata: tuple[tuple[str, str], ...]


def by_agent(context: grpc.aio.ServicerContext) -> Identity:
    """Identifies a caller by its channel: `fleet.channel("learner/a")` is learner a."""
    agent = dict(context.invocation_metadata()).get("user-agent", "")
    found = re.match(r"decoupled-diloco-(\S+)", agent)
    named = parse_principal(found[1]) if found else None
    if named is None:
        raise unauthenticated("nobody in particular")
    return Identity(*named, Proof.CERTIFICATE)


def as_(fleet: LoopbackLeader, caller: str, security: Security | None = None) -> LoopbackLeader:
    """Returns the same fleet, called under the given identity."""
    called = copy.copy(fleet)
    channel = fleet.channel(caller, security)
    called.stub = synchronizer_pb2_grpc.SynchronizerServiceStub(channel)
    called.admin = admin_pb2_grpc.AdminServiceStub(channel)
    return called


async def seeded(
    fleet: LoopbackLeader, caller: str, learner_id: str, security: Security | None = None
) -> FakeLearner:
    """A learner that has joined, reports, and has seeded the run."""
    learner = FakeLearner(as_(fleet, caller, security), learner_id)
    await learner.join()
    await learner.open()
    await learner.seed()
    await until(lambda: fleet.engine.core.state.seeded)
    return learner


async def once(message: object) -> AsyncIterator[Any]:
    """A stream of one message."""
    yield message


async def read(call: Any) -> None:
    """Reads a stream to its end."""
    async for _ in call:
        pass


async def drained(call: Any) -> None:
    """Reads a stream to its end, message by message."""
    while await call.read() is not grpc.aio.EOF:
        pass
