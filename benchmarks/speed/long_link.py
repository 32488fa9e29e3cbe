"""Throughput of large transfers at 100 ms round trip, on one connection and on several."""

from __future__ import annotations

import asyncio
import tempfile
import time
from collections import defaultdict
from collections.abc import AsyncGenerator, AsyncIterator
from contextlib import AsyncExitStack, aclosing
from pathlib import Path
from typing import Final

import numpy as np

from benchmarks.harness.output import publish
from benchmarks.harness.synchronizer import Synchronizer
from benchmarks.speed.measuring import bars, summary
from benchmarks.speed.wire_stubs import LIMIT_S, PATIENT, until
from decoupled_diloco.codecs import Payload, Stager
from decoupled_diloco.protocol import PROTOCOL_VERSION
from decoupled_diloco.rpc.channel import tune_allocator
from decoupled_diloco.rpc.extra_connections import (
    DIRECT,
)
from decoupled_diloco.v1 import synchronizer_pb2 as pb
from decoupled_diloco.v1 import types_pb2
from diloco_fleet.chaos.network.proxy import Proxies, Way
from diloco_fleet.report.text import markdown_table
from learner_client.sync import striped_watch
from learner_client.sync.push_messages import encode, send
from learner_client.transport import GrpcTransport

ROUND_TRIP_S: Final = 0.1
FRAGMENTS: Final = 3
FRAGMENT_SIZE: Final = 16_000_000
CONNECTIONS: Final = {"one connection": 1, "automatic": 0}
NAME: Final = "learner"

Rates = dict[str, list[float]]
"""Mbit/s of each transfer, by its kind."""


class Client:
    """Sends and receives the payloads of one learner, and times them."""

    def __init__(self, up: GrpcTransport, down: GrpcTransport) -> None:
        self.rates: Rates = defaultdict(list)
        self._up, self._down = up, down
        self._incarnation = types_pb2.Incarnation()
        self._held: dict[int, types_pb2.Version] = {}
        self._outbox: asyncio.Queue[pb.ReportRequest] = asyncio.Queue()

    async def run(self) -> None:
        """Uploads the initial parameters, downloads them, and makes one round per fragment."""
        vector = 1e-3 * np.random.default_rng(0).standard_normal(FRAGMENT_SIZE, np.float32)
        seed, gradient = (encode(vector, x, PROTOCOL_VERSION) for x in ("fp32", "bf16"))
        await self._join()
        for fragment in range(FRAGMENTS):
            header = pb.PushHeader(kind=pb.PUSH_KIND_SEED, fragment=fragment)
            await self._push("initial upload", header, *seed)
        request = pb.WatchRequest(watcher_id=NAME, incarnation=self._incarnation, checks_xxh3=True)
        async with (
            aclosing(striped_watch.watch(self._down, request, 4 * FRAGMENT_SIZE)) as updates,
            aclosing(self._up.report(self._reports())) as messages,
        ):
            for _ in range(FRAGMENTS):
                await self._receive("whole fragment at a join", updates)
            for step in range(1, FRAGMENTS + 1):
                self._report(step)
                pull = await anext(x.pull async for x in messages if x.HasField("pull"))
                header = pb.PushHeader(
                    kind=pb.PUSH_KIND_OUTER_GRADIENT,
                    global_step=pull.global_step,
                    fragment=pull.fragment,
                    base=self._held[pull.fragment],
                    local_step=step,
                    num_tokens=1,
                    num_steps=1,
                )
                await asyncio.gather(
                    self._push("push", header, *gradient), self._receive("update", updates)
                )

    async def _join(self) -> None:
        tensors = [
            types_pb2.TensorSpec(
                name=f"w{i}",
                shape=[FRAGMENT_SIZE],
                dtype="float32",
                role=types_pb2.TENSOR_ROLE_BODY,
            )
            for i in range(FRAGMENTS)
        ]
        request = pb.JoinRequest(
            protocol_version=PROTOCOL_VERSION, learner_id=NAME, request_id=NAME, tensors=tensors
        )
        self._incarnation = (await self._up.join(request)).incarnation

    def _report(self, step: int) -> None:
        known = [self._held[i].global_step for i in range(FRAGMENTS)]
        clock = types_pb2.Clock(own_step=step, known_global_steps=known)
        report = pb.InnerStep(clock=clock, num_tokens=1, num_steps=1)
        self._outbox.put_nowait(pb.ReportRequest(inner_step=report))

    async def _reports(self) -> AsyncIterator[pb.ReportRequest]:
        yield pb.ReportRequest(hello=pb.ReportHello(learner_id=NAME, incarnation=self._incarnation))
        while True:
            yield await self._outbox.get()

    async def _push(
        self, kind: str, header: pb.PushHeader, encoding: types_pb2.Encoding, payload: Payload
    ) -> None:
        incarnation = self._incarnation
        header.MergeFrom(
            pb.PushHeader(
                learner_id=NAME, incarnation=incarnation, term=incarnation.term, encoding=encoding
            )
        )
        began = time.perf_counter()
        answer = await send(self._up, header, payload, 0, striping=DIRECT)
        if answer.outcome != pb.PUSH_OUTCOME_ACCEPTED:
            raise RuntimeError(f"a push was not accepted: {answer}")
        self._record(kind, len(payload), time.perf_counter() - began)

    async def _receive(self, kind: str, updates: AsyncGenerator[pb.WatchResponse, None]) -> None:
        header = await anext(x.header async for x in updates if x.HasField("header"))
        # The header has crossed the link already, which counts as part of the transfer.
        began, num_bytes = time.perf_counter() - ROUND_TRIP_S, header.encoding.payload_bytes
        stager = Stager(num_bytes, header.encoding.digest, num_bytes)
        while not stager.is_whole:
            chunk = (await anext(updates)).chunk
            stager.add(chunk.offset_bytes, chunk.data)
        stager.finish()
        self._held[header.fragment] = header.result
        self._record(kind, num_bytes, time.perf_counter() - began)

    def _record(self, kind: str, num_bytes: int, seconds: float) -> None:
        self.rates[kind].append(8e-6 * num_bytes / seconds)


