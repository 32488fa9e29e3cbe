"""Learners that are only their messages: no model, prepared payloads, updates unread.

Those of `benchmarks.load.stubs` run the whole library, which a machine cannot do a thousand times,
or for 100M parameters, beside the synchronizer that is measured.
"""

import asyncio
import functools
import math
import time
from collections import Counter
from collections.abc import AsyncIterator, Awaitable, Callable, Coroutine, Sequence
from contextlib import aclosing, asynccontextmanager
from functools import cache, partial
from typing import Final

import numpy as np

from benchmarks.harness import polling
from benchmarks.load.stubs import TOKENS_PER_STEP
from decoupled_diloco.codecs import MAX_CHUNK_BYTES, Payload, agreed_chunk_bytes
from decoupled_diloco.errors import DilocoError, Reason
from decoupled_diloco.layout import Fragment, Layout, TensorSpec, layout_in
from decoupled_diloco.protocol import PROTOCOL_VERSION
from decoupled_diloco.rpc.range_updates import range_request
from decoupled_diloco.rpc.settings_proto import settings_from_proto
from decoupled_diloco.rpc.wire import tensors_to, version_from
from decoupled_diloco.tasks import cancel
from decoupled_diloco.v1 import synchronizer_pb2 as pb
from decoupled_diloco.v1 import types_pb2
from learner_client.sync.push_messages import Ranges, encode, encode_for, ranges_at
from learner_client.sync.routes import Routes
from learner_client.sync.uplink import Upload
from learner_client.transport.grpc import GrpcTransport

Encoded = tuple[types_pb2.Encoding, Payload | Ranges]

LIMIT_S: Final = 120.0
_AT_ONCE: Final = 50
_GOLDEN: Final = 0.618034
"""Its multiples spread any number of stubs evenly over a step."""


# Faster polling would take CPU time from the processes that are measured.
until = functools.partial(polling.until, timeout_s=LIMIT_S, poll_s=0.02)


async def _insisting[T](call: Callable[[], Awaitable[T]]) -> T:
    """Calls again while the server starts, or is too busy to take the call."""
    limit = time.monotonic() + LIMIT_S
    while True:
        try:
            return await call()
        except DilocoError as error:
            may_pass = error.reason in {Reason.UNAVAILABLE, Reason.STARTING}
            if not may_pass or time.monotonic() > limit:
                raise
        await asyncio.sleep(0.1)


def equal_tensors(count: int, size: int) -> list[TensorSpec]:
    """Returns a model of ``count`` vectors with ``size`` elements each."""
    return [TensorSpec(name=f"w{i}", shape=(size,), dtype="float32") for i in range(count)]


def prepare(layout: Layout, shards: Sequence[str], codec: str, seed: int) -> list[Encoded]:
    """Encodes noise for each fragment. Its values do not depend on the number of shards.

    Every fragment is a prefix of one vector, so ranges with equal bounds share their payload.
    """
    largest = max(x.num_elements for x in layout.fragments)
    noise = np.random.default_rng(seed).standard_normal(largest, dtype=np.float32)
    noise *= 1e-3

    @cache
    def encoded(start: int, stop: int) -> tuple[types_pb2.Encoding, Payload]:
        return encode(noise[start:stop], codec)

    def of(fragment: Fragment) -> Encoded:
        return encode_for(
            shards, fragment, lambda x: encoded(*x.indices(fragment.num_elements)[:2])
        )

    return [of(x) for x in layout.fragments]


