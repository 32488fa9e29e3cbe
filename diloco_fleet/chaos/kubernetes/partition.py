"""The part of a partition that all ways to cut pods off share, and the check that it holds.

While a partition lasts, `Partition.maintain` extends it to recreated pods, and each learner that
the leader hears from across it is recorded. After the undo, such a learner fails the scenario.
"""

import math
from abc import ABC, abstractmethod
from typing import ClassVar, Final

from diloco_fleet.chaos.conductor import Begin
from diloco_fleet.chaos.kubernetes.fleet import KubernetesFleet
from diloco_fleet.chaos.sample import Sample
from diloco_fleet.chaos.undo import ActiveFault

MARK: Final = "chaos.decoupled-diloco.org"
"""Prefix of every label that an experiment sets."""

_GRACE_S: Final = 5.0
"""Time that a partition may take to become effective."""


class Partition(ABC):
    """Two groups of pods that are cut off from each other. Each subclass is a way to do that.

    Attributes:
        leak_cause: the likely reason if a learner reaches the leader despite the partition.
        one: the isolated group.
        other: the group that it cannot reach.
    """

    leak_cause: ClassVar[str]

    def __init__(self, fleet: KubernetesFleet, action: Begin, active: ActiveFault) -> None:
        self.one, self.other = map(frozenset, action.groups)
        self._fleet = fleet
        self._action = action
        self._active = active
        self._began_s = math.inf
        self._leaks: set[str] = set()

    @classmethod
    @abstractmethod
    def refusal(cls, fleet: KubernetesFleet) -> str:
        """Returns why the fleet's clusters do not support this way; empty if they do."""

    @abstractmethod
    def maintain(self) -> object:
        """Extends the partition to pods that are new at the fleet's last refresh."""

    @abstractmethod
    def _build(self) -> None:
        """Blocks the traffic."""

    def cut(self) -> None:
        """Cuts the first group off from the second.

        Raises:
            DilocoError: a cluster rejected a change.
        """
        self._fleet.refresh()
        self._active.watchers.append(self._watch)
        self._active.checks.append(self._describe_leaks)
        self._build()
        self._active.upkeep.append(self.maintain)

    def _watch(self, sample: Sample) -> None:
        """Records learners that reach the leader across the partition."""
        self._began_s = min(self._began_s, sample.at_s)
        elapsed_s = sample.at_s - self._began_s - _GRACE_S
        direction = self._action.fault.direction
        if sample.leader in self.one and direction.drops_inbound:
            far = self.other
        elif sample.leader in self.other and direction.drops_outbound:
            far = self.one
        else:
            return
        self._leaks |= far & {x for x, seen in sample.learners.items() if seen.silent_s < elapsed_s}

    def _describe_leaks(self) -> str:
        names = ", ".join(sorted(self._leaks))
        return names and f"{names} reached the leader despite the partition: {self.leak_cause}"