async def measure(connections: int) -> Rates:
    """Runs one learner against a new synchronizer."""
    async with AsyncExitStack() as stack, asyncio.timeout(LIMIT_S):
        folder = Path(stack.enter_context(tempfile.TemporaryDirectory()))
        flags = ("--num-fragments", str(FRAGMENTS), "--sync-interval", str(FRAGMENTS), *PATIENT)
        leader = Synchronizer(stack, folder, 1, *flags, "--strategy", "balanced", "--quorum", "1")
        await until(lambda: "diloco_inflight_bytes" in str(leader.scrape()))
        proxies, transports = stack.enter_context(Proxies()), []
        for way in (Way.UP, Way.DOWN):
            # The proxy holds 4 MiB per delay. With the whole delay in the payload's direction,
            # that is 4 MiB per round trip, as with TCP's default send buffer.
            link = proxies.link(way, leader.address)
            link.delay(ROUND_TRIP_S, way)
            transports.append(GrpcTransport(link.address, connections=connections))
            stack.push_async_callback(transports[-1].aclose)
        client = Client(*transports)
        await client.run()
    return client.rates


def main() -> None:
    """Measures and publishes."""
    tune_allocator()
    found = {name: asyncio.run(measure(number)) for name, number in CONNECTIONS.items()}
    kinds = list(found["automatic"])
    rows = [[kind, *(summary(rates[kind]) for rates in found.values())] for kind in kinds]
    setup = (
        f"Fragments of {FRAGMENT_SIZE / 1e6:g}M parameters: fp32 when whole, bf16 in a round. The "
        f"project's TCP proxy adds a round trip of {1000 * ROUND_TRIP_S:g} ms and keeps at most "
        "4 MiB in flight per connection. It models neither loss nor congestion control. Times "
        f"include the round trip. Median and range of {FRAGMENTS} transfers."
    )
    markdown = f"{setup}\n\n{markdown_table(['Mbit/s', *found], rows).strip()}\n"
    values = {f"{kind}, {name}": found[name][kind] for kind in kinds for name in found}
    publish("long_link", found, markdown, bars("Mbit/s", values), kind="bench")


if __name__ == "__main__":
    main()
