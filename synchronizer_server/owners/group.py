"""The owner's side: stages and validates pushes, sums them in order, and serves updates."""

from __future__ import annotations

import asyncio
import time
from collections.abc import AsyncIterator, Callable, Coroutine, Sequence

from decoupled_diloco.codecs import (
    AUTO,
    CHUNK_BYTES,
    Payload,
    chunk_message,
    get_codec,
    iter_chunks,
)
from decoupled_diloco.errors import DilocoError, Reason
from decoupled_diloco.fault_points import FaultPoint, reach
from decoupled_diloco.kernels import bytes_of
from decoupled_diloco.layout import Layout
from decoupled_diloco.rpc.wire import incarnation_from, malformed
from decoupled_diloco.settings import RunSettings
from decoupled_diloco.v1 import owner_pb2, types_pb2
from decoupled_diloco.v1 import synchronizer_pb2 as pb
from synchronizer_server.core.events import PushKey
from synchronizer_server.fragments.merger import Merger
from synchronizer_server.fragments.pending_pushes import PendingPush, PendingPushes
from synchronizer_server.fragments.staging import new_stager, receive, resumption
from synchronizer_server.fragments.updates import FULL_CODEC
from synchronizer_server.owners.pipe import Outbox
from synchronizer_server.rpc.limits import HELLO_S
from synchronizer_server.runner import Runner


