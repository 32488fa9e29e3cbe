"""A whole fleet on the fault simulator, driven by a schedule instead of drawn faults.

Learners have real models and optimizers. Messages and jobs take no time, so schedule and seed
decide all. The simulator's oracle checks every record, merge and publication.
"""

import asyncio
import contextlib
import random
from collections import Counter
from collections.abc import AsyncIterator, Callable, Iterable
from pathlib import Path
from typing import Final

import torch

from decoupled_diloco.errors import Reason, UsageError
from decoupled_diloco.layout import layout_in
from learner_client import ModuleParameters
from learner_client.checkpoint.snapshots import SnapshotDirectory
from learner_client.train.model import build_model
from synchronizer_server.core import events as ev
from synchronizer_server.leader.engine import Engine
from synchronizer_server.node.restore import LATEST, choose
from tests.simulation.harness.environment import Environment, observe
from tests.simulation.harness.lease_store import LeaseStore
from tests.simulation.harness.oracle import Oracle
from tests.simulation.harness.rpc import Rpc
from tests.simulation.harness.store import SimulatedStore
from tests.simulation.harness.synchronizer import SimulatedSynchronizer
from tests.support.scripted.environment import InstantNetwork, run_in_virtual_time, settle
from tests.support.scripted.learner import FleetSpec, ScriptedLearner
from tests.support.scripted.schedule import (
    Action,
    Advance,
    FleetResult,
    GoBack,
    Join,
    Kill,
    LearnerResult,
    Leave,
    Resume,
    StartSynchronizer,
    Step,
    StopSynchronizer,
    TakeSnapshot,
    collect,
)

_DRAIN_S: Final = 10.0
_COME_BACK_S: Final = 60
_POLL_S: Final = 0.01


def _environment_of(spec: FleetSpec) -> Environment:
    """The surroundings of a fleet with one synchronizer, in the running script's virtual time."""
    settings, counts, rng = spec.settings, Counter(), random.Random(spec.seed)
    network = InstantNetwork(asyncio.get_running_loop().scheduler, rng)
    lease_store = LeaseStore(network, settings.lease_timeout_s / 2)
    lease_store.start()
    layout = layout_in(settings, ModuleParameters(build_model(spec.model, seed=0)).tensors)
    oracle = Oracle(settings, layout, lease_store, counts)
    oracle.has_standby = False
    return Environment(
        settings=settings,
        layout=layout,
        addresses=("127.0.0.1:50051",),
        scheduler=network.scheduler,
        rpc=Rpc(network),
        lease_store=lease_store,
        oracle=oracle,
        rng=rng,
        counts=counts,
        is_instant=True,
    )


async def _until(is_done: Callable[[], bool]) -> None:
    await settle()
    while not is_done():  # A process cannot await the tasks of another.
        await asyncio.sleep(_POLL_S)
        await settle()


class _RecordingSynchronizer(SimulatedSynchronizer):
    """Lists the records that all its runs commit."""

    def _open_store(self) -> None:
        records = self.store.records if self.num_starts else []
        super()._open_store()
        self.store.records = records
        observe(
            asyncio.get_running_loop(),
            self.store.commit,
            lambda _, x, *__, **___: records.append(x),
        )


