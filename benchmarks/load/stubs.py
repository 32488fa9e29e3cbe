"""Learners without training, many in one process: each of them the shipped library over gRPC.

What they train is a model of a few hundred numbers; everything else (joining, reports, pushes,
updates, two connections per learner) is what any learner does.
"""

import asyncio
import gc
import random
from collections import Counter, deque
from collections.abc import AsyncGenerator, AsyncIterator, Awaitable, Callable
from dataclasses import dataclass, field
from typing import Protocol

import torch
from torch import nn

from decoupled_diloco.errors import DilocoError, Reason
from decoupled_diloco.tasks import cancel
from decoupled_diloco.v1 import admin_pb2
from decoupled_diloco.v1 import synchronizer_pb2 as pb
from learner_client import Learner
from learner_client.transport.grpc import GrpcTransport

WIDTH = 8
NUM_LAYERS = 24
CHURN_SHARE = 0.1
TOKENS_PER_STEP = 64
DOWN_S = (0.5, 3.0)
"""How long it takes until a learner that has gone is started again, seconds."""

LATE_S = 2.0
"""A process that was late by so much lately may be to blame for a push of which nothing came: that
is half of the time that a learner has for it."""

LATE_ITSELF = f"{Reason.NO_PROGRESS}, late itself"

_LOOK_S = 0.1
_LATELY_S = 10.0


@dataclass(slots=True)
class Tally:
    """Counters for the learners of one process.

    Attributes:
        lives: times that a learner was started.
        killed: incarnations that were killed.
        left: incarnations that left cleanly during the run.
        steps: inner steps.
        accepted: pushes accepted.
        dropped: pushes left out with nothing wrong with the learner, by reason.
        refused: pushes that were wrong, by reason.
        declined: pulls that learners did not meet, by reason.
        errors: calls that ended with an error, by RPC and reason.
        failures: learners that failed, as error messages.
        digest_mismatches: updates that were not what they claimed.
        join_s: from the start of a learner to its first step.
        late_s: by how much the process was late at most, of any ten seconds.
    """

    lives: int = 0
    killed: int = 0
    left: int = 0
    steps: int = 0
    accepted: int = 0
    dropped: Counter[str] = field(default_factory=Counter)
    refused: Counter[str] = field(default_factory=Counter)
    declined: Counter[str] = field(default_factory=Counter)
    errors: Counter[str] = field(default_factory=Counter)
    failures: list[str] = field(default_factory=list)
    digest_mismatches: int = 0
    join_s: list[float] = field(default_factory=list)
    late_s: float = 0.0

    def add(self, other: Tally) -> None:
        """Takes the tally of another process."""
        for name in ("lives", "killed", "left", "steps", "accepted", "digest_mismatches"):
            setattr(self, name, getattr(self, name) + getattr(other, name))
        self.dropped += other.dropped
        self.refused += other.refused
        self.declined += other.declined
        self.errors += other.errors
        self.failures += other.failures
        self.join_s += other.join_s
        self.late_s = max(self.late_s, other.late_s)


@dataclass(frozen=True, slots=True, kw_only=True)
class Plan:
    """The plan for one process of learners.

    Attributes:
        address: of the synchronizer.
        first: number of its first learner.
        number: how many it runs.
        pace_s: duration of an inner step.
        churn_s: interval in which a tenth of them goes and comes back; 0 for never.
        seed: decides which learners leave and when they return.
    """

    address: str
    first: int
    number: int
    pace_s: float
    churn_s: float
    seed: int


class Event(Protocol):
    """Something that happens once, perhaps in another process."""

    def is_set(self) -> bool:
        """Whether it has happened."""


class Lateness:
    """By how much a process that runs many learners was late lately: it shares the machine, too."""

    def __init__(self) -> None:
        self._late: deque[tuple[float, float]] = deque()
        self.sum_s = 0.0

    def woken(self, now: float, due: float) -> None:
        """The process woke up at an instant, and should have at another."""
        late = max(now - due, 0.0)
        self._late.append((now, late))
        self.sum_s += late
        while self._late[0][0] < now - _LATELY_S:
            self.sum_s -= self._late.popleft()[1]

    def blame(self, reason: str) -> str:
        """Why a push was dropped, as far as that is not the fault of the process itself."""
        is_ours = reason == Reason.NO_PROGRESS and self.sum_s >= LATE_S
        return LATE_ITSELF if is_ours else reason


