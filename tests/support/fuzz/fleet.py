"""A leading synchronizer on loopback, with learners whose round is half done."""

import asyncio
import contextlib
import time
from collections.abc import AsyncIterator, Callable, Iterable, Sequence
from pathlib import Path

import grpc.aio

from benchmarks.harness.polling import until
from decoupled_diloco.rpc.channel import open_channel
from decoupled_diloco.settings import RunSettings
from decoupled_diloco.v1 import admin_pb2, admin_pb2_grpc, synchronizer_pb2_grpc
from decoupled_diloco.v1 import synchronizer_pb2 as pb
from decoupled_diloco.values.versions import Version
from tests.support.fuzz.leader import HONEST, AnyLeader, ProtectedState, TlsFiles
from tests.support.synchronizer.fake_donor import Recipient
from tests.support.synchronizer.fake_learner import FakeLearner, layout_of, make_settings

STRANGERS = tuple(f"stranger-{i}" for i in range(6))
"""Learners in whose names messages are sent."""

_NUM_RECIPIENTS = 3
_PATIENCE_S = 30.0
QUIET_S = 30.0
"""Within so long nothing may be held any more for those who have gone."""

_STEP_AGAIN_S = 0.1


class _Learner(FakeLearner):
    """A learner that sees the synchronizer only through `World.look`."""

    def __init__(self, made: World, learner_id: str) -> None:
        super().__init__(made, learner_id)  # type: ignore[arg-type]
        self._look = made.look

    def is_live(self) -> bool:
        return self.learner_id in self._look().live

    def versions(self) -> list[Version]:
        return list(self._look().protected.versions)


class World:
    """One synchronizer that leads, and its learners. Between `prepare` and `finish` a round waits.

    Args:
        leader: serves it.
        data_mode: where training data comes from, see `RunSettings`.
    """

    def __init__(self, leader: AnyLeader, data_mode: str) -> None:
        self.leader, self.look = leader, leader.look
        leases = {"data_mode": data_mode, "data_length": 1_000_000, "data_lease_length": 16}
        self.settings: RunSettings = make_settings(
            num_learners=12, grace=False, lease_timeout_s=60.0, replication="one",
            quarantine_after=0, heartbeat_timeout_s=3600.0, push_floor_s=3600.0,
            push_timeout_s=3600.0, snapshot_timeout_s=1.0,
            **(leases if data_mode == "leases" else {}),
        )  # fmt: skip
        self.layout = layout_of(self.settings)
        self.honest = [_Learner(self, x) for x in HONEST]
        self.strangers = [_Learner(self, x) for x in STRANGERS]
        self.pulls: dict[str, pb.Pull] = {}
        self._incarnation = 0

    # -- beginning and end -------------------------------------------------------------------------

    async def start(self, folder: Path, files: TlsFiles) -> None:
        """Serves; see `Leader.start`."""
        self.address, self.secure_address = await self.leader.start(folder, self.settings, files)
        self._channel = open_channel(self.address, "honest")
        self.stub = synchronizer_pb2_grpc.SynchronizerServiceStub(self._channel)
        self._admin = admin_pb2_grpc.AdminServiceStub(self._channel)

    async def seed(self) -> None:
        """The first honest learner seeds the run."""
        for learner in self.honest:
            await self._start_incarnation(learner)
        await self.honest[0].seed()
        await until(lambda: self.look().seeded)

    async def stop(self) -> None:
        """Ends it."""
        for learner in (*self.honest, *self.strangers):
            if learner.call is not None:
                learner.hang_up()
        await self._channel.close()
        await self.leader.stop()

    @property
    def failure(self) -> str:
        """Returns the synchronizer's fatal error; empty if there is none."""
        return self.look().failure

    # -- rounds ------------------------------------------------------------------------------------

    async def prepare(self) -> None:
        """Has every learner report a step, and waits until all are pulled for the same round."""
        everybody = [*self.honest, *self.strangers]
        await self._settle()
        await self._set_quorum(len(everybody))
        while self._is_pulling():  # the honest learners alone were asked before K was that
            await self._set_quorum(len(self.honest))
            await self._settle()
            await self._set_quorum(len(everybody))
        for stranger in self.strangers:
            await self._start_incarnation(stranger)
        await until(lambda: not self.look().is_committing)
        until_s = time.monotonic() + _PATIENCE_S
        while (due := self._asked(everybody)) is None:
            if self.failure or time.monotonic() > until_s:
                why = f"not everybody is asked; {self.leader.waits()}"
                raise AssertionError(self.failure or why)
            known = [v.global_step for v in self.protected().versions]
            for learner in everybody:
                await _step(learner, known if learner in self.strangers else [])
            await self._comes(lambda: self._asked(everybody) is not None)
        await until(self._is_at_rest)
        self._holders = self.look().holders
        async with asyncio.timeout(_PATIENCE_S):
            self.pulls = {x.learner_id: await _pull_for(x, due) for x in everybody}
        # Some recover, so that others are asked for their inner state.
        self._recipients = [Recipient(x) for x in self.strangers[:_NUM_RECIPIENTS]]

    def _is_at_rest(self) -> bool:
        """Whether no work is in flight that could be blamed on the next batch."""
        look = self.look()
        has_arrived = all(look.steps[x.learner_id] == x.local_step for x in self.honest)
        return has_arrived and not look.is_committing

    def _asked(self, learners: Iterable[FakeLearner]) -> int | None:
        """Global step of the round that waits for all of them; None where none does."""
        ids = {x.learner_id for x in learners}
        return next((step for step, asked in self.look().pulling.items() if asked == ids), None)

    async def finish(self) -> None:
        """Restarts the strangers, then commits a round with the honest learners.

        If an operator's rollback ended their round, they answer the next one.
        """
        before = self.protected().committed
        await self._drain_successors()
        for stranger in self.strangers:
            await self._start_incarnation(stranger, reports=False)  # what was asked of it is void
        await self._set_quorum(len(self.honest))
        told = [await x.push(self.pulls[x.learner_id]) for x in self.honest]
        until_s = time.monotonic() + _PATIENCE_S
        while not await self._comes(lambda: self.protected().committed > before):
            if self.failure or time.monotonic() > until_s:
                why = f"no round is committed after {before}; {self.leader.waits()}; {told}"
                raise AssertionError(self.failure or why)
            for learner in self.honest:
                await _step(learner, [])
            told += await self._answer()

    async def _drain_successors(self) -> None:
        """Drains each newcomer that took a drained stranger's data shard and so keeps it out."""
        if self.settings.data_mode == "leases":
            return
        for shard, holder in self.look().holders.items():
            if holder in STRANGERS or self._holders.get(shard) not in STRANGERS:
                continue
            successor = _Learner(self, holder)
            await self._start_incarnation(successor)
            drain = admin_pb2.DrainLearnerRequest(
                request_id=f"drain-{self._incarnation}", learner_id=holder
            )
            await self._admin.DrainLearner(drain, timeout=_PATIENCE_S)
            leave = pb.LeaveRequest(learner_id=holder, incarnation=successor.incarnation)
            await self.stub.Leave(leave, timeout=_PATIENCE_S)
            successor.hang_up()

    async def _answer(self) -> list[pb.PushResponse]:
        """Answers the pulls that the honest learners have received."""
        told = []
        for learner in self.honest:
            while (pull := _pull_of(learner)) is not None:
                told.append(await learner.push(pull))
        return told

    async def _settle(self) -> None:
        """Completes every open round, including those caused by operators' requests."""
        until_s = time.monotonic() + _PATIENCE_S
        while self._is_pulling():
            if self.failure or time.monotonic() > until_s:
                raise AssertionError(self.failure or f"a round never ends; {self.leader.waits()}")
            await self._answer()
            await asyncio.sleep(0.001)

    def _is_pulling(self) -> bool:
        return bool(self.look().pulling)

    async def _comes(self, condition: Callable[[], bool]) -> bool:
        """Waits briefly for a condition."""
        until_s = time.monotonic() + _STEP_AGAIN_S
        while not condition() and time.monotonic() < until_s:  # noqa: ASYNC110 - a state
            await asyncio.sleep(0.001)
        return condition()

    async def _start_incarnation(self, learner: FakeLearner, *, reports: bool = True) -> None:
        self._incarnation += 1
        if learner.call is not None:
            learner.hang_up()
        learner.received = asyncio.Queue()
        learner.request_id = f"life-{self._incarnation}"
        await learner.join()
        if reports:
            await learner.open()

    async def _set_quorum(self, quorum: int) -> None:
        self._incarnation += 1
        request = admin_pb2.SetQuorumRequest(
            request_id=f"quorum-{self._incarnation}", quorum=quorum
        )
        await self._admin.SetQuorum(request, timeout=_PATIENCE_S)

    # -- what is looked at -------------------------------------------------------------------------

    def protected(self) -> ProtectedState:
        """Returns the state that unauthorized calls must not change."""
        return self.look().protected

    async def is_quiet(self) -> str:
        """Waits until departed callers hold no resources, and returns any that remain."""
        for recipient in self._recipients:
            recipient.call.cancel()
            with contextlib.suppress(asyncio.CancelledError):
                await recipient.end()
        until_s = time.monotonic() + QUIET_S
        while time.monotonic() < until_s:
            held = self.look().held
            if not any(held.values()):
                return ""
            await asyncio.sleep(0.005)
        return f"still held: {held}"

    async def answers(self) -> None:
        """Asks for the status, and waits for the answer; raises where there is none."""
        await self._admin.GetStatus(admin_pb2.GetStatusRequest(), timeout=_PATIENCE_S)


