"""A simulated learner: the shipped `Learner` and gRPC transport around a tiny flat model."""

import asyncio
import random
from collections.abc import AsyncGenerator, AsyncIterator, Callable, Sequence
from contextlib import aclosing
from operator import attrgetter
from typing import Any, Final

import numpy as np
import torch

from decoupled_diloco.codecs import payload_digest
from decoupled_diloco.errors import DilocoError
from decoupled_diloco.kernels import Floats
from decoupled_diloco.layout import Fragment, Layout, TensorSpec
from decoupled_diloco.v1 import synchronizer_pb2 as pb
from learner_client import Learner
from learner_client.core.learner_core import PullRequest, Stamp
from learner_client.data.leased_data import LeasedData
from learner_client.model.handles import HostCapture, PushWork
from learner_client.state.exchange import Exchange
from learner_client.state.grants import Grant, Update
from learner_client.transport.grpc import GrpcTransport
from learner_client.transport.runtime import Runtime
from tests.simulation.harness.environment import Environment, observe
from tests.simulation.harness.lineages import Stretch
from tests.simulation.harness.loop import Process
from tests.simulation.harness.rpc import stream_of

Push = Sequence[pb.PushRequest]
"""The messages of one push: its header, then its chunks."""

_NUM_DELTAS: Final = 64
_BATCH: Final = 2