class ScriptedFleet:
    """A fleet that follows a script; see ``scripted_fleet`` and ``run_fleet``.

    Args:
        spec: what the fleet is.

    Attributes:
        process: the synchronizer's process, dead or alive.
        learners: learners that are there, by index.
    """

    def __init__(self, spec: FleetSpec) -> None:
        self.spec = spec
        self._environment = environment = _environment_of(spec)
        self.process = _RecordingSynchronizer(environment, *environment.addresses)
        self.learners: dict[int, ScriptedLearner] = {}
        self._engines: list[Engine] = []
        self._past: list[LearnerResult] = []
        self._num_lives: Counter[int] = Counter()
        self._joining: dict[int, tuple[ScriptedLearner, asyncio.Task[None]]] = {}

    @property
    def store(self) -> SimulatedStore:
        """The synchronizer's store. Its ``records`` are all that were committed, in order."""
        return self.process.store

    @property
    def synchronizer(self) -> SimulatedSynchronizer | None:
        """The synchronizer, while there is one."""
        return self.process if self.process.is_alive else None

    async def apply(self, action: Action) -> None:
        """Does one thing and settles: returns when nothing is left to do at this moment.

        Raises:
            UsageError: CONFIG_INVALID where that cannot be done now.
            DilocoError: what ended a learner or the synchronizer.
        """
        match action:
            case Join():
                await self._join(action.learner)
            case Step():
                self._at(action.learner).step()
            case Leave():
                await self._end(action.learner, silently=False)
            case Kill():
                await self._end(action.learner, silently=True)
            case Advance():
                await asyncio.sleep(action.seconds)
            case StopSynchronizer():
                await self._stop(drain=action.drain)
            case StartSynchronizer():
                await self._start()
            case TakeSnapshot():
                self._running().handle(ev.SnapshotWanted())
            case GoBack():
                self.process.restore_snapshot()
            case Resume():
                await self._join(action.learner, self._part(action.learner))
        await settle()
        self._arrived()
        if self.process.exit_error is not None:
            raise self.process.exit_error

    async def finish(self) -> FleetResult:
        """Drains the synchronizer, applies what it published, and returns the result.

        Learners that were cut off get time to come back. Every learner takes one more inner step,
        at whose boundary the last updates land.
        """
        engine = self._running()
        for _ in range(_COME_BACK_S):
            if all(x.learner.status.online for x in self.learners.values()):
                break
            await self.apply(Advance(seconds=1.0))
        engine.handle(ev.DrainStarted())
        end = engine.clock() + _DRAIN_S
        await _until(lambda: engine.complete.is_set() or engine.clock() > end)
        for scripted in self.learners.values():
            scripted.step()
        await settle()
        lives = [self._read(index) for index in sorted(self.learners)]
        return collect(
            self.store.records,
            [*self._past, *lives],
            [x.totals for x in self._engines],
            engine,
        )

    # -- synchronizer ----------------------------------------------------------------------

    async def _start(self) -> None:
        if self.process.is_alive:
            raise _impossible("the synchronizer runs already")
        self.process.start()
        await settle()
        self._engines.append(self.process.engine)

    async def _stop(self, *, drain: bool) -> None:
        self._running()
        if drain:
            self.process.stopping.set()
            await _until(lambda: self.process.engine is None)
        self.process.kill()

    def _running(self) -> Engine:
        if self.process.engine is None:
            raise _impossible("there is no synchronizer; start it first")
        return self.process.engine

    # -- learners --------------------------------------------------------------------------

    def _at(self, index: int) -> ScriptedLearner:
        if index not in self.learners:
            raise _impossible(f"learner {index} is not there; let it join first")
        return self.learners[index]

    def _part(self, index: int) -> Path:
        assert self.spec.snapshots is not None, "there is a directory for snapshots"
        parts, newest = (
            SnapshotDirectory(self.spec.snapshots),
            choose(self.store.snapshots.complete(), LATEST),
        )
        return parts.part(newest.name, f"learner-{index}")

    async def _join(self, index: int, part: Path | None = None) -> None:
        self._running()
        if index in self.learners or index in self._joining:
            raise _impossible(f"learner {index} is there already; kill it first")
        self._num_lives[index] += 1
        scripted = ScriptedLearner(self.spec, index, self._num_lives[index], self._environment)
        task = scripted.loop.create_task(scripted.join(part))
        self._joining[index] = (scripted, task)
        if self.spec.recover == "params":
            await _until(task.done)  # it needs no step of another learner

    def _arrived(self) -> None:
        """Learners that have joined meanwhile are there.

        Raises:
            DilocoError: why one could not join.
        """
        for index, (scripted, task) in list(self._joining.items()):
            if task.done():
                del self._joining[index]
                task.result()
                self.learners[index] = scripted

    async def _end(self, index: int, *, silently: bool) -> None:
        if index in self._joining and silently:
            self._joining.pop(index)[0].kill()
            return
        scripted = self._at(index)
        self._past.append(self._read(index, ended=True))
        del self.learners[index]
        if not silently:
            leaving = scripted.loop.create_task(scripted.leave())
            await _until(leaving.done)
            leaving.result()
        scripted.kill()

    def _read(self, index: int, *, ended: bool = False) -> LearnerResult:
        scripted = self.learners[index]
        return LearnerResult.read(
            scripted.learner,
            scripted.model,
            learner_id=scripted.learner_id,
            is_present=not ended,
            losses=tuple(scripted.losses),
            changes=tuple(scripted.changes),
        )


@contextlib.asynccontextmanager
async def scripted_fleet(spec: FleetSpec) -> AsyncIterator[ScriptedFleet]:
    """A fleet with its synchronizer started, for a script in `run_in_virtual_time`."""
    num_threads = torch.get_num_threads()
    torch.set_num_threads(1)  # sums of several threads have no fixed order
    fleet = ScriptedFleet(spec)
    try:
        await fleet.apply(StartSynchronizer())
        yield fleet
    finally:
        torch.set_num_threads(num_threads)


def run_fleet(spec: FleetSpec, schedule: Iterable[Action]) -> FleetResult:
    """Plays a schedule from beginning to end.

    Raises:
        UsageError: CONFIG_INVALID for a schedule that cannot be, with the number of the action.
        DilocoError: what ended a learner or the synchronizer.
    """

    async def main() -> FleetResult:
        async with scripted_fleet(spec) as fleet:
            for number, action in enumerate(schedule, start=1):
                try:
                    await fleet.apply(action)
                except UsageError as error:
                    raise UsageError(
                        error.reason, f"action {number} of the schedule: {error.message}"
                    ) from error
            return await fleet.finish()

    return run_in_virtual_time(main())


def _impossible(why: str) -> UsageError:
    return UsageError(Reason.CONFIG_INVALID, why)
