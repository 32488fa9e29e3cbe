"""The definition of a scenario: its hypothesis, faults, bounds and duration. Pure values."""

import math
import signal
from collections import Counter
from collections.abc import Mapping
from dataclasses import asdict, dataclass, field
from enum import StrEnum
from typing import Any, Final

from decoupled_diloco.errors import UsageError, invalid
from decoupled_diloco.fault_points import FaultPoint
from decoupled_diloco.layout import MAX_SHARDS
from diloco_fleet.chaos.targets import DONOR, REDIS, REST, SHARD, check_target, is_random, role_of
from diloco_fleet.run_files import SYNCHRONIZER

_LONGEST_S: Final = 7 * 86400.0
_MAX_INJECTIONS: Final = 10_000
_FAULT_RANGES: Final = {
    **dict.fromkeys(("at_s", "first_s"), (0.0, _LONGEST_S)),
    **dict.fromkeys(("mtbf_s", "duration_s", "resumes_s", "recovery_s"), (0.1, _LONGEST_S)),
    "spare": (0, 1e6),
    "delay_s": (0.001, 60.0),
    "mbit_per_s": (0.001, 1e6),
    "share": (1e-4, 0.9),
    "offset_s": (-1e9, 1e9),
}


class FaultKind(StrEnum):
    """The faults that can be injected."""

    KILL = "kill"
    """Kills a process immediately. Its supervisor restarts it."""
    RESTART = "restart"
    """Stops a process gracefully. Its supervisor restarts it."""
    EVICT = "evict"
    """Evicts a pod, subject to disruption budgets. Its workload recreates it."""
    DRAIN = "drain"
    """Cordons a node for a duration and evicts the fleet's pods from it."""
    FREEZE = "freeze"
    """Suspends a process for a duration."""
    PARTITION = "partition"
    """Blocks the traffic between two groups for a duration, in one direction or in both."""
    LATENCY = "latency"
    """Delays all traffic of a process for a duration."""
    BANDWIDTH = "bandwidth"
    """Limits the bandwidth of a process for a duration."""
    LOSS = "loss"
    """Drops a share of the packets that a process sends, for a duration."""
    REDIS_LOSS = "redis-loss"
    """Makes Redis unreachable for a duration."""
    REDIS_EMPTY = "redis-empty"
    """Deletes all data in Redis."""
    DISK_FULL = "disk-full"
    """Fills the disk of a synchronizer's store for a duration."""
    DISK_HANG = "disk-hang"
    """Makes the store of a synchronizer or a shard hang for a duration."""
    DAMAGE = "damage"
    """Flips one bit in the store of a synchronizer or a shard."""
    SNAPSHOTS_HANG = "snapshots-hang"
    """Makes the folder of the snapshots hang for a duration."""
    CLOCK_SKEW = "clock-skew"
    """Offsets the wall clock of a process for a duration."""


class Direction(StrEnum):
    """The traffic that a partition drops, as seen from its first group."""

    BOTH = "both"
    INBOUND = "inbound"
    OUTBOUND = "outbound"

    @property
    def drops_inbound(self) -> bool:
        """Whether the first group receives nothing from the second."""
        return self is not Direction.OUTBOUND

    @property
    def drops_outbound(self) -> bool:
        """Whether the second group receives nothing from the first."""
        return self is not Direction.INBOUND


AT_ONCE: Final = frozenset(
    {FaultKind.KILL, FaultKind.RESTART, FaultKind.EVICT, FaultKind.REDIS_EMPTY, FaultKind.DAMAGE}
)
"""Faults without a duration. The fleet heals them itself."""

TERMINATING: Final = frozenset(
    {FaultKind.KILL, FaultKind.RESTART, FaultKind.EVICT, FaultKind.DRAIN}
)
"""Faults that terminate their targets, which then restart."""

SIGNALS: Final = {FaultKind.KILL: signal.SIGKILL, FaultKind.RESTART: signal.SIGTERM}

OF_NODES: Final = frozenset({FaultKind.EVICT, FaultKind.DRAIN})
"""Faults that require a cluster with nodes."""

OF_REDIS: Final = frozenset({FaultKind.REDIS_LOSS, FaultKind.REDIS_EMPTY})

OF_FILES: Final = frozenset({FaultKind.DAMAGE, FaultKind.SNAPSHOTS_HANG})
"""Faults that require access to the run directory."""

SCRIPTED: Final = frozenset({FaultKind.CLOCK_SKEW, FaultKind.DISK_HANG})
"""Faults that require processes which were started with a fault script."""

