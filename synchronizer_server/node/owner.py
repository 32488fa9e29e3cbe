"""A fragment owner's process: finds the leader, serves fragments for it, and reconnects."""

from __future__ import annotations

import asyncio
import dataclasses
import ipaddress
import itertools
import logging
from collections.abc import AsyncIterator
from contextlib import suppress
from typing import Final, NoReturn

import grpc.aio

from decoupled_diloco.errors import DilocoError, Reason, UsageError
from decoupled_diloco.kernels import this_platform
from decoupled_diloco.layout import Layout, layout_in
from decoupled_diloco.rpc.channel import (
    MAX_LISTING_MESSAGE_BYTES,
    Address,
    check_target,
    error_from_rpc,
    open_channel,
    parse_address,
)
from decoupled_diloco.rpc.claims import claim_from
from decoupled_diloco.rpc.settings_proto import settings_from_proto
from decoupled_diloco.rpc.wire import tensors_from
from decoupled_diloco.security.handshake import Examiner
from decoupled_diloco.settings import RunSettings
from decoupled_diloco.telemetry.logs import StartUp
from decoupled_diloco.v1 import owner_pb2 as pb
from decoupled_diloco.v1 import owner_pb2_grpc, synchronizer_pb2_grpc
from synchronizer_server.election.authentication import new_nonce
from synchronizer_server.fragments.pending_pushes import PendingPushes
from synchronizer_server.node.ports import Ports
from synchronizer_server.owners.group import Group
from synchronizer_server.owners.pipe import handshake_of, read, read_whole
from synchronizer_server.rpc.limits import HELLO_S
from synchronizer_server.rpc.refusals import Refusals
from synchronizer_server.runner import Runner
from synchronizer_server.service.group import GroupService
from synchronizer_server.settings import ServerSettings

logger = logging.getLogger(__name__)

Call = grpc.aio.StreamStreamCall[pb.OwnRequest, pb.OwnResponse]

RETRY_S: Final = 0.5
_PORT_SIZING: Final = RunSettings(num_learners=2000)
"""Sizes the port's limits, because the port opens before the run's settings are known."""
_USUAL: Final = frozenset({Reason.NOT_LEADING, Reason.STARTING, Reason.DRAINING})
_FATAL: Final = frozenset({Reason.BAD_CLAIM, Reason.CONFIG_CONFLICT, Reason.PERMISSION_DENIED})
"""Errors that retrying cannot fix."""


