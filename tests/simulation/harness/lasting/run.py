"""Runs one case of lasting faults, and holds what the fleet does against what it could do."""

import asyncio
import contextlib
import itertools
import random
import re
from collections import deque
from collections.abc import Iterator
from dataclasses import dataclass, field
from typing import Final

import grpc.aio

from decoupled_diloco.rpc.channel import ADMIN_DEADLINE_S
from decoupled_diloco.v1 import admin_pb2 as pb
from decoupled_diloco.v1.admin_pb2_grpc import AdminServiceStub
from tests.simulation.harness.convergence import run_until
from tests.simulation.harness.fleet import SimulatedFleet
from tests.simulation.harness.lasting.cases import CUTTING, SITES, SLOWING, Case, Fault, Harm, Party
from tests.simulation.harness.lasting.injection import STEP_S, cast_of, heal, inject, new_fleet
from tests.simulation.harness.lasting.survival import Need, can_call, unmet_needs
from tests.simulation.harness.learner import SimulatedLearner
from tests.simulation.harness.loop import Process
from tests.simulation.harness.run import running
from tests.simulation.harness.work import check_work

MAX_PAUSE_S: Final = 20.0
"""The longest time without a round in a fleet that could merge, and until a status says why not."""

WATCH_S: Final = 90.0
"""How long a fault is watched at most. The last connection across a silent link ends after 65 s."""

_EARLIER_S: Final = 15.0
"""How long earlier faults last."""
_LOOK_S: Final = 10.0
_LAST_S: Final = 2 * _LOOK_S
"""The end of the watch, in which the fleet must have settled."""
_LEAST_PACE: Final = 0.5
_STEADY_PACE: Final = 0.9
_WARM_ROUNDS: Final = 4
_START_S: Final = 30.0
_POLL_S: Final = 0.1
_STATUS_EVERY_S: Final = 5.0

