"""Learners that are only their messages: no model, one payload for every push, updates unread.

Those of `benchmarks.load.stubs` run the whole library, which a machine cannot do a thousand times,
or for 100M parameters, beside the synchronizer that is measured.
"""

from __future__ import annotations

import asyncio
import math
import time
from collections import Counter
from collections.abc import AsyncIterator, Awaitable, Callable, Coroutine
from contextlib import aclosing, asynccontextmanager
from typing import Final, TypeVar

import numpy as np

from benchmarks.load.stubs import TOKENS_PER_STEP
from decoupled_diloco.errors import DilocoError, Reason
from decoupled_diloco.protocol import PROTOCOL_VERSION
from decoupled_diloco.v1 import synchronizer_pb2 as pb
from decoupled_diloco.v1 import types_pb2
from learner_client.sync.push_messages import encode, send
from learner_client.sync.routes import Routes
from learner_client.transport import GrpcTransport
from learner_client.transport.tasks import cancel

T = TypeVar("T")

LIMIT_S: Final = 120.0
PATIENT: Final = ("--push-floor-s", "30", "--heartbeat-timeout-s", "30")
"""Flags of a synchronizer whose learners wait for each other in one process."""
_AT_ONCE: Final = 50
_GOLDEN: Final = 0.618034
"""Its multiples spread any number of stubs evenly over a step."""


async def until(is_so: Callable[[], object]) -> None:
    """Waits for something, `LIMIT_S` at most."""
    async with asyncio.timeout(LIMIT_S):
        while not is_so():  # noqa: ASYNC110 - it may happen in another process
            await asyncio.sleep(0.02)


async def _insisting(call: Callable[[], Awaitable[T]]) -> T:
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


class Crowd:
    """The stubs of one server.

    Args:
        address: of the server.
        shape: of the model: fragments, and parameters of each.
        pace_s: between two reports of a stub.

    Attributes:
        answers: pushes by the reason of their answer; the empty one for those accepted.
        global_step: the newest round that any stub has received.
        versions: global step and digest of every update that any has received.
        on_pull: called for every pull.
    """

    def __init__(self, address: str, shape: tuple[int, int], pace_s: float) -> None:
        self.address, self.pace_s = address, pace_s
        fragments, size = shape
        role = types_pb2.TENSOR_ROLE_BODY
        self.tensors = [
            types_pb2.TensorSpec(name=f"w{i}", shape=[size], dtype="float32", role=role)
            for i in range(fragments)
        ]
        vector = 1e-3 * np.random.default_rng(0).standard_normal(size, dtype=np.float32)
        self.seed, self.good = (encode(vector, x, PROTOCOL_VERSION) for x in ("fp32", "bf16"))
        self.stubs: list[Stub] = []
        self.answers: Counter[str] = Counter()
        self.global_step = 0
        self.versions: set[tuple[int, bytes]] = set()
        self.on_pull: Callable[[pb.Pull], None] = lambda _: None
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

    async def grow(self, number: int) -> None:
        """Adds stubs until there are so many. They step once all are there."""
        for stub in self.stubs:
            stub.is_stepping = False
        while len(self.stubs) < number:
            first = len(self.stubs)
            last = min(first + _AT_ONCE, number) if first else 1  # the first one seeds
            self.stubs += [Stub(self, i) for i in range(first, last)]
            await asyncio.gather(*(x.join() for x in self.stubs[first:]))
        for stub in self.stubs:
            stub.is_stepping = True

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
        self._id = f"stub-{index:04}"
        self.routes = Routes(self._id, self.calls, GrpcTransport)
        self._phase_s = index * _GOLDEN % 1 * crowd.pace_s
        self._life = types_pb2.Incarnation()
        self._held: dict[int, types_pb2.Version] = dict(crowd.stubs[0]._held) if index else {}
        self._known = [0] * len(crowd.tensors)
        self._outbox: asyncio.Queue[pb.ReportRequest] = asyncio.Queue()
        self._caught_up = asyncio.Event()

    async def join(self) -> None:
        """Joins, seeds where it is asked to, and opens its streams."""
        crowd = self._crowd
        request = pb.JoinRequest(
            protocol_version=PROTOCOL_VERSION,
            learner_id=self._id,
            request_id=self._id,
            tensors=crowd.tensors,
        )
        granted = await _insisting(lambda: self.calls.join(request))
        self._life = granted.incarnation
        for work in (self._step(), self._listen(), self._watch()):
            crowd.spawn(work)
        if granted.seed:
            encoding, payload = crowd.seed
            for fragment in range(len(crowd.tensors)):
                header = self._header(pb.PUSH_KIND_SEED, fragment, encoding)
                await send(self.calls, header, payload, 0)
        await asyncio.wait_for(self._caught_up.wait(), LIMIT_S)

    async def _step(self) -> None:
        pace_s = self._crowd.pace_s
        due = time.monotonic() // pace_s * pace_s + self._phase_s
        while True:
            due += pace_s * max(1, math.ceil((time.monotonic() - due) / pace_s))
            await asyncio.sleep(due - time.monotonic())
            request = pb.ReportRequest(heartbeat=pb.Heartbeat())
            if self.is_stepping:
                self.local_step += 1
                clock = types_pb2.Clock(own_step=self.local_step, known_global_steps=self._known)
                step = pb.InnerStep(clock=clock, num_tokens=TOKENS_PER_STEP, num_steps=1, loss=1)
                request = pb.ReportRequest(inner_step=step)
            self._outbox.put_nowait(request)

    async def _reports(self) -> AsyncIterator[pb.ReportRequest]:
        yield pb.ReportRequest(hello=pb.ReportHello(learner_id=self._id, incarnation=self._life))
        while True:
            request = await self._outbox.get()
            if request.HasField("inner_step"):
                request.inner_step.clock.process = time.monotonic_ns()  # for `heard_synchronizer`
            yield request

    async def _listen(self) -> None:
        async with aclosing(self.calls.report(self._reports())) as messages:
            async for message in messages:
                if message.HasField("pull"):
                    self._crowd.spawn(self._push(message.pull))

    async def _watch(self) -> None:
        held = [types_pb2.FragmentVersion(fragment=i, version=x) for i, x in self._held.items()]
        request = pb.WatchRequest(
            watcher_id=self._id, incarnation=self._life, held=held, checks_xxh3=True
        )
        async with aclosing(self.routes.watch(request)) as messages:
            async for message in messages:
                if message.HasField("header"):
                    fragment, version = message.header.fragment, message.header.result
                    self._held[fragment], self._known[fragment] = version, version.global_step
                    self._crowd.global_step = max(self._crowd.global_step, version.global_step)
                    self._crowd.versions.add((version.global_step, version.digest))
                elif message.HasField("caught_up"):
                    self._caught_up.set()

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

    async def _push(self, pull: pb.Pull) -> None:
        """Answers a pull with the crowd's payload."""
        crowd = self._crowd
        crowd.on_pull(pull)
        encoding, payload = crowd.good
        header = self._header(pb.PUSH_KIND_OUTER_GRADIENT, pull.fragment, encoding)
        header.global_step = pull.global_step
        answer = await _insisting(lambda: self.routes.push(pull.owner, header, payload, 0))
        crowd.answers[answer.reason] += 1
        if answer.outcome == pb.PUSH_OUTCOME_RESUME:
            declined = pb.PullDeclined(
                global_step=pull.global_step, fragment=pull.fragment, reason=Reason.NOT_READY
            )
            self._outbox.put_nowait(pb.ReportRequest(pull_declined=declined))