class Crowd:
    """The stubs of one server.

    Args:
        address: of the server.
        tensors: of the model.
        pace_s: between two reports of a stub.
        num_gradients: different outer gradients, which the stubs share in turn.

    Attributes:
        answers: pushes by the reason of their answer; the empty one for those accepted.
        global_step: the newest round that any stub has received.
        layout: the run's layout, once a stub has joined.
        gradients: the payloads of each outer gradient by fragment, from then on.
    """

    layout: Layout

    def __init__(
        self, address: str, tensors: Sequence[TensorSpec], pace_s: float, num_gradients: int = 1
    ) -> None:
        self.address = address
        self.tensors = tensors
        self.pace_s = pace_s
        self._num_gradients = num_gradients
        self.gradients: list[list[Encoded]] = []
        self.stubs: list[Stub] = []
        self.answers: Counter[str] = Counter()
        self.global_step = 0
        self._group = asyncio.TaskGroup()
        self._tasks: set[asyncio.Task[None]] = set()

    @asynccontextmanager
    async def running(self) -> AsyncIterator[Crowd]:
        """Stubs live within this, and an error of any of them ends it."""
        async with self._group:
            try:
                yield self
            finally:
                await cancel(*self._tasks)
                for stub in self.stubs:
                    await stub.routes.aclose()
                    await stub.calls.aclose()

    def spawn(self, work: Coroutine[object, object, None]) -> None:
        """Runs something beside."""
        task = self._group.create_task(work)
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)

    def on_joined(self, granted: pb.JoinResponse) -> None:
        """Prepares the payloads, unless an earlier join has."""
        if self.gradients:
            return
        settings = settings_from_proto(granted.settings)
        self.layout = layout_in(settings, self.tensors)
        self.gradients = [
            prepare(self.layout, granted.shard_addresses, settings.codec_up, 1 + number)
            for number in range(self._num_gradients)
        ]

    async def grow(self, number: int, *, is_paced: bool = True) -> None:
        """Adds stubs until there are so many. If paced, they step once all are there."""
        for stub in self.stubs:
            stub.is_stepping = False
        while len(self.stubs) < number:
            first = len(self.stubs)
            last = min(first + _AT_ONCE, number) if first else 1  # the first one seeds
            self.stubs += [Stub(self, i) for i in range(first, last)]
            await asyncio.gather(*(x.join() for x in self.stubs[first:]))
        for stub in self.stubs:
            stub.is_stepping = is_paced

    async def rounds(self, number: int) -> None:
        """Waits for so many more rounds."""
        last = self.global_step + number
        await until(lambda: self.global_step >= last)