_WORDS: Final = {
    Need.PROCESS: "frozen",
    Need.DISK: "disk|store",
    Need.SHARD: r"shard \d",
    Need.QUORUM: "quorum|no learner",
    Need.ROUNDS: "missing published rounds",
    Need.REDIS: "Redis",
}
"""How a status names each need."""
_HOLDING_BACK: Final = {Party.STANDBY, Party.LEADER_SHARD, Party.OTHER_SHARD, Party.STANDBY_SHARD}
"""The parties that must not slow the rounds down unnoticed."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Outcome:
    """What became of a fleet with lasting faults.

    Attributes:
        case: the fleet and its faults.
        seed: decided all timing.
        obstacles: what each synchronizer lacks; empty if one of them could merge.
        pause_s: the longest time without a published round after the faults began.
        pace: the rounds of the last seconds, as a share of those of a healthy fleet.
        num_terms: the terms that were won after the faults began.
        has_failed_over: whether the former standby leads in the end.
        num_steps, num_lost: the surviving learners' steps, and the lost ones, once per fragment.
        problems: the requirements that the fleet has missed.
        end_state: every process and status at the end, for a person to read.
    """

    case: Case
    seed: int
    obstacles: str
    pause_s: float
    pace: float
    num_terms: int
    has_failed_over: bool
    num_steps: int
    num_lost: int
    problems: tuple[str, ...]
    end_state: str = field(repr=False)

    def __str__(self) -> str:
        if self.obstacles:
            result = f"cannot merge ({self.obstacles})"
        else:
            leader = "the standby takes over" if self.has_failed_over else "the leader stays"
            result = f"{leader}, pause {self.pause_s:.1f} s, pace {self.pace:.2f}"
        return "; FAILED: ".join((f"{self.case} {self.seed}: {result}", *self.problems))


def run_case(case: Case, seed: int = 0) -> Outcome:
    """Runs a case; the same arguments give the same outcome.

    Raises:
        Exception: a safety invariant broke (``AssertionError``) or the shipped code failed. A note
            gives the command that repeats it, and the state of the fleet.
    """
    rng = random.Random(f"{case} {seed}")
    fleet = new_fleet(case, rng)
    scheduler = fleet.scheduler
    with running(fleet):
        try:
            is_warm = run_until(
                fleet,
                _START_S,
                lambda: fleet.oracle.num_rounds_published >= _WARM_ROUNDS and fleet.is_healthy(),
            )
            assert is_warm, "the fleet does not start"
            scheduler.run(scheduler.now + rng.uniform(0.0, STEP_S))
            operator = _Operator(fleet, case)
            operator.pass_earlier_faults()
            operator.start()
            outcome = operator.watch(seed)
            for loop in scheduler.loops:
                errors = loop.unretrieved_errors() if loop.is_alive else []
                assert not errors, f"tasks of {loop.process.name} failed unnoticed: {errors}"
        except Exception as error:
            command = f"python -m tests.simulation.harness --lasting {case} {seed}"
            error.add_note(f"repeat with `{command}`\n{fleet.describe()}")
            raise
        return outcome


class _Operator(Process):
    """Begins the faults, and then watches the rounds and every synchronizer's status.

    No link to it is ever cut.
    """

    def __init__(self, fleet: SimulatedFleet, case: Case) -> None:
        super().__init__(fleet.scheduler, "operator")
        self._fleet = fleet
        self._case = case
        self._cast = cast = cast_of(fleet)
        self._synchronizers = {
            Party.LEADER if x in cast[Party.LEADER] else Party.STANDBY: x
            for x in fleet.synchronizers
        }
        self._began_at = fleet.scheduler.now
        self._first_term = fleet.counts["terms"]
        self._round_times = [self._began_at]
        self._statuses: dict[Party, pb.GetStatusResponse] = {}
        self._was_falsely_healthy = False
        self._marks: deque[dict[str, tuple[int, int]]] = deque(maxlen=round(_LAST_S / _LOOK_S))

    def pass_earlier_faults(self) -> None:
        """Advances virtual time through the earlier faults, whose pause and terms do not count."""
        if not self._case.earlier:
            return
        for fault in self._case.earlier:
            inject(self._fleet, self._cast, fault)
        self.scheduler.run(self._began_at + _EARLIER_S)
        heal(self._fleet)
        self._round_times[0] = self._began_at = self.scheduler.now
        self._first_term = self._fleet.counts["terms"]

    async def main(self) -> None:
        """Runs until the simulation ends."""
        fleet = self._fleet
        for fault in self._case.faults:
            inject(fleet, self._cast, fault)
        for party in self._synchronizers:
            self.spawn(self._watch_status(party))
        while True:
            before = fleet.oracle.num_rounds_published
            await asyncio.sleep(_POLL_S)
            self._round_times += [self.scheduler.now] * (fleet.oracle.num_rounds_published - before)

    async def _watch_status(self, party: Party) -> None:
        address = self._synchronizers[party].address
        stub = AdminServiceStub(self._fleet.environment.rpc.open_channel(address))
        await asyncio.sleep(MAX_PAUSE_S)
        while True:
            with contextlib.suppress(grpc.aio.AioRpcError):
                status = await stub.GetStatus(pb.GetStatusRequest(), timeout=ADMIN_DEADLINE_S)
                self._statuses[party] = status
                has_stopped = self.scheduler.now > self._round_times[-1] + MAX_PAUSE_S
                self._was_falsely_healthy |= has_stopped and _is_healthy(status)
            await asyncio.sleep(_STATUS_EVERY_S)

    def watch(self, seed: int) -> Outcome:
        """Advances virtual time, and returns the outcome.

        A single cut or freeze is watched until all keepalives have failed. To save time, the watch
        of any other case ends as soon as its fleet merges at full pace and has no problem.
        """
        faults = self._case.faults
        is_silent = len(faults) == 1 and faults[0].harm in {*CUTTING, Harm.FROZEN}
        for count in range(1, round(WATCH_S / _LOOK_S) + 1):
            self._marks.append({x.name: self._progress_of(x) for x in self._fleet.learners})
            self.scheduler.run(self._began_at + count * _LOOK_S)
            may_end = not is_silent and count * _LOOK_S > _LAST_S and self._pace() >= _STEADY_PACE
            if may_end and not self._judge(seed).problems:
                break
        return self._judge(seed)

    def _pace(self) -> float:
        since = self.scheduler.now - _LAST_S
        return sum(at > since for at in self._round_times) * STEP_S / _LAST_S

    def _progress_of(self, learner: SimulatedLearner) -> tuple[int, int]:
        """Returns the newest round that a learner has received, and the newest that merged it."""
        received = max((x.version.global_step for x in learner.held.values()), default=0)
        merged = (
            node.record.global_step
            for node in self._fleet.oracle.lineages.nodes.values()
            if any(x.learner_id == learner.learner_id for x in node.record.contributions)
        )
        return received, max(merged, default=0)

    # -- the verdict -----------------------------------------------------------------------------

    def _judge(self, seed: int) -> Outcome:
        fleet = self._fleet
        now = self.scheduler.now
        up_to_date = [
            party
            for party, x in self._synchronizers.items()
            if fleet.oracle.has_every_published_round(x.identity.store_id)
        ]
        lacks = unmet_needs(self._case, up_to_date)
        could_merge = not all(lacks.values())
        pause_s = max(b - a for a, b in itertools.pairwise((*self._round_times, now)))
        pace = self._pace()
        num_terms = fleet.counts["terms"] - self._first_term
        problems = list(
            self._check_merging(pause_s, pace) if could_merge else self._check_stop(lacks)
        )
        fleet.counts["steps_of_survivors"] = fleet.counts["steps_of_survivors_lost"] = 0
        problems += check_work(fleet, fleet.tip_of(self._synchronizers[self._leader()]))
        if num_terms > 1:
            problems.append(f"leaders take turns, in {num_terms} terms")
        if self._was_falsely_healthy:
            problems.append("the status is healthy although merging has stopped")
        obstacles = (f"the {x} lacks {' and '.join(sorted(needs))}" for x, needs in lacks.items())
        statuses = (f"status of the {x}: {_text_of(y)}" for x, y in self._statuses.items())
        roles = (f"the {party} was {x.name}" for party, x in self._synchronizers.items())
        return Outcome(
            case=self._case,
            seed=seed,
            obstacles="" if could_merge else ", ".join(obstacles),
            pause_s=pause_s,
            pace=pace,
            num_terms=num_terms,
            has_failed_over=self._leader() is Party.STANDBY,
            num_steps=fleet.counts["steps_of_survivors"],
            num_lost=fleet.counts["steps_of_survivors_lost"],
            problems=tuple(problems),
            end_state="\n".join((", ".join(roles), fleet.describe(), *statuses)),
        )

    def _leader(self) -> Party:
        """Returns the synchronizer with the newest record, or the leader if both have it."""

        def newest(party: Party) -> tuple[int, bool]:
            synchronizer = self._synchronizers[party]
            return (self._fleet.tip_of(synchronizer) or (0, 0))[0], synchronizer.is_leader

        return max(self._synchronizers, key=newest)

    def _check_merging(self, pause_s: float, pace: float) -> Iterator[str]:
        """Yields the failures of a fleet that could merge."""
        case = self._case
        if not pace:
            yield "merging stops"
            return
        if pause_s > MAX_PAUSE_S:
            yield f"merging pauses for over {MAX_PAUSE_S:g} s"
        slow = {x for fault in case.faults if fault.harm in SLOWING for x in fault.parties}
        leader = self._leader()
        is_east_only = all({Party.EAST, Party.RELAY} & {*x.parties} for x in case.faults)
        if pace < _STEADY_PACE and is_east_only and case.num_sites == 1:
            yield "a site that the quorum does not need sets the pace"
        if pace < _LEAST_PACE and not slow:
            yield "rounds slow down although nothing is slow"
        if pace < _LEAST_PACE and slow & _HOLDING_BACK and _is_healthy(self._statuses[leader]):
            yield "the status is healthy although a standby or a shard slows the rounds down"
        is_lossy = any(x.harm is Harm.LOSSY for x in case.faults)
        if pace < _LEAST_PACE and is_lossy and _is_healthy(self._statuses[leader]):
            yield "the status is healthy although lost packets slow the rounds down"
        for site in SITES:
            if can_call(case, leader, site):
                yield from self._check_site(site)

    def _check_site(self, site: Party) -> Iterator[str]:
        """Yields the failures towards a site that reaches the leader."""
        for learner in (x for x in self._fleet.learners if x in self._cast[site]):
            received, merged = self._progress_of(learner)
            received_before, merged_before = self._marks[0][learner.name]
            if received == received_before:
                yield f"{site} receives no updates"
            if merged == merged_before:
                yield f"{site} is not merged"
            assert learner.data is not None, "the run leases its data"
            if learner.data.status.num_lost and not self._has_unrecorded_leases(site):
                yield f"{site} loses its data leases"

    def _has_unrecorded_leases(self, site: Party) -> bool:
        """Whether a site started under a leader that could not record the end of its old leases."""
        faults = {Fault(Harm.STARTING, site), Fault(Harm.DISK_HUNG, Party.LEADER)}
        return faults <= set(self._case.faults)

    def _check_stop(self, lacks: dict[Party, set[Need]]) -> Iterator[str]:
        """Yields the failures of a fleet that could not merge."""
        # Pushes may still arrive over a link that drops the updates, and are then merged safely.
        may_push = any(x.harm is Harm.SMALL_PACKETS for x in self._case.faults)
        if self._round_times[-1] > self._began_at + MAX_PAUSE_S and not may_push:
            yield "rounds are published although that cannot be safe"
        leading = {x: y for x, y in self._statuses.items() if y.role == "leading"}
        names_cause = [
            any(re.search(_WORDS[need], _text_of(status)) for need in lacks[party])
            for party, status in (leading or self._statuses).items()
        ]
        if names_cause and not (all(names_cause) if leading else any(names_cause)):
            yield "the status does not name the cause"


def _is_healthy(status: pb.GetStatusResponse) -> bool:
    return status.health.state == "healthy"


def _text_of(status: pb.GetStatusResponse) -> str:
    return f"{status.health.state}: {status.health.message}"
