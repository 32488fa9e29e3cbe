"""Tracks one fault injection from its start until the fleet has recovered. Pure.

The conductor calls `Record.begin` when it injects the fault, which stores a baseline of the fleet,
and `Record.heal` when it undoes the fault. An instantaneous fault counts as healed at once. In
between, `Record.watch` times the stall. Afterwards it waits for merging to resume, and then for all
that the baseline had to be back.
"""

from collections.abc import Set
from dataclasses import dataclass, field
from typing import Final

from diloco_fleet.chaos.sample import FleetProgress
from diloco_fleet.chaos.scenario import TERMINATING, Fault
from diloco_fleet.chaos.schedule import Injection
from diloco_fleet.chaos.targets import is_learner, is_relay, is_shard, is_shard_of

STALE_S: Final = 1.5
"""The maximum age of the status in a sample."""

_FOR_GOOD: Final = frozenset({"left", "drained"})
"""States of learners that are not expected to return."""


@dataclass(slots=True, kw_only=True)
class Record:
    """The outcome of one injection.

    Times are seconds since the fleet became steady, or None if the event has not happened.

    Attributes:
        injection: the planned injection.
        fault: the fault to inject.
        targets: the affected processes, in groups. A partition cuts the first group off from the
            second.
        began_s: time of injection.
        healed_s: time of healing.
        recovered_s: time of recovery. The global step is advancing, in a new term if the leader was
            killed. Every target runs and contributes again, as does every learner that was
            partitioned from the leader. If the leader or one of its shards was a target, all
            learners contribute. A standby is in sync, all shards are connected and the leader lease
            is held. If a relay was a target, all relays serve.
        merging_s: time at which the global step advanced again.
        stalled_s: the longest time without merging while the fault lasted.
        held: why the injection was postponed; empty if it was not.
        problem: why injecting or healing failed.
    """

    injection: Injection
    fault: Fault
    targets: tuple[tuple[str, ...], ...] = ()
    began_s: float | None = None
    healed_s: float | None = None
    recovered_s: float | None = None
    merging_s: float | None = None
    stalled_s: float = 0.0
    held: str = ""
    problem: str = ""
    _before: FleetProgress | None = None
    """The baseline: the fleet when the fault began, which it must regain."""
    _counted_from: FleetProgress | None = None
    """Progress up to here does not count as recovery."""
    _is_stale: bool = False
    """Whether rounds from before the fault may still be missing from the counts."""
    _rejoined: dict[str, int] = field(default_factory=dict)
    """The contributions that each learner had when its new incarnation was first seen."""

    @property
    def target_text(self) -> str:
        """The planned target, as the scenario names it."""
        return self.fault.who or " from ".join(self.fault.between)

    @property
    def name(self) -> str:
        """The injection's name in a result, such as ``kill 3``."""
        return f"{self.fault.fault} {self.injection.number}"

    @property
    def affected(self) -> frozenset[str]:
        """The targets that must recover."""
        return frozenset(name for group in self.targets[:1] for name in group)

    @property
    def recovery_s(self) -> float | None:
        """Seconds from healing to recovery."""
        if self.recovered_s is None or self.healed_s is None:
            return None
        return self.recovered_s - self.healed_s

    @property
    def disturbed(self) -> frozenset[str]:
        """`affected`, and the processes that the fault cut off from the leader."""
        return self.affected.union(*self.targets[1:]) if self._hits_leader else self.affected

    @property
    def _hits_leader(self) -> bool:
        return self._before is not None and self._before.sample.leader in self.affected

    @property
    def happened(self) -> bool:
        """Whether the fault was injected."""
        return self.began_s is not None and not self.problem

    @property
    def terminated_targets(self) -> bool:
        """Whether the fault terminated its targets."""
        return self.happened and self.fault.fault in TERMINATING

    @property
    def is_open(self) -> bool:
        """Whether the fault was injected and is not healed."""
        return self.began_s is not None and self.healed_s is None

    @property
    def is_pending(self) -> bool:
        """Whether the fault was injected and the fleet has not recovered."""
        return self.began_s is not None and self.recovered_s is None and not self.problem

    def is_due(self, now_s: float) -> bool:
        """Returns whether the fault is open and has lasted for its duration."""
        return self.is_open and now_s >= (self.began_s or 0.0) + (self.fault.duration_s or 0.0)

    def begin(
        self, targets: tuple[tuple[str, ...], ...], now_s: float, seen: FleetProgress
    ) -> None:
        """Records the injection and the baseline for recovery."""
        self.targets = targets
        self.began_s = now_s
        self._before = self._counted_from = seen
        # The loss of a shard need not end the term, so no new term marks the later rounds.
        self._is_stale = any(map(is_shard, self.affected))
        if self.fault.at_once:
            self.healed_s = now_s

    def heal(self, now_s: float, seen: FleetProgress) -> None:
        """Records the healing. Earlier progress does not count as recovery."""
        self.healed_s = now_s
        self._counted_from = seen

    def watch(self, now_s: float, seen: FleetProgress, targeted: Set[str]) -> None:
        """Times the stall of an open fault, or checks whether the fleet has recovered.

        Args:
            now_s: seconds since the fleet became steady.
            seen: the fleet's progress so far.
            targeted: the targets of all pending injections. Each injection waits for its own.
        """
        if self.began_s is not None and self.is_open:
            still_s = min(seen.sample.at_s - seen.merged_at_s, now_s - self.began_s)
            self.stalled_s = max(self.stalled_s, still_s)
        # A sample just after the healing may hold a status from before the fault.
        if not self.is_pending or self.healed_s is None or now_s < self.healed_s + STALE_S:
            return
        if self._is_stale:
            self._counted_from = seen
            self._is_stale = seen.sample.leader is None
        base = self._before
        counted = self._counted_from
        assert base is not None, "it has begun"
        assert counted is not None, "it has begun"
        before = base.sample
        ended_term = self.terminated_targets and self._hits_leader
        led_anew = not ended_term or seen.sample.term > before.term
        if self.merging_s is None and seen.merges > counted.merges and led_anew:
            self.merging_s = now_s
        named = self.disturbed
        # A new leader has not seen every learner yet, so count all that have contributed.
        at_work = {name for name, n in base.contributions.items() if n} - _left_for_good(base)
        if self._hits_leader or any(is_shard_of(name, before.leader) for name in self.affected):
            named |= at_work - targeted - _left_for_good(seen)
        learners = [name for name in named if is_learner(name) and name in at_work]
        back = [self._contributes(name, base, counted, seen) for name in learners]
        in_sync = seen.sample.in_sync or not before.in_sync
        whole = in_sync and (seen.sample.lease_held or not before.lease_held)
        there = self.affected <= seen.sample.running and seen.sample.num_shards >= before.num_shards
        num_relays = before.num_relays if any(map(is_relay, self.affected)) else 0
        relayed = seen.sample.num_relays >= num_relays
        if self.merging_s is not None and all(back) and whole and there and relayed:
            self.recovered_s = now_s

    def _contributes(
        self, name: str, base: FleetProgress, counted: FleetProgress, seen: FleetProgress
    ) -> bool:
        must_rejoin = self.terminated_targets and (self._hits_leader or name in self.affected)
        if must_rejoin and name not in self._rejoined:
            learner = seen.sample.learners.get(name)
            if learner is None or learner.incarnation <= base.incarnations[name]:
                return False
            self._rejoined[name] = seen.contributions.get(name, 0)
        earlier = max(counted.contributions.get(name, 0), self._rejoined.get(name, 0))
        return seen.contributions.get(name, 0) > earlier


def _left_for_good(seen: FleetProgress) -> set[str]:
    return {name for name, x in seen.sample.learners.items() if x.state in _FOR_GOOD}