class SimulatedLearner(Process):
    """One learner process; every start begins with a new model.

    Args:
        environment: its surroundings.
        learner_id: its stable id.
        step_s: usual duration of an inner step.
        name: its host name, if that differs from the id.
        is_hostile: whether it falsifies its pushes.

    Attributes:
        knows_shards: if False, it sends and receives whole fragments through the leader.
        site: its site; empty without one.
        num_steps: the inner steps of all its runs.
        slow_until, slowdown: until that virtual time, steps take that many times longer.
        data: the leased data of its latest run, if the run leases its data.
        held: the newest published copy of each fragment that its latest run received.
        sent: the outer gradients that its latest run pushed.
        terms: the terms that its latest run has joined.
        rounds_seen: the (term, global step) of each update that this run has received.
        pushed: the steps of each of its pushes.
        unanswered: those pushes about which no leader has given a verdict.
        was_overwritten: whether that run has given up work for cause.
        exchange: the state that its latest run shares with the background worker.
    """

    def __init__(
        self,
        environment: Environment,
        learner_id: str,
        step_s: float,
        *,
        name: str = "",
        is_hostile: bool = False,
    ) -> None:
        super().__init__(environment.scheduler, name or learner_id)
        self.environment = environment
        self.learner_id = learner_id
        self.step_s = step_s
        self.is_hostile = is_hostile
        self.knows_shards = True
        self.site = ""
        self.num_steps = 0
        self._has_entered = False
        self.terms: list[int] = []
        self.rounds_seen: set[tuple[int, int]] = set()
        self.pushed: dict[PullRequest, Stretch] = {}
        self.unanswered: dict[PullRequest, Stretch] = {}
        self.was_overwritten = False
        self.slow_until = 0.0
        self.slowdown = 1.0
        self.data: LeasedData | None = None
        self.held: dict[int, Update] = {}
        self.sent: list[Push] = []
        self.exchange: Exchange | None = None
        self._pulled: dict[tuple[int, int, int], tuple[Stretch, Floats]] = {}
        self._accepted_at: dict[int, int] = {}

    @property
    def is_training(self) -> bool:
        """Whether it runs and has received its first parameters."""
        return self.is_running and self._has_entered

    async def main(self) -> None:
        """Trains until the process is killed or the library raises."""
        environment = self.environment
        loop = self.loop
        self.held = {}
        self.sent = []
        self._pulled = {}
        self._accepted_at = {}
        self.terms = []
        self.rounds_seen = set()
        self.pushed = {}
        self.unanswered = {}
        self.was_overwritten = False
        self._has_entered = False
        self._rng = rng = random.Random(environment.rng.random())
        self.model = model = FlatModel(environment.layout, next(self.scheduler.serial), rng)
        learner = self.new_learner(model)
        self.exchange = exchange = learner._root.exchange
        observe(loop, exchange.offer, self._on_update)
        observe(loop, exchange.on_update_applied, self._on_applied)
        observe(loop, exchange.on_joined, self._on_joined)
        observe(loop, exchange.distrust_work, self._on_overwritten)
        observe(loop, exchange.on_model_overwritten, self._on_overwritten)
        observe(loop, exchange.on_push_rejected, self._on_push_rejected)
        observe(loop, exchange.answer_pull, self._on_pull)
        observe(loop, exchange.on_push_result, self._on_push_answered)
        num_tokens = rng.choice((16, 24, 32))
        try:
            await learner.__aenter__()  # never left: a simulated learner does not say goodbye
            self._has_entered = True
            self.data = learner.data if environment.settings.data_mode == "leases" else None
            while exchange.connection.failure is None:
                slowdown = self.slowdown if self.scheduler.now < self.slow_until else 1.0
                await asyncio.sleep(self.step_s * rng.uniform(0.9, 1.1) * slowdown)
                if environment.is_training and (self.data is None or self.data.take(_BATCH)):
                    model.train()
                    learner.step(num_tokens=num_tokens)
                    self.num_steps += 1
            raise exchange.connection.failure
        except DilocoError as error:
            if loop.is_alive:
                if not self.is_hostile:
                    incarnation = (
                        None if exchange.last_grant is None else exchange.grant.incarnation
                    )
                    environment.oracle.on_learner_stopped(self.learner_id, loop, incarnation, error)
                self.kill()

    def new_learner(self, model: FlatModel, **options: Any) -> Learner:
        """Returns the learner of the current run. A subclass may add arguments."""
        return Learner(
            model,
            learner_id=self.learner_id,
            address=self.environment.addresses,
            run_id=self.environment.settings.run_id,
            join_timeout_s=None,
            _environ={"DILOCO_SITE": self.site} if self.site else None,
            _connect=lambda address: _Transport(self, address),
            _runtime=Runtime(
                rng=self._rng, step_clock=lambda: self.scheduler.now, has_threads=False
            ),
            **options,
        )

    def check_watch(self, request: pb.WatchRequest) -> None:
        """Checks that the watcher dropped no fragment, as it does if an update does not fit."""
        dropped = self.held.keys() - {held.fragment for held in request.held}
        assert not dropped, f"{self.name} got updates that do not fit fragments {dropped}"

    def prepare_push(self, push: Push) -> Push:
        """Shows a push to the oracle, and returns what is really sent."""
        header = push[0].header
        environment = self.environment
        if header.kind == pb.PUSH_KIND_SEED:
            merged = [x.version for x in self.held.values() if x.version.global_step]
            assert not merged, f"{self.name} seeds a run of which it holds {merged}"
        elif header.kind == pb.PUSH_KIND_OUTER_GRADIENT:
            stretch, local = self._pulled[header.term, header.global_step, header.local_step]
            environment.oracle.on_push_sent(header, stretch, local)
        if header.global_step:
            may_falsify = self.is_hostile and environment.is_faulty and not self._repeats(header)
            if may_falsify and (len(push) > 1 or header.ranges):
                push = _falsify(push, self._rng)
            self.sent.append(push)
        if environment.has_shards or environment.has_relays:
            payload = b"".join(request.chunk.data for request in push[1:])
            environment.oracle.on_payload_sent(push[0].header, payload)
        return push

    def _repeats(self, header: pb.PushHeader) -> bool:
        """Whether this push has left before, even with false counters, and may have been merged.

        If its repetition were a refused forgery, the learner would keep that work.
        """
        keeps_work = self.environment.settings.keeps_delayed_steps
        name = attrgetter("term", "global_step", "fragment", "local_step")
        return keeps_work and any(name(x[0].header) == name(header) for x in self.sent)

    def _on_joined(self, _: None, grant: Grant) -> None:
        if grant.term not in self.terms:  # The new leader may lack an accepted push.
            self.terms.append(grant.term)
            self._accepted_at.clear()

    def _on_overwritten(self, _: None) -> None:
        self.was_overwritten = True

    def _on_push_rejected(self, _: None, work: PushWork, **__: object) -> None:
        self.pushed.pop(work.answer.pull, None)
        self.unanswered.pop(work.answer.pull, None)

    def _on_update(self, _: None, update: Update) -> None:
        self.held[update.fragment] = update
        self.rounds_seen.add((update.version.term, update.version.global_step))
        self.environment.oracle.on_update_received(
            update.fragment, update.version, np.asarray(update.vector)
        )

    def _on_applied(self, _: None, update: Update, pushed: Stamp | None = None) -> None:
        if pushed is not None:
            self.model.on_steps_kept(update, pushed.totals.num_steps)
            self.environment.counts["updates_that_kept_steps"] += 1
            self.environment.counts["updates_that_kept_missed_work"] += not pushed.local_step

    def _on_pull(self, work: object, pull: PullRequest) -> None:
        if not isinstance(work, PushWork):
            return
        assert isinstance(work.capture, HostCapture), "no island is simulated"
        stamp = work.answer.stamp
        model = self.model
        first = model.written_at[pull.fragment]
        last = stamp.totals.num_steps
        uncredited = last - max(first, self._accepted_at.get(pull.fragment, 0))
        counted = work.answer.counters.num_steps
        assert counted <= uncredited, f"{self.name} counts {counted} of {uncredited} new steps"
        stretch = Stretch(model.number, pull.fragment, first, last)
        self.pushed[pull] = self.unanswered[pull] = stretch
        key = (pull.term, pull.global_step, stamp.local_step)
        self._pulled[key] = (stretch, work.capture.vector.numpy().copy())

    def _on_push_answered(self, _: None, stamp: Stamp, *, accepted: bool, **__: object) -> None:
        if accepted:
            own = stamp.fragment, stamp.totals.num_steps
            self.unanswered = {
                k: x for k, x in self.unanswered.items() if (x.fragment, x.last) != own
            }
            before = self._accepted_at.get(stamp.fragment, 0)
            self._accepted_at[stamp.fragment] = max(before, stamp.totals.num_steps)