_OF_STORES: Final = frozenset({FaultKind.DAMAGE, FaultKind.DISK_HANG})
_WITHOUT_TARGET: Final = OF_REDIS | {FaultKind.PARTITION, FaultKind.SNAPSHOTS_HANG}
_FIGURES: Final = {
    FaultKind.LATENCY: "delay_s",
    FaultKind.BANDWIDTH: "mbit_per_s",
    FaultKind.LOSS: "share",
    FaultKind.CLOCK_SKEW: "offset_s",
}


class Event(StrEnum):
    """An event that is observable in every fleet and can trigger a fault."""

    LEADER_CHANGE = "leader-change"
    """A new term has merged its first round."""
    LEARNER_GONE = "learner-gone"
    """A learner is no longer live."""
    LEARNER_BACK = "learner-back"
    """An absent learner is live again."""


POINTS: Final = frozenset(str(point) for point in FaultPoint)
"""Named fault points in the protocol, at which a process injects a fault into itself."""


def _wrong(where: str, message: str) -> UsageError:
    return invalid(f"{where}: {message}")


def _check_ranges(where: str, section: object, **ranges: tuple[float, float]) -> None:
    """Checks the named fields of a section. One may be unset, or hold several numbers."""
    for name, (low, high) in ranges.items():
        given = getattr(section, name)
        for value in given if isinstance(given, tuple) else (given,):
            if value is not None and not low <= value <= high:
                raise _wrong(where, f"{name} is {value:g}; must be between {low:g} and {high:g}")