class OwnerProcess:
    """Serves the fragments that the leader assigns to it. Stores nothing on disk.

    Args:
        settings: settings of this process.
        key: the secret of the run's synchronizers.
        runner: runs tensor work.

    Attributes:
        address: the address that learners connect to.
        service: the gRPC service for learners.

    Raises:
        UsageError: CONFIG_CONFLICT, CONFIG_INVALID, PORT_IN_USE.
    """

    def __init__(self, settings: ServerSettings, key: bytes, runner: Runner) -> None:
        self._settings, self._key, self._runner = settings, key, runner
        self._security = settings.security()
        self._security.channel_credentials()
        for peer in settings.peer_addresses:
            check_target(peer, self._security)
        host = _advertised_host(settings)
        refusals = Refusals()
        self.service = GroupService(refusals)
        self._ports = Ports(settings, _PORT_SIZING, self._security, refusals)
        synchronizer_pb2_grpc.add_SynchronizerServiceServicer_to_server(
            self.service, self._ports.server
        )
        self.address = settings.advertise or str(Address(host, self._ports.port))
        self._last_logged: dict[str, tuple[Reason, int]] = {}
        self._start_up = StartUp()

    async def run(self) -> None:
        """Serves until cancelled.

        Raises:
            DilocoError: if the leader permanently rejects this owner.
        """
        await self._ports.start()
        try:
            await self._ports.set_health(serving=True)
            for peer in itertools.cycle(self._settings.peer_addresses):
                error = await self._work_for(peer)
                if error.reason in _FATAL:
                    raise DilocoError(error.reason, f"{peer}: {error.message}")
                is_usual = error.reason in _USUAL
                level = logging.INFO if is_usual else self._start_up.level(error.reason)
                if self._last_logged.get(peer) != (error.reason, level):
                    self._last_logged[peer] = error.reason, level
                    logger.log(level, "waiting for a leader; %s: %s", peer, error)
                await asyncio.sleep(RETRY_S)
        finally:
            await self._ports.stop()

    async def _work_for(self, peer: str) -> DilocoError:
        """Serves fragments for ``peer`` and returns the error that ended the stream."""
        await self._runner.submit(lambda: None)  # do not reconnect while earlier work hangs
        channel = open_channel(
            peer, "owner", self._security, receive_bytes=MAX_LISTING_MESSAGE_BYTES
        )
        try:
            await self._stream(peer, owner_pb2_grpc.OwnerServiceStub(channel).Own())
        except* (grpc.aio.AioRpcError, DilocoError) as errors:
            first = errors.exceptions[0]
            if isinstance(first, DilocoError):
                # Copy the error: its traceback references the call, which would keep the channel
                # reconnecting even after it is closed.
                failed = DilocoError(first.reason, first.message)
            elif isinstance(first, grpc.aio.AioRpcError):
                failed = error_from_rpc(first)
        finally:
            await channel.close()
        return await Examiner(parse_address(peer), self._security).explain(failed)

    async def _stream(self, peer: str, call: Call) -> NoReturn:
        orders = aiter(call)
        layout, run = await self._greet(call, orders)
        logger.info("serving fragments of run %s for %s, at %s", run.run_id, peer, self.address)
        self._last_logged.clear()
        self._start_up.end()
        pending_pushes = PendingPushes(
            self._settings.max_staged_mb << 20, self._settings.max_peer_mb << 20
        )
        async with asyncio.TaskGroup() as tasks:
            group = Group(layout, run, pending_pushes, self._runner, tasks.create_task)
            tasks.create_task(_write(call, group.outbox.messages(run.lease_timeout_s)))
            tasks.create_task(self._watch_runner(run))
            self.service.group = group
            try:
                while True:
                    group.obey(*await read_whole(orders, run.lease_timeout_s, layout))
            finally:
                self.service.group = None
                group.close()

    async def _greet(
        self, call: Call, orders: AsyncIterator[pb.OwnResponse]
    ) -> tuple[Layout, RunSettings]:
        challenge = (await read(orders, HELLO_S)).challenge
        hello = pb.OwnerHello(address=self.address, nonce=new_nonce(), platform=this_platform())
        handshake = handshake_of(claim_from(challenge.claim), challenge.nonce, hello)
        hello.proof = handshake.standby_signature(self._key)
        with suppress(*_CALL_IS_OVER):
            await call.write(pb.OwnRequest(hello=hello))
        run = (await read(orders, HELLO_S)).run
        if not handshake.proves_leader(run.proof, self._key):
            raise DilocoError(Reason.BAD_CLAIM, "the leader has another key; check --key-file")
        return await asyncio.to_thread(_run_from, run)

    async def _watch_runner(self, run: RunSettings) -> None:
        """Fails if tensor work hangs, which the event loop's heartbeats would not reveal."""
        while True:
            await asyncio.sleep(run.lease_timeout_s)
            turn = self._runner.submit(lambda: None)
            if not (await asyncio.wait([turn], timeout=run.push_timeout_s))[0]:
                raise DilocoError(Reason.NO_PROGRESS, "the tensor work of this owner is stuck")


_CALL_IS_OVER: Final = (asyncio.InvalidStateError, grpc.aio.AioRpcError)
"""Errors of a write to a finished call. The next read reports the cause."""


async def _write(call: Call, messages: AsyncIterator[pb.OwnRequest]) -> None:
    with suppress(*_CALL_IS_OVER):
        async for message in messages:
            await call.write(message)


def _run_from(run: pb.OwnerRun) -> tuple[Layout, RunSettings]:
    settings = dataclasses.replace(
        settings_from_proto(run.settings),
        merge=run.merge,
        granularity=run.granularity,
        max_outer_gradient_norm=run.max_outer_gradient_norm,
    )
    layout = layout_in(settings, tensors_from(run.tensors))
    if layout.fingerprint != run.layout_fingerprint:
        why = "this owner splits the model into other fragments; run the same release as the leader"
        raise DilocoError(Reason.CONFIG_CONFLICT, why)
    return layout, settings


def _advertised_host(settings: ServerSettings) -> str:
    host = parse_address(settings.advertise or settings.address).host
    try:
        is_everywhere = ipaddress.ip_address(host).is_unspecified
    except ValueError:
        return host
    if is_everywhere:
        why = f"learners cannot connect to {host}; give this owner's address with --advertise"
        raise UsageError(Reason.CONFIG_CONFLICT, why)
    return host
