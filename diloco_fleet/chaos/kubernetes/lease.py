"""Allows one experiment per namespace using a Lease, and cleans up after killed experiments.

An experiment creates the Lease. If that exists, the experiment watches it for its whole duration:
a renewal shows that the holder lives, and otherwise the Lease is taken over. The new holder undoes
the faults that it finds by their labels, renews the Lease every 10 s, and deletes it at the end.

A holder gives up after 20 s without a renewal, which is before anyone may take over.
"""

import os
import secrets
import socket
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager, suppress
from datetime import UTC, datetime
from typing import Final

from decoupled_diloco.errors import DilocoError, Reason, UsageError, conflict
from decoupled_diloco.threads import run_beside
from diloco_fleet.admin.kubernetes.cluster import Cluster, Object, labels_of, name_of
from diloco_fleet.admin.kubernetes.kubectl import ConflictError
from diloco_fleet.chaos.kubernetes.filters import remove_filter, running_filters
from diloco_fleet.chaos.kubernetes.partition import MARK
from diloco_fleet.chaos.kubernetes.pods import CORDONED, FROZEN, SCALED, scale_back, thaw, uncordon
from diloco_fleet.chaos.kubernetes.policies import MANAGED

LEASE: Final = "diloco-chaos"
"""Name of the Lease."""

_PATH: Final = f"leases/{LEASE}"
_LASTS_S: Final = 30.0
_RENEW_S: Final = 10.0
_LOOK_S: Final = 1.0


@contextmanager
def lock_namespace(
    cluster: Cluster,
    *,
    lost: Callable[[str], None],
    echo: Callable[[str], None],
    sleep: Callable[[float], None] = time.sleep,
) -> Iterator[None]:
    """Locks a namespace against other experiments, and cleans up after earlier ones.

    A Lease that is not renewed for its whole duration is taken over. No clocks are compared.

    If the Lease is lost, another thread calls ``lost`` with the reason.

    Raises:
        UsageError: CONFIG_CONFLICT if another experiment is running.
        DilocoError: the cluster is unreachable, or the cleanup failed.
    """
    holder = f"{socket.gethostname()}-{os.getpid()}-{secrets.token_hex(4)}"
    held = _HeldLease(cluster, _acquire(cluster, holder, echo, sleep), lost)
    with closing(held), run_beside(held.renew, "lease"), run_beside(held.watch, "expiry"):
        clear_up(cluster, echo)
        yield


def clear_up(cluster: Cluster, echo: Callable[[str], None]) -> None:
    """Undoes the faults that a killed experiment left behind.

    Raises:
        DilocoError: a fault cannot be undone.
    """
    for policy in cluster.items("networkpolicies"):
        name = name_of(policy)
        if MANAGED in labels_of(policy):
            echo(f"left by an earlier experiment: NetworkPolicy {name}; removing it")
            cluster.delete_policy(name)
    for pod in cluster.pods():
        name = name_of(pod)
        marks = [x for x in labels_of(pod) if x.startswith(f"{MARK}/")]
        if FROZEN in marks:
            echo(f"left by an earlier experiment: {name} is frozen; resuming it")
            thaw(cluster, name)
        for container in running_filters(pod):
            echo(f"left by an earlier experiment: {name} has a packet filter; removing it")
            remove_filter(cluster, name, container)
        if marks:
            cluster.mark_pod(name, dict.fromkeys(marks))
    for workload in cluster.workloads():
        if SCALED in labels_of(workload):
            name = name_of(workload)
            echo(f"left by an earlier experiment: {name} is scaled down; starting it")
            scale_back(cluster, name)
    if cluster.may("list nodes"):
        for node in cluster.items("nodes", f"{CORDONED}={cluster.namespace}"):
            name = name_of(node)
            echo(f"left by an earlier experiment: node {name} is cordoned; uncordoning it")
            uncordon(cluster, name)


def _acquire(
    cluster: Cluster, holder: str, echo: Callable[[str], None], sleep: Callable[[float], None]
) -> Object:
    fresh = {
        "apiVersion": "coordination.k8s.io/v1",
        "kind": "Lease",
        "metadata": {"name": LEASE, "namespace": cluster.namespace},
        "spec": {"holderIdentity": holder, "leaseDurationSeconds": int(_LASTS_S)},
    }
    with suppress(ConflictError):
        return cluster.call("POST", "leases", _renewed(fresh))
    try:
        before = cluster.call("GET", _PATH)
        other = before["spec"].get("holderIdentity", "")
        echo(f"{other} holds Lease {LEASE}; waiting {_LASTS_S:g} s for it to expire")
        for _ in range(int(_LASTS_S / _LOOK_S)):
            sleep(_LOOK_S)
            now = cluster.call("GET", _PATH)
            if now["metadata"]["resourceVersion"] != before["metadata"]["resourceVersion"]:
                raise _busy(cluster, now["spec"].get("holderIdentity", ""))
        before["spec"]["holderIdentity"] = holder
        return cluster.call("PUT", _PATH, _renewed(before))
    except ConflictError as error:
        # The holder renewed after our last look, or another experiment took over first.
        raise _busy(cluster, other) from error
    except DilocoError as error:
        if error.reason is not Reason.TARGET_NOT_FOUND:
            raise
        # The other experiment has just ended.
        return cluster.call("POST", "leases", _renewed(fresh))


def _busy(cluster: Cluster, holder: str) -> UsageError:
    return conflict(
        f"another `diloco chaos run` ({holder}) is running in {cluster.where}; wait "
        "for it to end, or stop it"
    )


def _renewed(lease: Object) -> Object:
    lease["spec"]["renewTime"] = datetime.now(UTC).strftime("%Y-%m-%dT%H:%M:%S.%fZ")
    return lease


class _HeldLease:
    """A Lease that one thread renews.

    A second thread checks for expiry, because retries against an unreachable cluster can take
    longer than the Lease lasts.
    """

    def __init__(self, cluster: Cluster, lease: Object, lost: Callable[[str], None]) -> None:
        self._cluster = cluster
        self._lease = lease
        self._lost = lost
        self._renewed_s = time.monotonic()
        self._is_lost = False

    def close(self) -> None:
        """Deletes the Lease if we still hold it."""
        unchanged = {key: self._lease["metadata"][key] for key in ("uid", "resourceVersion")}
        with suppress(DilocoError):
            self._cluster.call("DELETE", _PATH, {"preconditions": unchanged})

    def renew(self, stop: threading.Event) -> None:
        while not stop.wait(_RENEW_S) and not self._is_lost:
            asked_s = time.monotonic()
            try:
                self._lease = self._renewed_one()
            except DilocoError as error:
                if isinstance(error, ConflictError) or error.reason is Reason.TARGET_NOT_FOUND:
                    self._report_loss()
            else:
                # A successor counts from the write, which may be long before its answer arrives.
                self._renewed_s = asked_s

    def _renewed_one(self) -> Object:
        try:
            return self._cluster.call("PUT", _PATH, _renewed(self._lease))
        except ConflictError:
            found = self._cluster.call("GET", _PATH)
            # An earlier attempt may have succeeded although its response was lost.
            if found["spec"].get("holderIdentity") != self._lease["spec"]["holderIdentity"]:
                raise
            return found

    def watch(self, stop: threading.Event) -> None:
        while not stop.wait(_LOOK_S):
            if time.monotonic() - self._renewed_s > _LASTS_S - _RENEW_S:
                self._report_loss()

    def _report_loss(self) -> None:
        if not self._is_lost:
            self._is_lost = True
            self._lost(f"loss of Lease {LEASE}")