@dataclass(frozen=True, slots=True, kw_only=True)
class Fault:
    """A kind of fault, its target and its timing.

    Exactly one of ``at_s``, ``mtbf_s`` and ``on`` sets the timing.

    Attributes:
        who: the target; see `targets`. Empty for partitions, and for Redis and snapshots.
        between: the two groups of a partition, each a comma-separated list of targets. ``rest``
            means all other processes.
        direction: the traffic that a partition drops.
        at_s: injection times, in seconds since the fleet became steady.
        mtbf_s: mean of the exponentially distributed time between injections.
        on: the `Event` or fault point that triggers the fault.
        first_s: the earliest injection time, for ``mtbf_s`` and ``on``.
        spare: the injection waits while it would leave fewer learners than this training.
        duration_s: time from injection to healing, for faults that last.
        delay_s: latency added in each direction.
        mbit_per_s: bandwidth in each direction, shared by all connections.
        share: share of packets lost.
        offset_s: offset of the wall clock.
        resumes_s: maximum time without merging while the fault lasts. It is less than
            ``duration_s``, so the fleet must get round the fault by itself.
        recovery_s: maximum time from healing to recovery.
    """

    fault: FaultKind
    who: str = ""
    between: tuple[str, ...] = ()
    direction: Direction = Direction.BOTH
    at_s: tuple[float, ...] = ()
    mtbf_s: float | None = None
    on: str = ""
    first_s: float = 0.0
    spare: int = 0
    duration_s: float | None = None
    delay_s: float | None = None
    mbit_per_s: float | None = None
    share: float | None = None
    offset_s: float | None = None
    resumes_s: float | None = None
    recovery_s: float = 60.0

    def __post_init__(self) -> None:
        where = f"fault {self.fault}"
        self._check_targets(where)
        self._check_when(where)
        self._check_figures(where)
        _check_ranges(where, self, **_FAULT_RANGES)
        if self.resumes_s is not None and self.duration_s is None:
            raise _wrong(where, "resumes_s needs a fault that lasts; use recovery_s")
        if self.resumes_s and self.duration_s and self.resumes_s >= self.duration_s:
            raise _wrong(where, "the fault must outlast resumes_s; raise duration_s")

    @property
    def title(self) -> str:
        """The kind of fault, with its direction if it has only one."""
        return f"{self.direction} {self.fault}".removeprefix(f"{Direction.BOTH} ")

    @property
    def at_once(self) -> bool:
        """Whether the fault has no duration."""
        return self.fault in AT_ONCE

    @property
    def at_point(self) -> bool:
        """Whether a process injects the fault into itself at a fault point."""
        return self.on in POINTS

    @property
    def is_scripted(self) -> bool:
        """Whether the fault requires processes which were started with a fault script."""
        return self.at_point or self.fault in SCRIPTED

    @property
    def must_be_exact(self) -> bool:
        """Whether this is a partition that must cut nothing but what it names.

        A leader that is cut off from more would simply lose its lease, and pass for that reason.
        """
        is_one_way = self.direction is not Direction.BOTH
        return self.fault is FaultKind.PARTITION and (is_one_way or self.resumes_s is not None)

    @property
    def groups(self) -> tuple[tuple[str, ...], ...]:
        """The targets: two groups for a partition, none for snapshots, and otherwise one."""
        if not self.between:
            who = REDIS if self.fault in OF_REDIS else self.who
            return ((who,),) if who else ()
        return tuple(
            tuple(part.strip() for part in group.split(",") if part.strip())
            for group in self.between
        )

    @property
    def targets(self) -> tuple[str, ...]:
        """Every target, as the scenario names it."""
        return tuple(target for group in self.groups for target in group)

    def _check_targets(self, where: str) -> None:
        if self.fault is FaultKind.PARTITION:
            if len(self.between) != 2 or not all(self.groups):
                raise _wrong(where, 'give its two groups, as in between = ["learner-0", "rest"]')
            self._check_groups(where)
        elif self.between:
            raise _wrong(where, "only a partition takes between; use who")
        elif self.direction is not Direction.BOTH:
            raise _wrong(where, "only a partition has a direction; remove it")
        if self.fault in _WITHOUT_TARGET:
            if self.who:
                raise _wrong(where, f"who is {self.who!r}, but this fault takes no target")
        elif not self.who:
            raise _wrong(where, "who is missing: the leader, random learner, learner-0, ...")
        elif self.fault is FaultKind.DISK_FULL and role_of(self.who) != SYNCHRONIZER:
            raise _wrong(
                where, f"who is {self.who!r}, but only a synchronizer's disk can be filled"
            )
        elif self.fault in _OF_STORES and role_of(self.who) not in {SYNCHRONIZER, SHARD}:
            raise _wrong(
                where,
                f"who is {self.who!r}, but it has no store; name a synchronizer or a shard, such "
                "as the leader, the follower or a shard of the leader",
            )
        elif self.fault is FaultKind.CLOCK_SKEW and self.who == REDIS:
            raise _wrong(where, "the clock of Redis cannot be skewed")
        is_recovery = self.who == DONOR and self.on == str(FaultPoint.MID_RECOVERY)
        if DONOR in self.targets and not is_recovery:
            raise _wrong(where, 'the donor exists only during a recovery; set on = "mid_recovery"')
        if self.at_point and self.who.startswith("every "):
            raise _wrong(where, "a fault point takes one target; name one, or use a random one")
        for target in self.targets:
            if target != REST or not self.between:
                check_target(target, where)

    def _check_groups(self, where: str) -> None:
        one, other = self.groups
        if one == (REST,) == other:
            raise _wrong(where, "only one group can be rest")
        for group in self.groups:
            if REST in group and group != (REST,):
                raise _wrong(where, "rest means all other processes and must be alone in its group")
        # Only random targets may repeat, because they resolve to different processes.
        named = [target for target in (*one, *other) if not is_random(target)]
        if twice := [target for target, count in Counter(named).items() if count > 1]:
            raise _wrong(where, f"{twice[0]} is named twice; a process can be in only one group")

    def _check_when(self, where: str) -> None:
        given = [bool(self.at_s), self.mtbf_s is not None, bool(self.on)]
        if sum(given) != 1:
            raise _wrong(where, "give one of at_s (times), mtbf_s (a mean) and on (an event)")
        if self.at_s and self.first_s:
            raise _wrong(where, "first_s has no effect with at_s; remove it")
        if self.on and self.on not in POINTS and self.on not in tuple(Event):
            raise _wrong(where, f"on is {self.on!r}; one of {', '.join([*Event, *sorted(POINTS)])}")
        if self.at_point and self.fault not in {FaultKind.KILL, FaultKind.FREEZE}:
            raise _wrong(where, "a fault point supports only kill and freeze")

    def _check_figures(self, where: str) -> None:
        if self.at_once and self.duration_s is not None:
            raise _wrong(where, "this fault is instantaneous; remove duration_s")
        if not self.at_once and self.duration_s is None:
            raise _wrong(where, "duration_s is missing; set how long the fault lasts")
        needed = _FIGURES.get(self.fault)
        for name in _FIGURES.values():
            if getattr(self, name) is not None and name != needed:
                raise _wrong(where, f"{name} has no effect on this fault; remove it")
        if needed is not None and getattr(self, needed) is None:
            raise _wrong(where, f"{needed} is missing")
        if self.offset_s == 0:
            raise _wrong(where, "offset_s must not be 0")


