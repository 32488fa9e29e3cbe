"""The state machine that runs a scenario: samples in, actions out. Pure.

The phases are ``steadying`` until every learner contributes and a standby is in sync, ``injecting``
for the scenario's duration, ``settling`` until the fleet has recovered, and ``over``.
"""

from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass, field
from enum import StrEnum

from diloco_fleet.chaos.record import Record
from diloco_fleet.chaos.sample import FleetProgress, Sample, advance, begin
from diloco_fleet.chaos.scenario import OF_REDIS, Fault, FaultKind, Scenario
from diloco_fleet.chaos.schedule import Injection
from diloco_fleet.chaos.targets import DONOR, REST, is_learner, is_relay, resolve_groups
from diloco_fleet.run_files import is_synchronizer


class Phase(StrEnum):
    """The phase of a scenario."""

    STEADYING = "steadying"
    INJECTING = "injecting"
    SETTLING = "settling"
    OVER = "over"


@dataclass(frozen=True, slots=True, kw_only=True)
class Begin:
    """Injects a fault into one group of targets, or between two for a partition.

    A fault at a point is only armed. Its target is a glob, and a process that matches it injects
    the fault when it gets there.
    """

    number: int
    fault: Fault
    groups: tuple[tuple[str, ...], ...]


@dataclass(frozen=True, slots=True, kw_only=True)
class Heal:
    """Heals the injection with this number, or disarms it if it has not fired."""

    number: int


Action = Begin | Heal