class TinyModel(nn.Module):
    """An embedding and many small matrices: as many fragments as a large model has."""

    def __init__(self) -> None:
        super().__init__()
        self.embed = nn.Embedding(2 * WIDTH, WIDTH)
        self.layers = nn.ModuleList(nn.Linear(WIDTH, WIDTH, bias=False) for _ in range(NUM_LAYERS))

    def train_a_step(self) -> None:
        """Moves every parameter a little."""
        with torch.no_grad():
            for parameter in self.parameters():
                parameter.mul_(0.9995)


class Life:
    """One incarnation of a learner: its connections and the answers that it receives.

    Args:
        tally: counts it.
        lateness: of its process.
    """

    def __init__(self, tally: Tally, lateness: Lateness) -> None:
        self.tally = tally
        self.lateness = lateness
        self.over = asyncio.Event()
        self.is_dead = False
        self._calls: list[CountedTransport] = []

    def connect(self, address: str) -> CountedTransport:
        """Opens connections of this incarnation."""
        calls = CountedTransport(address, self)
        self._calls.append(calls)
        return calls

    async def kill(self) -> None:
        """Closes its connections abruptly, as the death of a process does."""
        self.is_dead = True
        self.over.set()
        for calls in self._calls:
            await calls.aclose()

    def answered(self, response: pb.PushResponse) -> None:
        """A push was answered; one that is to be resumed is not, yet."""
        match response.outcome:
            case pb.PUSH_OUTCOME_ACCEPTED:
                self.tally.accepted += 1
            case pb.PUSH_OUTCOME_DROPPED:
                self.tally.dropped[self.lateness.blame(response.reason)] += 1
            case pb.PUSH_OUTCOME_REFUSED:
                self.tally.refused[response.reason] += 1

    def failed(self, rpc: str, error: DilocoError) -> None:
        """A call ended with an error; the dead hear nothing."""
        if not self.is_dead:
            self.tally.errors[f"{rpc} {error.reason}"] += 1


class CountedTransport:
    """A `GrpcTransport` that counts what is refused.

    Args:
        address: of the synchronizer.
        life: the incarnation that uses it.
    """

    def __init__(self, address: str, life: Life) -> None:
        self._calls = GrpcTransport(address)
        self._life = life

    async def get_run(self, request: admin_pb2.GetRunRequest) -> admin_pb2.GetRunResponse:
        return await self._counted("GetRun", self._calls.get_run, request)

    async def join(self, request: pb.JoinRequest) -> pb.JoinResponse:
        return await self._counted("Join", self._calls.join, request)

    def report(
        self, requests: AsyncIterator[pb.ReportRequest]
    ) -> AsyncGenerator[pb.ReportResponse]:
        return self._stream("Report", self._calls.report(requests))

    async def push(self, requests: AsyncIterator[pb.PushRequest]) -> pb.PushResponse:
        response = await self._counted("Push", self._calls.push, requests)
        self._life.answered(response)
        return response

    def watch(self, request: pb.WatchRequest) -> AsyncGenerator[pb.WatchResponse]:
        return self._stream("Watch", self._calls.watch(request))

    def fetch_range(self, request: pb.FetchRangeRequest) -> AsyncGenerator[pb.WatchResponse]:
        return self._stream("FetchRange", self._calls.fetch_range(request))

    async def offer_stripes(self, request: pb.OfferStripesRequest) -> pb.OfferStripesResponse:
        return await self._counted("OfferStripes", self._calls.offer_stripes, request)

    async def lend_cut(self, request: pb.LendCutRequest) -> pb.LendCutResponse:
        return await self._counted("LendCut", self._calls.lend_cut, request)

    async def get_seed_progress(
        self, request: pb.GetSeedProgressRequest
    ) -> pb.GetSeedProgressResponse:
        return await self._counted("GetSeedProgress", self._calls.get_seed_progress, request)

    async def lease_data(self, request: pb.LeaseDataRequest) -> pb.LeaseDataResponse:
        return await self._counted("LeaseData", self._calls.lease_data, request)

    def recover(
        self, requests: AsyncIterator[pb.RecoverRequest]
    ) -> AsyncGenerator[pb.RecoverResponse]:
        return self._stream("Recover", self._calls.recover(requests))

    async def leave(self, request: pb.LeaveRequest) -> pb.LeaveResponse:
        return await self._counted("Leave", self._calls.leave, request)

    async def aclose(self) -> None:
        await self._calls.aclose()

    async def _counted[T](
        self, rpc: str, call: Callable[[object], Awaitable[T]], request: object
    ) -> T:
        self._look()
        try:
            return await call(request)
        except DilocoError as error:
            self._life.failed(rpc, error)
            raise

    async def _stream[T](self, rpc: str, answers: AsyncGenerator[T]) -> AsyncGenerator[T]:
        self._look()
        try:
            async for answer in answers:
                yield answer
        except DilocoError as error:
            self._life.failed(rpc, error)
            raise
        finally:
            await answers.aclose()

    def _look(self) -> None:
        if self._life.is_dead:
            raise DilocoError(Reason.UNAVAILABLE, "this life is over")