@dataclass(frozen=True, slots=True, kw_only=True)
class Hypothesis:
    """The steady-state hypothesis: bounds that must hold despite the faults. None skips a query.

    Attributes:
        uptime: minimum share of the time in which at least one learner is in an inner step.
        goodput: minimum share of the learners' time that is spent in inner steps.
        participation: minimum ratio of contributors to live learners.
        measured_h: maximum relative deviation of the measured H from its setting.
        rounds_lost: maximum number of rounds that a learner applied and that are not on the final
            lineage.
        without_merging_s: maximum time without a new global step.
        leader_changes: maximum number of leader changes.
        expired: maximum number of learners declared gone that were not killed, frozen or
            partitioned.
        silent_s: maximum heartbeat gap of learners that were not killed, frozen or partitioned.
        crashes: maximum number of process exits that no fault explains.
        loss_spikes: maximum number of spikes of the training loss and of the held-out loss.
    """

    uptime: float | None = None
    goodput: float | None = None
    participation: float | None = None
    measured_h: float | None = None
    rounds_lost: int | None = None
    without_merging_s: float | None = None
    leader_changes: int | None = None
    expired: int | None = None
    silent_s: float | None = None
    crashes: int | None = None
    loss_spikes: int | None = None

    def __post_init__(self) -> None:
        shares = dict.fromkeys(("uptime", "goodput", "participation", "measured_h"), (0.0, 1.0))
        _check_ranges("steady", self, **dict.fromkeys(self.asked, (0.0, _LONGEST_S)) | shares)
        if not self.asked:
            raise _wrong("steady", "no query is given; add one, such as rounds_lost = 0")

    @property
    def asked(self) -> dict[str, float]:
        """The configured bounds, by query name."""
        return {name: value for name, value in asdict(self).items() if value is not None}


@dataclass(frozen=True, slots=True, kw_only=True)
class AbortWhen:
    """Conditions that abort a scenario and heal all faults.

    Attributes:
        without_merging_s: abort if the global step does not advance for this long.
        learners_below: abort if fewer learners than this are running.
    """

    without_merging_s: float = 300.0
    learners_below: int = 0

    def __post_init__(self) -> None:
        _check_ranges("abort", self, without_merging_s=(1, _LONGEST_S), learners_below=(0, 1e6))


@dataclass(frozen=True, slots=True, kw_only=True)
class FleetShape:
    """The fleet to start if the scenario is not attached to a running one.

    Attributes:
        learners: the number of learners.
        standby: whether to start a second synchronizer and Redis.
        shards: the number of shards of each synchronizer; 1 starts no shard process.
        sites: the number of sites among which the learners are divided, each with a relay.
        settings: the ``[run]``, ``[trainer]`` and ``[fleet]`` tables of a ``diloco run`` file.
    """

    learners: int = 3
    standby: bool = True
    shards: int = 1
    sites: int = 0
    settings: Mapping[str, Mapping[str, Any]] = field(default_factory=dict)

    def __post_init__(self) -> None:
        _check_ranges(
            "fleet", self, learners=(1, 256), shards=(1, MAX_SHARDS), sites=(0, self.learners)
        )


@dataclass(frozen=True, slots=True, kw_only=True)
class Scenario:
    """An experiment on a fleet.

    Attributes:
        about: a one-sentence description.
        duration_s: faults begin within this time. Those still active are healed at its end.
        ready_s: maximum wait for a steady fleet at the start.
        settle_s: maximum wait for recovery at the end.
    """

    name: str
    about: str
    duration_s: float
    faults: tuple[Fault, ...]
    steady: Hypothesis
    abort: AbortWhen = field(default_factory=AbortWhen)
    fleet: FleetShape = field(default_factory=FleetShape)
    ready_s: float = 180.0
    settle_s: float = 60.0

    def __post_init__(self) -> None:
        where = f"scenario {self.name}"
        if not math.isfinite(self.duration_s):
            raise _wrong(where, "it has no end: duration_s must be a number of seconds")
        lasting = (1.0, _LONGEST_S)
        _check_ranges(where, self, duration_s=lasting, ready_s=lasting, settle_s=lasting)
        for fault in self.faults:
            if late := [x for x in (*fault.at_s, fault.first_s) if x >= self.duration_s]:
                raise _wrong(
                    where, f"{fault.fault} at {late[0]:g} s is after its end, {self.duration_s:g} s"
                )
        by_chance = sum(self.duration_s / x.mtbf_s for x in self.faults if x.mtbf_s is not None)
        num_injections = by_chance + sum(len(x.at_s) for x in self.faults)
        if num_injections > _MAX_INJECTIONS:
            raise _wrong(
                where,
                f"about {num_injections:.0f} injections; the limit is {_MAX_INJECTIONS}, so "
                "increase mtbf_s or reduce duration_s",
            )