class Stub:
    """One learner, with the two connections of a real one."""

    def __init__(self, crowd: Crowd, index: int) -> None:
        self.calls = GrpcTransport(crowd.address)
        self.is_stepping = False
        self.local_step = 0
        self._crowd = crowd
        self._index = index
        self._steps_after_pulls = 0
        self._id = f"stub-{index:04}"
        self.routes = Routes(self._id, self.calls, GrpcTransport)
        self._phase_s = index * _GOLDEN % 1 * crowd.pace_s
        self._life = types_pb2.Incarnation()
        self._held: dict[int, types_pb2.Version] = dict(crowd.stubs[0]._held) if index else {}
        self._known: list[int] = []
        self._outbox: asyncio.Queue[pb.ReportRequest] = asyncio.Queue()
        self._caught_up = asyncio.Event()

    @property
    def global_step(self) -> int:
        """The newest round that it has received."""
        return max(self._known)

    def step_when_pulled(self, num_steps: int) -> None:
        """Takes so many inner steps: one now, and each of the others after a pull."""
        self._steps_after_pulls = num_steps - 1
        self._report_step()

    async def join(self) -> None:
        """Joins, seeds where it is asked to, and opens its streams."""
        crowd = self._crowd
        request = pb.JoinRequest(
            protocol_version=PROTOCOL_VERSION,
            learner_id=self._id,
            request_id=self._id,
            tensors=tensors_to(crowd.tensors),
        )
        granted = await _insisting(lambda: self.calls.join(request))
        crowd.on_joined(granted)
        self._life = granted.incarnation
        self._known = [0] * crowd.layout.num_fragments
        for work in (self._step(), self._listen(), self._watch()):
            crowd.spawn(work)
        if granted.seed:
            initial = prepare(crowd.layout, granted.shard_addresses, "fp32", 0)
            for fragment, (encoding, payload) in enumerate(initial):
                header = self._header(pb.PUSH_KIND_SEED, fragment, encoding)
                await _insisting(partial(self.routes.push, header, payload, 0))
        await asyncio.wait_for(self._caught_up.wait(), LIMIT_S)

    async def _step(self) -> None:
        pace_s = self._crowd.pace_s
        due = time.monotonic() // pace_s * pace_s + self._phase_s
        while True:
            due += pace_s * max(1, math.ceil((time.monotonic() - due) / pace_s))
            await asyncio.sleep(due - time.monotonic())
            if self.is_stepping:
                self._report_step()
            else:
                self._outbox.put_nowait(pb.ReportRequest(heartbeat=pb.Heartbeat()))

    def _report_step(self) -> None:
        self.local_step += 1
        clock = types_pb2.Clock(own_step=self.local_step, known_global_steps=self._known)
        step = pb.InnerStep(clock=clock, num_tokens=TOKENS_PER_STEP, num_steps=1, loss=1)
        self._outbox.put_nowait(pb.ReportRequest(inner_step=step))

    async def _reports(self) -> AsyncIterator[pb.ReportRequest]:
        yield pb.ReportRequest(hello=pb.ReportHello(learner_id=self._id, incarnation=self._life))
        while True:
            yield await self._outbox.get()

    async def _listen(self) -> None:
        async with aclosing(self.calls.report(self._reports())) as messages:
            async for message in messages:
                if message.HasField("pull"):
                    self._crowd.spawn(self._push(message.pull, self.local_step))
                    if self._steps_after_pulls:
                        self.step_when_pulled(self._steps_after_pulls)

    async def _watch(self) -> None:
        held = [types_pb2.FragmentVersion(fragment=i, version=x) for i, x in self._held.items()]
        request = pb.WatchRequest(
            watcher_id=self._id,
            incarnation=self._life,
            held=held,
            checks_xxh3=True,
            max_chunk_bytes=MAX_CHUNK_BYTES,
        )
        async with aclosing(self.routes.watch(request)) as messages:
            async for message in messages:
                if message.HasField("header") and await self._fetch(message.header):
                    fragment = message.header.fragment
                    version = message.header.result
                    self._held[fragment] = version
                    self._known[fragment] = version.global_step
                    self._crowd.global_step = max(self._crowd.global_step, version.global_step)
                elif message.HasField("caught_up"):
                    self._caught_up.set()

    async def _fetch(self, header: pb.UpdateHeader) -> bool:
        """Fetches an update's ranges, if it has any. Returns False if they are outdated."""
        if not (shards := header.shard_addresses):
            return True
        fragment = header.fragment
        result = version_from(header.result)
        held = version_from(self._held[fragment]) if fragment in self._held else None
        request = range_request(self._id, fragment, 0, held, result)
        request.incarnation.CopyFrom(self._life)
        request.max_chunk_bytes = header.chunk_bytes
        ranges = ranges_at(self._crowd.layout.fragments[fragment], shards)
        return await self.routes.fetch(header, request, ranges) is not None

    def _header(
        self, kind: pb.PushKind, fragment: int, encoding: types_pb2.Encoding
    ) -> pb.PushHeader:
        return pb.PushHeader(
            kind=kind,
            learner_id=self._id,
            incarnation=self._life,
            term=self._life.term,
            fragment=fragment,
            encoding=encoding,
            base=self._held.get(fragment),
            local_step=self.local_step,
            num_tokens=TOKENS_PER_STEP,
            num_steps=1,
        )

    async def _push(self, pull: pb.Pull, local_step: int) -> None:
        """Answers a pull with a prepared payload."""
        crowd = self._crowd
        encoding, payload = crowd.gradients[self._index % len(crowd.gradients)][pull.fragment]
        header = self._header(pb.PUSH_KIND_OUTER_GRADIENT, pull.fragment, encoding)
        header.global_step = pull.global_step
        header.local_step = local_step
        upload = Upload(agreed_chunk_bytes(pull.chunk_bytes))
        answer = await _insisting(lambda: self.routes.push(header, payload, 0, upload=upload))
        crowd.answers[answer.reason] += 1
        if answer.outcome == pb.PUSH_OUTCOME_RESUME:
            declined = pb.PullDeclined(
                global_step=pull.global_step, fragment=pull.fragment, reason=Reason.NOT_READY
            )
            self._outbox.put_nowait(pb.ReportRequest(pull_declined=declined))
