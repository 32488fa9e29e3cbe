"""Drains nodes: nobody new comes, and whoever of the fleet is there is evicted."""

from __future__ import annotations

from collections.abc import Sequence
from functools import partial
from typing import Final

from decoupled_diloco.errors import DilocoError, Reason
from diloco_fleet.chaos.kubernetes.cluster import Cluster, Object
from diloco_fleet.chaos.kubernetes.errors import HeldUpError
from diloco_fleet.chaos.kubernetes.partition import MARK, Keep

CORDONED: Final = f"{MARK}/cordoned"
"""Label of a node that an experiment has closed; its value is the namespace of that one: nodes are
in none, and another namespace may have an experiment of its own."""


class Drains:
    """Drains that are under way.

    Args:
        cluster: the namespace of the fleet.
    """

    def __init__(self, cluster: Cluster) -> None:
        self._cluster = cluster
        self._waiting: dict[int, list[Object]] = {}
        self._kept: dict[int, list[Object]] = {}

    def begin(self, number: int, pods: Sequence[Object], keep: Keep) -> None:
        """Closes the nodes of pods, and evicts these; whoever is held up is tried again.

        Args:
            number: of the strike.
            pods: all of the fleet that are there.
            keep: see `Keep`.

        Raises:
            DilocoError: why that cannot be.
        """
        for name in sorted({pod["spec"].get("nodeName", "") for pod in pods} - {""}):
            node = self._cluster.node(name)
            if node["spec"].get("unschedulable"):
                continue  # Who has closed it opens it.
            keep(partial(uncordon, self._cluster, name))
            self._cluster.patch_node(
                name,
                {
                    "metadata": {"labels": {CORDONED: self._cluster.namespace}},
                    "spec": {"unschedulable": True},
                },
            )
        keep(lambda: self._end(number))
        self._waiting[number] = list(pods)
        self.go_on()

    def go_on(self) -> None:
        """Evicts those whom a disruption budget has held up, as far as it allows now.

        Raises:
            DilocoError: ENGINE_UNAVAILABLE.
        """
        for number, pods in self._waiting.items():
            self._waiting[number] = [pod for pod in pods if not self._evict(pod)]

    def _evict(self, pod: Object) -> bool:
        """Whether it need not be tried again."""
        try:
            self._cluster.evict_pod(pod)
        except HeldUpError:
            return False
        except DilocoError as error:
            # It is gone, or another one has its name.
            if error.reason not in {Reason.TARGET_NOT_FOUND, Reason.CONFIG_CONFLICT}:
                raise
        return True

    def kept(self, number: int) -> str:
        """Says who was never evicted by a drain that is over; empty where everybody was."""
        left = self._kept.pop(number, [])
        names = ", ".join(pod["metadata"]["name"] for pod in left)
        return f"a disruption budget has kept {names} where it was" if left else ""

    def _end(self, number: int) -> None:
        self._kept[number] = self._waiting.pop(number, [])


def uncordon(cluster: Cluster, name: str) -> None:
    """Opens a node that an experiment has closed; one that is gone is no error.

    Raises:
        DilocoError: why that cannot be.
    """
    patch = {"metadata": {"labels": {CORDONED: None}}, "spec": {"unschedulable": None}}
    try:
        cluster.patch_node(name, patch)
    except DilocoError as error:
        if error.reason is not Reason.TARGET_NOT_FOUND:
            raise