class Stubs:
    """The learners of one process.

    Args:
        plan: what they do.
        tally: counts it.
    """

    def __init__(self, plan: Plan, tally: Tally) -> None:
        self._plan = plan
        self._tally = tally
        self._rng = random.Random(plan.seed)
        self._lives: dict[int, Life] = {}
        self._lateness = Lateness()
        self._ends = False

    async def run(self, go: Event, stop: Event) -> None:
        """Runs until `stop`; learners go and come back from `go` on."""
        plan = self._plan
        tasks = [
            asyncio.ensure_future(self._learner(i))
            for i in range(plan.first, plan.first + plan.number)
        ]
        loop = asyncio.get_running_loop()
        churn_at = None
        while not stop.is_set():
            due = loop.time() + _LOOK_S
            await asyncio.sleep(_LOOK_S)
            self._lateness.woken(loop.time(), due)
            if go.is_set():
                self._tally.late_s = max(self._tally.late_s, self._lateness.sum_s)
            if churn_at is None and go.is_set() and plan.churn_s:
                churn_at = loop.time() + plan.churn_s / 2
            if churn_at is not None and loop.time() >= churn_at:
                churn_at += plan.churn_s
                await self._churn()
        self._ends = True
        for life in self._lives.values():
            life.over.set()
        await asyncio.gather(*tasks)

    async def _churn(self) -> None:
        """Removes a tenth of the learners: half are killed, half leave cleanly."""
        number = max(1, round(CHURN_SHARE * self._plan.number))
        here = [i for i, life in self._lives.items() if not life.over.is_set()]
        for count, index in enumerate(self._rng.sample(here, min(number, len(here)))):
            life = self._lives[index]
            if count % 2:
                self._tally.left += 1
                life.over.set()
            else:
                self._tally.killed += 1
                await life.kill()

    async def _learner(self, index: int) -> None:
        """Restarts a learner in a loop. If cancelled, it leaves cleanly unless it was killed."""
        rng = random.Random(f"{self._plan.seed} {index}")
        await asyncio.sleep(rng.uniform(0.0, self._plan.pace_s))
        while not self._ends:
            life = self._lives[index] = Life(self._tally, self._lateness)
            living = asyncio.ensure_future(self._live(f"stub-{index:03}", life, rng))
            over = asyncio.ensure_future(life.over.wait())
            await asyncio.wait((living, over), return_when=asyncio.FIRST_COMPLETED)
            await cancel(over, living)
            error = None if living.cancelled() else living.exception()
            if error is not None and not life.is_dead:
                self._tally.failures.append(f"stub-{index:03}: {error}")
            if not self._ends:
                await asyncio.sleep(rng.uniform(*DOWN_S))

    async def _live(self, learner_id: str, life: Life, rng: random.Random) -> None:
        """Joins and trains until it is cancelled."""
        tally = self._tally
        pace_s = self._plan.pace_s
        tally.lives += 1
        loop = asyncio.get_running_loop()
        began = due = loop.time()
        model = TinyModel()
        learner = Learner(
            model, address=self._plan.address, learner_id=learner_id, _connect=life.connect
        )
        try:
            async with learner:
                tally.join_s.append(loop.time() - began)
                due = loop.time()
                while True:
                    # Equal speeds, as far as learners ever are.
                    due = max(due + pace_s * rng.uniform(0.98, 1.02), loop.time())
                    await asyncio.sleep(due - loop.time())
                    model.train_a_step()
                    learner.step(num_tokens=TOKENS_PER_STEP)
                    tally.steps += 1
        finally:
            status = learner.status
            tally.declined += Counter(status.declined)
            tally.digest_mismatches += status.num_digest_mismatches


def run_stubs(plan: Plan, go: Event, stop: Event) -> Tally:
    """Runs the learners of one process, in it."""
    torch.set_num_threads(1)
    tally = Tally()
    asyncio.run(Stubs(plan, tally).run(go, stop))
    gc.collect()
    return tally