class Group:
    """What an owner holds for the life of one stream to a leader; it decides nothing.

    Args:
        layout: the run's layout.
        settings: settings of the run.
        tickets: admits pushes by bytes; empty.
        runner: runs tensor work, in order.
        spawn: runs something beside, whose failure ends the stream.

    Attributes:
        outbox: what the leader is told.
    """

    def __init__(
        self,
        layout: Layout,
        settings: RunSettings,
        pending_pushes: PendingPushes,
        runner: Runner,
        spawn: Callable[[Coroutine[object, object, None]], object],
    ) -> None:
        self.layout, self.settings = layout, settings
        self.outbox = Outbox(owner_pb2.OwnRequest)
        self._pending_pushes, self._runner, self._spawn = pending_pushes, runner, spawn
        self._merger = Merger(layout, settings, term=0)
        self._pushes: dict[int, PendingPush] = {}
        self._expected = asyncio.Event()
        self._updates: dict[int, tuple[bytes, list[pb.WatchResponse]]] = {}

    # -- the leader's orders ---------------------------------------------------------------------

    def obey(self, order: owner_pb2.OwnResponse, payload: Payload) -> None:
        """Carries an order out, or queues its work behind that of the orders before.

        Raises:
            DilocoError: MALFORMED.
        """
        match order.WhichOneof("kind"):
            case "expect" if order.expect.fragment < self.layout.num_fragments:
                self._expect(order.expect)
            case "relay" if order.relay in self._pushes:
                self._whole(self._pushes[order.relay], payload)
            case "add" if order.add.number in self._pushes:
                self._add(order.add, payload)
            case "forget" if order.forget in self._pushes:
                self._settle(order.forget, pb.PUSH_OUTCOME_DROPPED)
            case "finish":
                self._spawn(self._finish(order.finish))
            case "keep":
                self._spawn(self._keep(order.keep, payload))
            case None:
                pass  # a heartbeat
            case kind:
                raise malformed(
                    f"the leader's {kind} message is inconsistent with its earlier ones"
                )

    def close(self) -> None:
        """Ends the pushes under way."""
        for number in list(self._pushes):
            self._settle(number, pb.PUSH_OUTCOME_DROPPED)

    def _expect(self, x: owner_pb2.ExpectPush) -> None:
        key = PushKey(x.learner_id, incarnation_from(x.incarnation), x.global_step, x.fragment)
        transfer = self._pushes[x.number] = self._pending_pushes.take(key, x.encoding)
        transfer.number = x.number
        self._expected.set()
        self._expected = asyncio.Event()

    def _add(self, add: owner_pb2.AddPush, difference: Payload) -> None:
        transfer = self._pushes[add.number]
        key, staged = transfer.key, transfer.vector
        if staged is None:
            raise malformed("the leader accepted a push that this owner has not validated")

        def work() -> None:
            size = self.layout.fragments[key.fragment].num_elements
            shift = get_codec(FULL_CODEC).decode(difference, size) if difference else None
            self._merger.add(key.global_step, key.fragment, staged, add.weight, shift=shift)

        self._spawn(asyncio.wait_for(self._runner.submit(work), None))
        self._settle(add.number, pb.PUSH_OUTCOME_ACCEPTED)

    def _settle(self, number: int, outcome: pb.PushOutcome.ValueType) -> None:
        transfer = self._pushes.pop(number)
        self._pending_pushes.drop(transfer.key)
        transfer.settle(pb.PushResponse(outcome=outcome))

    async def _finish(self, global_step: int) -> None:
        gradient = await self._runner.submit(lambda: self._merger.take_sum(global_step).dense())
        reach(FaultPoint.BEFORE_PERSIST)
        message = owner_pb2.OwnRequest(sum_of=global_step)
        self.outbox.send(message, lambda: bytes_of(gradient))

    async def _keep(self, name: types_pb2.UpdateName, payload: Payload) -> None:
        chunks = enumerate(iter_chunks(payload))
        messages = await asyncio.to_thread(
            lambda: [chunk_message(pb.WatchResponse, i * CHUNK_BYTES, x) for i, x in chunks]
        )
        self._updates[name.fragment] = name.digest, messages
        self.outbox.send(owner_pb2.OwnRequest(kept=name.fragment))

    # -- learners --------------------------------------------------------------------------------

    def chunks_of(self, name: types_pb2.UpdateName) -> Sequence[pb.WatchResponse]:
        """The payload of a fragment's newest update; nothing for any other."""
        digest, messages = self._updates.get(name.fragment, (b"", []))
        return messages if digest == name.digest else ()

    async def push(
        self, key: PushKey, header: pb.PushHeader, requests: AsyncIterator[pb.PushRequest]
    ) -> pb.PushResponse:
        """Takes a payload. Of the answer only RESUME counts: the outcome is the leader's to tell.

        Raises:
            DilocoError: NOT_ASKED where the leader announces no such push; OUT_OF_MEMORY_BUDGET.
        """
        transfer = await self._announced(key, header.encoding)
        try:
            if not transfer.is_whole:
                await self._stage(transfer, header.offset_bytes, requests)
        except DilocoError as error:
            if error.reason is Reason.OUT_OF_MEMORY_BUDGET:
                raise
            if error.reason is not Reason.OFFSET_MISMATCH:
                self._refuse(transfer, error)
        if transfer.is_whole or transfer.answer.done():
            return await asyncio.shield(transfer.answer)
        return resumption(transfer)

    async def _announced(self, key: PushKey, encoding: types_pb2.Encoding) -> PendingPush:
        """Header and payload set out together, and the header's way is longer."""
        try:
            async with asyncio.timeout(HELLO_S):
                while (
                    transfer := self._pending_pushes.find(key)
                ) is None or transfer.encoding != encoding:
                    await self._expected.wait()
        except TimeoutError:
            raise DilocoError(Reason.NOT_ASKED, "the leader has announced no such push") from None
        return transfer

    async def _stage(
        self, transfer: PendingPush, offset: int, requests: AsyncIterator[pb.PushRequest]
    ) -> None:
        key, settings, stager = transfer.key, self.settings, transfer.stager
        if stager is None:
            stager = new_stager(
                self._pending_pushes, self.layout, key, transfer.encoding, settings.codec_up
            )
            self._pending_pushes.stage(transfer, stager)
        if offset != stager.num_bytes:
            return
        began = time.monotonic()
        try:
            await receive(transfer, requests, progressed=lambda _: None)
        finally:
            if AUTO in (settings.codec_up, settings.codec_down):
                measured = owner_pb2.LinkMeasured(
                    learner_id=key.learner_id,
                    num_bytes=stager.num_bytes - offset,
                    seconds=time.monotonic() - began,
                )
                self.outbox.send(owner_pb2.OwnRequest(measured=measured))
        if stager.num_bytes == transfer.encoding.payload_bytes:
            self._whole(transfer, stager.finish())

    def _whole(self, transfer: PendingPush, payload: Payload) -> None:
        """Of a payload that comes both directly and through the leader, the first one counts."""
        if not transfer.is_whole and not transfer.answer.done():
            transfer.is_whole = True
            self._spawn(self._check(transfer, payload))

    async def _check(self, transfer: PendingPush, payload: Payload) -> None:
        try:
            transfer.vector, norm = await self._runner.submit(
                lambda: self._merger.decode(transfer.encoding.codec, payload, transfer.key.fragment)
            )
        except DilocoError as error:
            self._refuse(transfer, error)
        else:
            checked = owner_pb2.PushChecked(number=transfer.number, norm=norm)
            self.outbox.send(owner_pb2.OwnRequest(checked=checked))

    def _refuse(self, transfer: PendingPush, error: DilocoError) -> None:
        transfer.is_whole = True
        checked = owner_pb2.PushChecked(
            number=transfer.number, reason=error.reason, message=error.message
        )
        self.outbox.send(owner_pb2.OwnRequest(checked=checked))
