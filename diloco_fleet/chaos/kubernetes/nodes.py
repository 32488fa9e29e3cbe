"""Drains nodes: cordons them and evicts the fleet's pods.

`begin` cordons the nodes and asks for every eviction. A disruption budget may refuse one until
another pod is ready again, so the injector calls `retry_evictions` while the drain lasts. Its undo
stops the retries and uncordons the nodes, and `kept` then names the pods that never left.
"""

from collections.abc import Sequence
from functools import partial
from typing import Final

from decoupled_diloco.errors import DilocoError, Reason
from diloco_fleet.admin.kubernetes.cluster import Cluster, Object, may_be_gone, name_of
from diloco_fleet.admin.kubernetes.kubectl import HeldUpError
from diloco_fleet.chaos.kubernetes.partition import MARK
from diloco_fleet.chaos.undo import Keep

CORDONED: Final = f"{MARK}/cordoned"
"""Label of a node that an experiment has cordoned.

Its value is the experiment's namespace, because experiments in other namespaces share the nodes.
"""


class Drains:
    """The drains in progress in one cluster."""

    def __init__(self, cluster: Cluster) -> None:
        self._cluster = cluster
        self._waiting: dict[int, list[Object]] = {}
        self._kept: dict[int, list[Object]] = {}

    def begin(self, number: int, pods: Sequence[Object], keep: Keep) -> None:
        """Cordons the nodes of the pods, which are all that the fleet has there, and evicts them.

        Raises:
            DilocoError: the cluster rejected a change.
        """
        for name in sorted({pod["spec"].get("nodeName", "") for pod in pods} - {""}):
            node = self._cluster.call("GET", f"nodes/{name}")
            if node["spec"].get("unschedulable"):
                continue  # We did not cordon it, so we must not uncordon it.
            keep(partial(uncordon, self._cluster, name))
            labels = {CORDONED: self._cluster.namespace}
            patch = {"metadata": {"labels": labels}, "spec": {"unschedulable": True}}
            self._cluster.call("PATCH", f"nodes/{name}", patch)
        keep(lambda: self._waiting.pop(number, None))
        # Both hold one list, which shrinks with each eviction.
        self._waiting[number] = self._kept[number] = list(pods)
        self.retry_evictions()

    def retry_evictions(self) -> None:
        """Retries the evictions that a disruption budget has blocked.

        Raises:
            DilocoError: ENGINE_UNAVAILABLE.
        """
        for pods in self._waiting.values():
            pods[:] = [pod for pod in pods if not self._evict(pod)]

    def _evict(self, pod: Object) -> bool:
        """Tries to evict a pod. Returns False if the eviction must be retried."""
        try:
            self._cluster.evict_pod(pod)
        except HeldUpError:
            return False
        except DilocoError as error:
            # The pod is gone or has been replaced.
            if error.reason not in {Reason.TARGET_NOT_FOUND, Reason.CONFIG_CONFLICT}:
                raise
        return True

    def kept(self, number: int) -> str:
        """Names the pods that a finished drain never evicted; empty if it evicted all."""
        left = self._kept.pop(number, [])
        names = ", ".join(name_of(pod) for pod in left)
        return f"a disruption budget blocked the eviction of {names}" if left else ""


def uncordon(cluster: Cluster, name: str) -> None:
    """Uncordons a node that an experiment has cordoned. A missing node is not an error.

    Raises:
        DilocoError: the cluster rejected the change.
    """
    patch = {"metadata": {"labels": {CORDONED: None}}, "spec": {"unschedulable": None}}
    with may_be_gone():
        cluster.call("PATCH", f"nodes/{name}", patch)
