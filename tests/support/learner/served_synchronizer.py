"""A scripted synchronizer behind a real port of the loopback interface."""

import asyncio
import contextlib
import itertools
import threading
from collections.abc import Iterator
from unittest import mock

import grpc.aio

from benchmarks.harness.polling import until
from decoupled_diloco.rpc.channel import add_port, server_options
from decoupled_diloco.security.credentials import PLAINTEXT, Security
from decoupled_diloco.v1 import admin_pb2_grpc, synchronizer_pb2, synchronizer_pb2_grpc
from learner_client import Learner
from tests.support.learner.scripted_synchronizer import ScriptedSynchronizer
from tests.support.run_settings import run_settings


class Served:
    """A scripted synchronizer behind a real port, in a thread of its own."""

    def __init__(self, service: ScriptedSynchronizer, security: Security = PLAINTEXT) -> None:
        self.service = service
        self.security = security
        self.address = ""
        self._ready = threading.Event()
        self._thread = threading.Thread(target=lambda: asyncio.run(self._serve()), daemon=True)

    def start(self) -> None:
        self._thread.start()
        assert self._ready.wait(20)

    def stop(self) -> None:
        self.loop.call_soon_threadsafe(self._ended.set)
        self._thread.join(20)

    def do(self, action) -> None:
        """Does something in the server's loop, and waits for it."""

        async def run() -> None:
            action()

        asyncio.run_coroutine_threadsafe(run(), self.loop).result(20)

    def wait(self, condition, timeout_s: float = 20.0) -> None:
        asyncio.run(until(condition, timeout_s=timeout_s))

    def away(self) -> None:
        """Stops the server; its port is refused from then on."""
        asyncio.run_coroutine_threadsafe(self._server.stop(0), self.loop).result(20)

    def back(self) -> None:
        """Starts a server on the same port."""
        self.service.wires.clear()
        asyncio.run_coroutine_threadsafe(self._start(self.address), self.loop).result(20)

    def wait_until_reconnected(self, learner: Learner, timeout_s: float = 20.0) -> None:
        """Waits until a learner is online for good after `back`.

        Its two connections return at different times. In between, one stream may bring it online,
        and the other's refusal ends both.
        """
        wires = self.service.wires
        self.wait(lambda: {"report", "watch"} <= {x.split()[0] for x in wires}, timeout_s)
        self.wait(lambda: learner.status.online, timeout_s)

    async def _start(self, address: str) -> None:
        self._server = grpc.aio.server(options=server_options())
        synchronizer_pb2_grpc.add_SynchronizerServiceServicer_to_server(self.service, self._server)
        admin_pb2_grpc.add_AdminServiceServicer_to_server(self.service, self._server)
        port = add_port(self._server, address, self.security)
        await self._server.start()
        self.address = f"127.0.0.1:{port}"

    async def _serve(self) -> None:
        self.loop = asyncio.get_running_loop()
        self._ended = asyncio.Event()
        await self._start("127.0.0.1:0")
        self._ready.set()
        await self._ended.wait()
        await self._server.stop(0)


@contextlib.contextmanager
def served(security: Security = PLAINTEXT, **settings) -> Iterator[Served]:
    defaults = {"num_fragments": 3, "overlap": 1, "codec_up": "fp32"}
    running = Served(ScriptedSynchronizer(run_settings(**(defaults | settings))), security)
    running.start()
    try:
        yield running
    finally:
        running.stop()


def grant(request, **lease) -> synchronizer_pb2.LeaseDataResponse:
    """Answers a request's only wish with one lease."""
    [wish] = request.wishes
    granted = synchronizer_pb2.SourceLeases(source=wish.source, leases=[lease])
    return synchronizer_pb2.LeaseDataResponse(granted=[granted])


@contextlib.contextmanager
def served_with_leases(length: int) -> Iterator[Served]:
    """Leases whole epochs of this many samples, and merges nothing."""
    epochs = itertools.count()

    async def lease(_service, request, _context):
        epoch = next(epochs)
        return grant(request, lease_id=epoch + 1, epoch=epoch, stop=length)

    with (
        mock.patch.object(ScriptedSynchronizer, "LeaseData", lease),
        served(num_learners=3, data_mode="leases", data_length=length) as running,
    ):
        yield running