class FlatModel:
    """Implements `Parameters` on one vector; an inner step adds a pseudo-random delta.

    Attributes:
        number: identifies this model among all of the simulation.
        vector: its parameters.
        num_steps: its inner steps.
        written_at: for each fragment, the inner step after which its changes are in no update.
    """

    def __init__(self, layout: Layout, number: int, rng: random.Random) -> None:
        self.tensors: tuple[TensorSpec, ...] = layout.tensors
        self.number = number
        self.written_at = [0] * layout.num_fragments
        sizes = [fragment.num_elements for fragment in layout.fragments]
        generator = torch.Generator().manual_seed(rng.getrandbits(60))
        deltas = torch.randint(-8, 9, (_NUM_DELTAS, sum(sizes)), generator=generator) / 8
        self._deltas = deltas.unbind()
        self.vector = torch.full((sum(sizes),), float(rng.randint(1, 8)))
        self._fragments = self.vector.split(sizes)  # type: ignore[no-untyped-call]
        self.num_steps = 0

    def train(self) -> None:
        """Takes an inner step."""
        self.num_steps += 1
        self.vector.add_(self._deltas[self.num_steps % _NUM_DELTAS])

    def on_steps_kept(self, update: Update, pushed_step: int) -> None:
        """Checks that a fragment now holds an update and each step after ``pushed_step`` once."""
        p = update.fragment
        steps = range(pushed_step + 1, self.num_steps + 1)
        moved = sum((self._deltas[x % _NUM_DELTAS] for x in steps), torch.zeros_like(self.vector))
        start = sum(map(len, self._fragments[:p]))
        expected = moved.numpy()[start : start + len(self._fragments[p])] + np.asarray(
            update.vector
        )
        is_right = np.allclose(self._fragments[p].numpy(), expected, rtol=1e-4, atol=1e-2)
        assert is_right, f"fragment {p} is not {update.version} plus the steps {steps}"
        self.written_at[p] = pushed_step

    def read_fragment(self, fragment: Fragment, out: torch.Tensor) -> None:
        """See `Parameters`."""
        out.copy_(self._fragments[fragment.index])

    def write_fragment(self, fragment: Fragment, vector: torch.Tensor) -> None:
        """See `Parameters`."""
        self._fragments[fragment.index].copy_(vector)
        self.written_at[fragment.index] = self.num_steps

    def local_view_of(self, fragment: Fragment, vector: torch.Tensor) -> torch.Tensor:
        """See `Parameters`."""
        return vector


