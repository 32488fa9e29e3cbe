"""A fake fleet for conductor and runner tests. It recovers by itself after a few seconds."""

from dataclasses import dataclass, field, replace

from decoupled_diloco.errors import DilocoError, Reason
from decoupled_diloco.telemetry.records import Round, Step
from diloco_fleet.chaos.conductor import Begin
from diloco_fleet.chaos.injector import Injector
from diloco_fleet.chaos.sample import LearnerSeen, Sample
from diloco_fleet.chaos.scenario import Fault, FaultKind
from diloco_fleet.chaos.undo import ActiveFault
from diloco_fleet.chaos.watch import Watch
from diloco_fleet.report.records import RunMetrics

UNKNOWN = "unknown"
"""The state of a learner that the leader has never seen."""
LEARNERS = ("learner-0", "learner-1", "learner-2")
NAMES = frozenset([*LEARNERS, "synchronizer-0", "synchronizer-1", "redis", "evaluator"])
SHARDS = frozenset({"shard-0", "shard-1", "shard-0-replica-1", "shard-1-replica-1"})


@dataclass
class FakeFleet:
    """A fake fleet with its own clock. Tests change its state directly.

    Attributes:
        now_s: the clock.
        away: the time until which each learner does not contribute, or a shard is not connected.
        dead: the time until which each process is down.
        shards: the names of the shards.
        relays: the names of the relays.
        joined: the term in which each learner has last joined.
    """

    now_s: float = 1000.0
    term: int = 1
    leader: str | None = "synchronizer-0"
    global_step: int = 0
    in_sync: bool = True
    merging: bool = True
    shards: frozenset[str] = frozenset()
    relays: frozenset[str] = frozenset()
    away: dict[str, float] = field(default_factory=dict)
    dead: dict[str, float] = field(default_factory=dict)
    lives: dict[str, int] = field(default_factory=lambda: dict.fromkeys(LEARNERS, 1))
    joined: dict[str, int] = field(default_factory=lambda: dict.fromkeys(LEARNERS, 1))
    accepted: dict[str, int] = field(default_factory=lambda: dict.fromkeys(LEARNERS, 0))
    states: dict[str, str] = field(default_factory=dict)
    silent_s: dict[str, float] = field(default_factory=dict)
    restarts: dict[str, int] = field(default_factory=dict)
    triggered: dict[int, str] = field(default_factory=dict)
    ended: str = ""
    nodes: dict[str, str] = field(default_factory=dict)
    steps: dict[str, list[Step]] = field(default_factory=dict)
    rounds: list[Round] = field(default_factory=list)

    def now(self) -> float:
        """The time."""
        return self.now_s

    def sleep(self, seconds: float) -> None:
        """Advances one second regardless of the argument, merging rounds and restoring learners."""
        self.now_s += max(seconds, 0.5)
        for name in [name for name, until in self.dead.items() if until <= self.now_s]:
            del self.dead[name]
            if name in self.lives:
                self.lives[name] += 1
            self.restarts[name] = self.restarts.get(name, 0) + 1
        self.away = {name: until for name, until in self.away.items() if until > self.now_s}
        if self.merging and self.leader is not None and self.leader not in self.dead:
            self.global_step += 1
            there = [name for name in LEARNERS if name not in {*self.dead, *self.away}]
            for name in there:
                self.joined[name] = self.term
                self.accepted[name] += 1
                self.steps.setdefault(name, []).append(self._step())
            self.rounds.append(self._round(tuple(there)))

    def _step(self) -> Step:
        return Step(
            time=self.now_s, global_step=self.global_step, loss=1.0, num_tokens=10,
            step_s=0.5, overhead_s=0.0, process_run=0,
        )  # fmt: skip

    def _round(self, contributors: tuple[str, ...]) -> Round:
        return Round(
            time=self.now_s, global_step=self.global_step, fragment=0, contributors=contributors,
            live=LEARNERS, tokens=10, measured_h=1.0, bytes_up=0, bytes_down=0, term=self.term,
        )  # fmt: skip

    def sample(self) -> Sample:
        """Returns the current sample."""
        learners = {
            name: LearnerSeen(
                state=self.states.get(name, "live"),
                incarnation=(self.joined[name], self.lives[name]),
                accepted=self.accepted[name],
                silent_s=self.silent_s.get(name, 0.1),
            )
            for name in LEARNERS
            if self.states.get(name) != UNKNOWN
        }
        leader = None if self.leader in self.dead else self.leader
        sample = Sample(
            at_s=self.now_s,
            running=(NAMES | self.shards | self.relays) - set(self.dead),
            restarts=dict(self.restarts),
            triggered=dict(self.triggered),
            ended=self.ended,
            nodes=self.nodes,
        )
        if leader is None:
            return sample
        return replace(
            sample,
            leader=leader,
            term=self.term,
            global_step=self.global_step,
            in_sync=self.in_sync,
            lease_held=True,
            num_shards=len(self.shards - {*self.dead, *self.away}),
            num_relays=len(self.relays - {*self.dead, *self.away}),
            learners=learners,
        )


class FakeInjector(Injector):
    """Injects faults into a fake fleet and records the calls.

    Attributes:
        done: everything that was asked, in order.
        open: injections that are not healed.
        stubborn: injections that cannot be healed.
        broken: whether looking fails.
        written: the metrics to return on successive reads, before the fleet's own.
    """

    name = "world"

    def __init__(self, fleet: FakeFleet) -> None:
        super().__init__()
        self.fleet = fleet
        self.done: list[str] = []
        self.open: set[int] = set()
        self.stubborn: set[int] = set()
        self.broken = False
        self.written: list[RunMetrics] = []

    def refusal(self, fault: Fault) -> str:
        return "a fake fleet loses no packets" if fault.fault is FaultKind.LOSS else ""

    @property
    def names(self) -> frozenset[str]:
        return NAMES | self.fleet.shards

    def _reach_fleet(self) -> Watch:
        return Watch({})

    def look(self) -> Sample:
        if self.broken:
            raise OSError("the eye is broken")
        return self.fleet.sample()

    def _inject(self, action: Begin, active: ActiveFault) -> None:
        names = [name for group in action.groups for name in group]
        self.done.append(f"{action.fault.fault} {' '.join(names)}")
        if action.fault.fault is FaultKind.KILL:
            self.fleet.dead |= dict.fromkeys(names, self.fleet.now_s + 3.0)
        elif action.fault.fault is FaultKind.REDIS_EMPTY:
            raise DilocoError(Reason.MEMBERSHIP_UNAVAILABLE, "Redis is not there")
        else:
            self.open.add(action.number)
            self.fleet.away |= dict.fromkeys(action.groups[0], 1e9)

    def heal(self, number: int) -> None:
        self.done.append("heal")
        if number in self.stubborn:
            raise DilocoError(Reason.INTERNAL, "it will not")
        self.open.discard(number)
        self.fleet.away.clear()

    def heal_all(self) -> list[str]:
        self.done.append("heal all")
        self.open &= self.stubborn
        self.fleet.away.clear()
        return [f"injection {number}" for number in sorted(self.open)]

    def settle(self) -> None:
        self.done.append("settle")

    def metrics(self) -> RunMetrics:
        self.done.append("metrics")
        if self.written:
            return self.written.pop(0)
        steps = {name: tuple(steps) for name, steps in self.fleet.steps.items()}
        return RunMetrics(steps=steps, rounds=tuple(self.fleet.rounds))

    def sync_interval(self) -> int:
        return 8

    def recipe(self) -> str:
        return "fast"
