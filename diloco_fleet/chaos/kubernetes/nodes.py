"""Drains nodes: cordons them and evicts the fleet's pods.

A disruption budget may refuse an eviction until another pod is ready again, so evictions are
retried while the drain lasts. A pod that never left fails the scenario.
"""

from collections.abc import Iterable
from functools import partial
from typing import Final

from decoupled_diloco.errors import DilocoError, Reason
from diloco_fleet.admin.kubernetes.cluster import Cluster, Object, may_be_gone, name_of
from diloco_fleet.admin.kubernetes.kubectl import HeldUpError
from diloco_fleet.chaos.kubernetes.partition import MARK
from diloco_fleet.chaos.undo import ActiveFault

CORDONED: Final = f"{MARK}/cordoned"
"""Label of a node that an experiment has cordoned.

Its value is the experiment's namespace, because experiments in other namespaces share the nodes.
"""


def drain(cluster: Cluster, pods: Iterable[Object], active: ActiveFault) -> None:
    """Cordons the nodes of the pods, which are all that the fleet has there, and evicts them.

    Raises:
        DilocoError: the cluster rejected a change.
    """
    waiting = list(pods)

    def evict() -> None:
        waiting[:] = [pod for pod in waiting if not _evict(cluster, pod)]

    def describe_kept() -> str:
        names = ", ".join(map(name_of, waiting))
        return names and f"a disruption budget blocked the eviction of {names}"

    for name in sorted({pod["spec"].get("nodeName", "") for pod in waiting} - {""}):
        if cluster.call("GET", f"nodes/{name}")["spec"].get("unschedulable"):
            continue  # We did not cordon it, so we must not uncordon it.
        active.keep(partial(uncordon, cluster, name))
        labels = {CORDONED: cluster.namespace}
        patch = {"metadata": {"labels": labels}, "spec": {"unschedulable": True}}
        cluster.call("PATCH", f"nodes/{name}", patch)
    active.upkeep.append(evict)
    active.checks.append(describe_kept)
    evict()


def _evict(cluster: Cluster, pod: Object) -> bool:
    """Tries to evict a pod. Returns False if the eviction must be retried."""
    try:
        cluster.evict_pod(pod)
    except HeldUpError:
        return False
    except DilocoError as error:
        # The pod is gone or has been replaced.
        if error.reason not in {Reason.TARGET_NOT_FOUND, Reason.CONFIG_CONFLICT}:
            raise
    return True


def uncordon(cluster: Cluster, name: str) -> None:
    """Uncordons a node that an experiment has cordoned. A missing node is not an error.

    Raises:
        DilocoError: the cluster rejected the change.
    """
    patch = {"metadata": {"labels": {CORDONED: None}}, "spec": {"unschedulable": None}}
    with may_be_gone():
        cluster.call("PATCH", f"nodes/{name}", patch)