class _Transport(GrpcTransport):
    """The shipped transport on the simulated network; it shows requests to its learner first."""

    def __init__(self, learner: SimulatedLearner, address: str) -> None:
        super().__init__(address, opener=learner.environment.rpc.open_channel)
        self._learner = learner
        self._loop = learner.loop

    async def join(self, request: pb.JoinRequest) -> pb.JoinResponse:
        response = await super().join(request)
        if not self._learner.knows_shards:
            response.ClearField("shard_addresses")
        return response

    def report(
        self, requests: AsyncIterator[pb.ReportRequest]
    ) -> AsyncGenerator[pb.ReportResponse]:
        responses = super().report(requests)
        return responses if self._learner.knows_shards else _without_shards(responses)

    async def push(self, requests: AsyncIterator[pb.PushRequest]) -> pb.PushResponse:
        push: Push = [request async for request in requests]
        if self._loop.is_alive:
            push = self._learner.prepare_push(push)
        response = await super().push(stream_of(push))
        header = push[0].header
        environment = self._learner.environment
        is_gradient = header.kind == pb.PUSH_KIND_OUTER_GRADIENT
        if is_gradient and response.outcome == pb.PUSH_OUTCOME_ACCEPTED:
            if environment.has_shards:
                environment.oracle.on_accepted_by_shards(header)
            elif not self._learner.is_hostile:
                environment.oracle.on_answered_as_accepted(header)
        return response

    def watch(self, request: pb.WatchRequest) -> AsyncGenerator[pb.WatchResponse]:
        if self._loop.is_alive:
            self._learner.check_watch(request)
        request.fetches_ranges &= self._learner.knows_shards
        return super().watch(request)


async def _without_shards(
    responses: AsyncGenerator[pb.ReportResponse],
) -> AsyncGenerator[pb.ReportResponse]:
    async with aclosing(responses):
        async for response in responses:
            if response.HasField("pull"):
                response.pull.ClearField("shard_addresses")
            yield response


def _falsify(push: Push, rng: random.Random) -> Push:
    """Returns a push with false counters, a false address or a bad payload; sometimes the truth."""
    header = pb.PushHeader()
    header.CopyFrom(push[0].header)
    payload = b"".join(request.chunk.data for request in push[1:])
    lies: tuple[Callable[[], dict[str, int] | bytes], ...] = (
        dict,
        lambda: {"num_tokens": rng.choice((0, 2**63 - 1, 10**9)), "num_steps": 1},
        lambda: {"num_steps": rng.choice((0, 10**6))},
        lambda: {"fragment": rng.choice((0, 99))},
        lambda: {"global_step": header.global_step + rng.choice((-1, 1, 7))},
        lambda: {"term": header.term + rng.choice((-1, 1))},
        lambda: payload[:-1],
        lambda: b"\xff" * len(payload),
    )
    lie = rng.choice(lies)()
    if isinstance(lie, bytes):
        payload = lie
        header.encoding.payload_bytes = len(payload)
        header.encoding.digest = payload_digest(payload)
    else:
        for field, value in lie.items():
            setattr(header, field, value)
    chunk = pb.PushRequest()
    chunk.chunk.offset_bytes = header.offset_bytes
    chunk.chunk.data = payload
    return [pb.PushRequest(header=header), chunk]
