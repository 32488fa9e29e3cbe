"""Partitions the pods of a fleet with a barrier, and checks that the barrier holds.

`refusal` chooses one barrier before the experiment begins, and `cut` builds it for a partition.
While that lasts, `maintain` extends it to recreated pods, and `watch` records each learner that the
leader hears from across it. After the undo, `leaks` names those learners, which fails the scenario.
"""

from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import Final, Protocol

from decoupled_diloco.errors import DilocoError, Reason
from diloco_fleet.chaos.conductor import Begin
from diloco_fleet.chaos.kubernetes.fleet import KubernetesFleet
from diloco_fleet.chaos.sample import Sample
from diloco_fleet.chaos.scenario import Direction, Fault
from diloco_fleet.chaos.targets import REST, is_learner, is_relay
from diloco_fleet.chaos.undo import Keep
from diloco_fleet.run_files import EVALUATOR

MARK: Final = "chaos.decoupled-diloco.org"
"""Prefix of every label that an experiment sets."""

_GRACE_S: Final = 5.0
"""Time that a barrier may take to become effective."""


@dataclass(slots=True, kw_only=True)
class Separation:
    """Groups that are cut off from each other.

    Attributes:
        number: the injection's number.
        one: the isolated group.
        other: the group that it cannot reach.
        direction: the traffic of ``one`` that is dropped.
        duration_s: the planned duration.
        began_s: start time on the samples' clock; None before the first sample.
        leaks: learners that reached the leader despite the partition.
    """

    number: int
    one: frozenset[str]
    other: frozenset[str]
    direction: Direction
    duration_s: float
    began_s: float | None = None
    leaks: set[str] = field(default_factory=set)


class Barrier(Protocol):
    """A way to block the traffic between two groups of pods.

    Attributes:
        leak_cause: the likely reason if a learner reaches the leader through the barrier.
        cuts_one_way: whether it can drop the traffic of only one direction.
    """

    leak_cause: str
    cuts_one_way: bool

    def refusal(self) -> str:
        """Returns why the fleet's clusters do not support this barrier; empty if they do."""

    def build(self, cut: Separation, keep: Keep) -> None:
        """Blocks the traffic. Raises DilocoError if a cluster rejects a change."""

    def maintain(self) -> None:
        """Extends the active barriers to pods that are new at the fleet's last refresh."""


class KubernetesPartitions:
    """Cuts off groups of a fleet, with the first of the barriers that its clusters support."""

    def __init__(self, fleet: KubernetesFleet, barriers: Sequence[Barrier]) -> None:
        self._fleet = fleet
        self._barriers = barriers
        self._barrier: Barrier | None = None
        self._cuts: dict[int, Separation] = {}
        self._leaks: dict[int, set[str]] = {}

    def refusal(self, fault: Fault) -> str:
        """Chooses a barrier. Returns why the fleet cannot be partitioned so; empty if it can."""
        refusals = []
        for barrier in self._barriers:
            if not (why := barrier.refusal()):
                self._barrier = barrier
                return self._inexact_because(fault, barrier)
            refusals.append(why)
        return "; alternatively, ".join(refusals)

    def _inexact_because(self, fault: Fault, barrier: Barrier) -> str:
        """Returns why a partition that must be exact would cut more than it names."""
        if fault.direction is not Direction.BOTH and not barrier.cuts_one_way:
            return "a NetworkPolicy cannot cut only one direction; use --partition filter"
        hub = (x for x in self._fleet.names() if not (is_learner(x) or is_relay(x)))
        has_bystanders = fault.must_be_exact and REST not in fault.targets
        if has_bystanders and len({self._fleet.cluster(x) for x in hub if x != EVALUATOR}) > 1:
            return (
                "the hub spans several clusters, and a pod cannot tell the senders of another "
                "cluster apart; use injector process or docker"
            )
        return ""

    def cut(self, action: Begin, keep: Keep) -> None:
        """Cuts the action's first group off from its second one.

        Raises:
            DilocoError: a cluster rejected a change.
        """
        why = self.refusal(action.fault) if self._barrier is None else ""
        if self._barrier is None:
            raise DilocoError(Reason.FAULT_IMPOSSIBLE, why)
        one, other = map(frozenset, action.groups)
        self._fleet.refresh()
        cut = self._cuts[action.number] = Separation(
            number=action.number,
            one=one,
            other=other,
            direction=action.fault.direction,
            duration_s=action.fault.duration_s or 0.0,
        )
        self._leaks[cut.number] = cut.leaks
        keep(lambda: self._cuts.pop(cut.number, None))
        self._barrier.build(cut, keep)

    def maintain(self) -> None:
        """Extends the partitions to new pods, such as recreated ones."""
        for barrier in self._barriers:
            barrier.maintain()

    def watch(self, sample: Sample) -> None:
        """Records learners that reach the leader across a partition."""
        for cut in self._cuts.values():
            if cut.began_s is None:
                cut.began_s = sample.at_s
            elapsed_s = sample.at_s - cut.began_s - _GRACE_S
            if sample.leader in cut.one and cut.direction.drops_inbound:
                far = cut.other
            elif sample.leader in cut.other and cut.direction.drops_outbound:
                far = cut.one
            else:
                continue
            cut.leaks.update(
                name
                for name in filter(is_learner, far)
                if name in sample.learners and sample.learners[name].silent_s < elapsed_s
            )

    def leaks(self, number: int) -> str:
        """Names the learners that crossed a finished partition; empty if none did."""
        leaks = self._leaks.pop(number, None)
        if not leaks or self._barrier is None:
            return ""
        return (
            f"{', '.join(sorted(leaks))} reached the leader despite the partition: "
            f"{self._barrier.leak_cause}"
        )
