"""Authenticates an owner, admits it to the pool and handles its messages."""

from __future__ import annotations

import asyncio
import logging
import math
from collections.abc import AsyncGenerator, AsyncIterator

from google.protobuf.message import DecodeError

from decoupled_diloco.codecs import Payload
from decoupled_diloco.errors import DilocoError, Reason, reason_of
from decoupled_diloco.layout import Layout
from decoupled_diloco.rpc.channel import parse_address
from decoupled_diloco.rpc.settings_proto import settings_to_proto
from decoupled_diloco.rpc.wire import malformed, tensors_to
from decoupled_diloco.v1 import owner_pb2 as pb
from synchronizer_server.core import events as ev
from synchronizer_server.election.authentication import new_nonce
from synchronizer_server.leader.engine import Engine
from synchronizer_server.leader.owners import Owner
from synchronizer_server.owners.pipe import handshake_of, read_whole
from synchronizer_server.rpc.convert import check_id, one_line

logger = logging.getLogger(__name__)

Requests = AsyncIterator[pb.OwnRequest]


async def serve_owner(
    engine: Engine, key: bytes, requests: Requests
) -> AsyncGenerator[pb.OwnResponse, None]:
    """Yields the leader's messages to one owner, beginning with the HMAC challenge."""
    if not key:
        why = "this synchronizer accepts no owners; start it with the owner's --key-file"
        raise DilocoError(Reason.CONFIG_CONFLICT, why)
    nonce = new_nonce()
    yield pb.OwnResponse(challenge=pb.OwnerChallenge(claim=engine.claim(), nonce=nonce))
    hello = (await engine.limits.first("own", requests) or pb.OwnRequest()).hello
    handshake = handshake_of(engine.deps.claim, nonce, hello)
    if not handshake.proves_standby(hello.proof, key):
        error = DilocoError(
            Reason.BAD_CLAIM, "this owner has a different key from the leader; check its --key-file"
        )
        engine.deps.refusals.refused("Own", error, "an owner")
        raise error
    engine.deps.settings.check_owners()
    if engine.closed:
        raise engine.close_error
    if (layout := engine.layout) is None:
        raise DilocoError(Reason.STARTING, "no learner has joined with a model yet")
    owner = engine.owners.admit(str(parse_address(check_id(hello.address, "address"))))
    if not hello.platform.kernels:
        logger.warning("owner %s runs an earlier release: a replay may diverge", owner.address)
    owner.outbox.send(
        pb.OwnResponse(run=_run_message(engine, layout, handshake.leader_signature(key)))
    )
    listening = engine.spawn(_listen(engine, layout, owner, requests))
    try:
        async for message in owner.outbox.messages(engine.deps.settings.lease_timeout_s):
            yield message
    finally:
        listening.cancel()
        engine.owners.lose(owner, DilocoError(Reason.UNAVAILABLE, "the stream has ended"))


def _run_message(engine: Engine, layout: Layout, proof: bytes) -> pb.OwnerRun:
    settings = engine.deps.settings
    return pb.OwnerRun(
        proof=proof,
        settings=settings_to_proto(settings),
        tensors=tensors_to(layout.tensors),
        layout_fingerprint=layout.fingerprint,
        merge=settings.merge,
        granularity=settings.granularity,
        max_outer_gradient_norm=settings.max_outer_gradient_norm,
    )


async def _listen(engine: Engine, layout: Layout, owner: Owner, requests: Requests) -> None:
    """Handles an owner's messages until it times out or sends an invalid one."""
    timeout_s = engine.deps.settings.lease_timeout_s
    try:
        while True:
            await _on_message(engine, owner, *await read_whole(requests, timeout_s, layout))
    except DilocoError as error:
        engine.owners.lose(owner, error)
    except DecodeError:
        engine.owners.lose(owner, malformed("the message cannot be decoded as protobuf"))


async def _on_message(
    engine: Engine, owner: Owner, message: pb.OwnRequest, payload: Payload
) -> None:
    match message.WhichOneof("kind"):
        case "checked":
            _on_checked(engine, owner, message.checked)
        case "measured":
            x = message.measured
            if engine.core.state.roster.find(x.learner_id) and 0 < x.seconds < math.inf:
                engine.rounds.codecs.observe(x.learner_id, x.num_bytes, x.seconds)
        case "sum_of":
            await _on_sum(engine, owner, message.sum_of, payload)
        case "kept" if message.kept in owner.keeping:
            owner.keeping.pop(message.kept).set_result(None)
        case None:
            pass  # a heartbeat
        case kind:
            raise malformed(f"an owner sent an unexpected {kind} message")


def _on_checked(engine: Engine, owner: Owner, checked: pb.PushChecked) -> None:
    transfer = owner.pushes.get(checked.number)
    if transfer is None:
        return  # the push was dropped in the meantime
    if checked.reason:
        reason, text = reason_of(checked.reason), one_line(checked.message)
        engine.handle(ev.PushFailed(key=transfer.key, reason=reason, message=text, refused=True))
    elif 0 <= checked.norm < math.inf:
        engine.handle(ev.PushStaged(key=transfer.key, norm=checked.norm))
    else:
        raise malformed(f"an owner reported an invalid norm of {checked.norm}")


async def _on_sum(engine: Engine, owner: Owner, global_step: int, payload: Payload) -> None:
    remote = engine.owners.sum_of(global_step)
    if remote is None or remote.owner is not owner or not remote.is_full:
        raise malformed(f"the leader did not request the sum of round {global_step}")
    gradient = await asyncio.to_thread(engine.merger.decode_seed, payload, remote.fragment)
    engine.owners.arrived(global_step, remote, gradient)