@dataclass(slots=True, kw_only=True)
class Conductor:
    """Runs one scenario on one fleet.

    Attributes:
        names: every process of the fleet.
        records: the outcome of each injection.
        stopped: why the scenario ended early; empty if it did not.
        expired: learners that the leader declared gone although no fault killed, froze or
            partitioned them.
        longest_silence_s: longest heartbeat gap of a learner that no such fault affected.
        longest_without_merging_s: longest time without a new global step.
        zero_s: the sample time at which the fleet became steady.
    """

    scenario: Scenario
    schedule: Sequence[Injection]
    names: frozenset[str]
    phase: Phase = Phase.STEADYING
    records: list[Record] = field(default_factory=list)
    stopped: str = ""
    expired: set[str] = field(default_factory=set)
    longest_silence_s: float = 0.0
    longest_without_merging_s: float = 0.0
    progress: FleetProgress | None = None
    zero_s: float = 0.0
    _when_steady: FleetProgress | None = None
    _started_s: float = 0.0
    _settling_s: float = 0.0
    _armed: set[int] = field(default_factory=set)
    _due: set[int] = field(default_factory=set)

    def __post_init__(self) -> None:
        faults = self.scenario.faults
        self.records = [Record(injection=x, fault=faults[x.fault_index]) for x in self.schedule]

    @property
    def is_over(self) -> bool:
        """Whether the scenario has ended."""
        return self.phase is Phase.OVER

    @property
    def restarts(self) -> dict[str, int]:
        """Restarts per process since the fleet became steady."""
        if self._when_steady is None:
            return {}
        before = self._when_steady.sample.restarts
        now = self._seen.sample.restarts
        return {name: count - before.get(name, 0) for name, count in now.items()}

    @property
    def merges(self) -> int:
        """Global steps observed since the fleet became steady."""
        before = self._when_steady.merges if self._when_steady is not None else 0
        return self._seen.merges - before if self.progress is not None else 0

    @property
    def crashes(self) -> dict[str, int]:
        """Exits per process that no injected fault explains."""
        planned = Counter(name for x in self.records if x.terminated_targets for name in x.affected)
        ends = Counter(self.restarts)
        if self._when_steady is not None:
            # A missing process has exited, but is not counted as a restart yet.
            ends.update(self._when_steady.sample.running - self._seen.sample.running)
        return ends - planned

    @property
    def awaited(self) -> str:
        """Describes what the scenario is waiting for; empty if it waits only for time."""
        if self.progress is None:
            return ""
        if self.phase is Phase.STEADYING:
            return self._why_not_steady
        pending = [x for x in self.records if x.is_pending and self.phase is Phase.SETTLING]
        names = [f"{x.fault.fault} {', '.join(sorted(x.affected))}" for x in pending]
        return f"waiting for recovery from: {'; '.join(names)}" if names else ""

    def handle(self, sample: Sample) -> list[Action]:
        """Processes a sample and returns the actions to take now."""
        if self.progress is None:
            self.progress = begin(sample)
            self._started_s = sample.at_s
        else:
            self.progress = advance(self.progress, sample)
        if sample.ended and self.phase is not Phase.OVER:
            return self.stop(f"the fleet has ended: {sample.ended}")
        if self.phase is Phase.STEADYING:
            self._steady(sample.at_s)
        if self.phase in (Phase.INJECTING, Phase.SETTLING):
            self._watch()
        actions: list[Action] = []
        if self.phase is Phase.INJECTING and self._now >= self.scenario.duration_s:
            self.phase = Phase.SETTLING
            self._settling_s = self._now
            actions = self._heal_all()
        elif self.phase is Phase.INJECTING:
            actions = self._abort_if_due()
            # Inject nothing after an abort, because some faults cannot be undone.
            if not self.is_over:
                actions = [self._heal(x) for x in self.records if x.is_due(self._now)]
                actions += self._inject_due()
        elif self.phase is Phase.SETTLING:
            # A process may have reached a fault point just before it was disarmed.
            actions = self._heal_all()
            is_late = self._now - self._settling_s > self.scenario.settle_s
            if is_late or not any(record.is_pending for record in self.records):
                self.phase = Phase.OVER
                actions += self._heal_all()
        return actions

    def stop(self, why: str) -> list[Action]:
        """Ends the scenario and returns the actions that heal every fault."""
        self.stopped = self.stopped or why
        self.phase = Phase.OVER
        return self._heal_all()

    # -- time -------------------------------------------------------------------------------------

    @property
    def _seen(self) -> FleetProgress:
        assert self.progress is not None, "a sample came first"
        return self.progress

    @property
    def _now(self) -> float:
        """Seconds since the fleet became steady."""
        return self._seen.sample.at_s - self.zero_s

    @property
    def _still_s(self) -> float:
        """Seconds without a merge, since the fleet became steady."""
        return self._seen.sample.at_s - max(self._seen.merged_at_s, self.zero_s)

    # -- steady state -----------------------------------------------------------------------------

    def _steady(self, at_s: float) -> None:
        if not (lacks := self._why_not_steady):
            self.phase = Phase.INJECTING
            self.zero_s = at_s
            self._when_steady = self._seen
        elif at_s - self._started_s > self.scenario.ready_s:
            self.stop(f"no steady state within {self.scenario.ready_s:g} s: {lacks}")

    @property
    def _why_not_steady(self) -> str:
        """Describes why the fleet is not steady; empty if it is."""
        seen = self._seen
        missing = [x for x in self.names if is_learner(x) and not seen.contributions.get(x)]
        if missing:
            return f"waiting for the first contribution of {', '.join(sorted(missing))}"
        if not seen.merges:
            return "waiting for the first merge"
        return "" if seen.sample.in_sync or not self._has_standby else "no standby is in sync"

    @property
    def _has_standby(self) -> bool:
        return sum(is_synchronizer(name) for name in self.names) > 1

    # -- injecting --------------------------------------------------------------------------------

    def _inject_due(self) -> list[Action]:
        actions: list[Action] = []
        for record in self.records:
            injection = record.injection
            fault = record.fault
            done = record.began_s is not None or record.problem or injection.number in self._armed
            if done or self._now < injection.at_s:
                continue
            if fault.on and not fault.at_point:
                # Remember the event, so that a postponed injection does not need another one.
                if fault.on in self._seen.events:
                    self._due.add(injection.number)
                if injection.number not in self._due:
                    continue
            if action := self._begin(record):
                actions.append(action)
        return actions

    def _begin(self, record: Record) -> Begin | None:
        """Returns the action, or notes in the record why it must wait."""
        groups = self._groups(record)
        if why := self._why_postponed(record, groups):
            record.held = why
            return None
        if record.fault.at_point:
            self._armed.add(record.injection.number)
        else:
            record.begin(groups, self._now, self._seen)
        return Begin(number=record.injection.number, fault=record.fault, groups=groups)

    def _available(self) -> frozenset[str]:
        """Returns the running processes that have recovered from every fault."""
        down = (x.affected for x in self.records if x.is_open or x.is_pending)
        return self._seen.sample.running.difference(*down)

    def _groups(self, record: Record) -> tuple[tuple[str, ...], ...]:
        fault = record.fault
        if fault.fault in OF_REDIS:
            return fault.groups
        if fault.who == DONOR:
            return (("learner-*",),)
        leader = self._seen.sample.leader
        groups = resolve_groups(fault.groups, self._available(), leader, record.injection.pick)
        if fault.fault is FaultKind.DRAIN:
            groups = tuple(self._with_neighbours(group) for group in groups)
        named = {name for group in groups for name in group}
        return tuple(
            tuple(sorted(self.names - named)) if wanted == (REST,) else group
            for wanted, group in zip(fault.groups, groups, strict=True)
        )

    def _with_neighbours(self, names: Sequence[str]) -> tuple[str, ...]:
        """Returns the given processes and all others on their nodes."""
        nodes = self._seen.sample.nodes
        emptied = {nodes[name] for name in names if name in nodes}
        others = {name for name, node in nodes.items() if node in emptied}
        return tuple(sorted(others.union(names)))

    def _why_postponed(self, record: Record, groups: tuple[tuple[str, ...], ...]) -> str:
        """Returns why an injection must wait; empty if it can begin.

        The fleet guarantees to survive only one synchronizer, shard or Redis fault at a time.
        """
        fault = record.fault
        if not all(groups):
            return f"no target available: {record.target_text}"
        if not groups or fault.at_point:
            return ""
        num_left = sum(map(is_learner, self._available().difference(groups[0])))
        if num_left < fault.spare:
            return f"only {num_left} learners would keep training, but spare is {fault.spare}"
        if self._has_standby and any(map(_is_of_hub, groups[0])):
            if not self._seen.sample.in_sync:
                return "no standby is in sync, and the fleet tolerates only one such fault"
            pending = [record.affected for record in self.records if record.is_pending]
            if any(_is_of_hub(name) for affected in pending for name in affected):
                return "the fleet is still recovering from a synchronizer or Redis fault"
        return ""

    def _heal_all(self) -> list[Action]:
        waiting = [number for number in self._armed if self.records[number].began_s is None]
        dead = (x.affected for x in self.records if x.is_pending and x.terminated_targets)
        if not self.is_over and any(is_learner(name) for names in dead for name in names):
            # Keep donor faults armed: the killed learner may restart after the scenario's end.
            waiting = [number for number in waiting if self.records[number].fault.who != DONOR]
        self._armed.difference_update(waiting)
        disarmed: list[Action] = [Heal(number=number) for number in sorted(waiting)]
        return [*disarmed, *(self._heal(record) for record in self.records if record.is_open)]

    def _heal(self, record: Record) -> Action:
        record.heal(self._now, self._seen)
        return Heal(number=record.injection.number)

    # -- watching ---------------------------------------------------------------------------------

    def _watch(self) -> None:
        seen = self._seen
        self.longest_without_merging_s = max(self.longest_without_merging_s, self._still_s)
        for number, name in seen.sample.triggered.items():
            if self.records[number].began_s is None:
                self.records[number].begin(((name,),), self._now, seen)
        targeted = {name for x in self.records if x.is_pending for name in x.disturbed}
        for record in self.records:
            record.watch(self._now, seen, targeted)
        if seen.sample.leader is not None:
            self._watch_others()

    def _watch_others(self) -> None:
        """Tracks expiry and heartbeat gaps of learners not killed, frozen or partitioned."""
        gentle = {FaultKind.LATENCY, FaultKind.BANDWIDTH, FaultKind.LOSS, FaultKind.CLOCK_SKEW}
        begun = (x for x in self.records if x.began_s is not None)
        rough = {name for x in begun if x.fault.fault not in gentle for name in x.disturbed}
        for name, learner in self._seen.sample.learners.items():
            if name in rough:
                continue
            if learner.state == "gone":
                self.expired.add(name)
            if learner.state in {"live", "disconnected"}:
                self.longest_silence_s = max(self.longest_silence_s, learner.silent_s)

    def _abort_if_due(self) -> list[Action]:
        abort = self.scenario.abort
        if (still_s := self._still_s) > abort.without_merging_s:
            return self.stop(f"the global step has not advanced for {still_s:.0f} s")
        num_learners = sum(map(is_learner, self._seen.sample.running))
        if num_learners < abort.learners_below:
            return self.stop(f"only {num_learners} learners are running")
        return []


def _is_of_hub(name: str) -> bool:
    return not (is_learner(name) or is_relay(name))