async def _step(learner: FakeLearner, known: Sequence[int]) -> None:
    """Reports a step, and explains a report that does not arrive."""
    try:
        await learner.step(known_global_steps=known)
    except (asyncio.InvalidStateError, grpc.aio.AioRpcError) as error:
        why = f"the stream of {learner.learner_id} has ended: {await learner.end()}"
        raise AssertionError(why) from error


async def _pull_for(learner: FakeLearner, global_step: int | None) -> pb.Pull:
    """The pull of a round; those of others are over."""
    while True:
        pull = await learner.expect("pull")
        assert isinstance(pull, pb.Pull)
        if pull.global_step == global_step:
            return pull


def _pull_of(learner: FakeLearner) -> pb.Pull | None:
    """Returns the next pull among those already received."""
    while not learner.received.empty():
        message = learner.received.get_nowait()
        assert isinstance(message, pb.ReportResponse), f"{learner.learner_id} is told {message}"
        if message.WhichOneof("kind") == "pull":
            return message.pull
    return None


@contextlib.asynccontextmanager
async def world(
    leader: AnyLeader, folder: Path, data_mode: str, files: TlsFiles
) -> AsyncIterator[World]:
    """A world at work, not seeded yet."""
    made = World(leader, data_mode)
    await made.start(folder, files)
    try:
        yield made
    finally:
        await made.stop()


def known_strings(made: World) -> Sequence[str]:
    """Returns strings that the synchronizer recognizes, except the honest learners' ids."""
    told = [x.request_id for x in made.strangers]
    return (*STRANGERS, *told, made.settings.run_id, "bf16", "fp32", "safetensors", "float32")
