"""One experiment at a time in a namespace, by a Lease; and what an earlier one has left behind."""

from __future__ import annotations

import os
import secrets
import socket
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from datetime import UTC, datetime
from typing import Final

from decoupled_diloco.errors import DilocoError, Reason, UsageError
from diloco_fleet.chaos.kubernetes.cluster import Cluster, Object
from diloco_fleet.chaos.kubernetes.errors import ConflictError
from diloco_fleet.chaos.kubernetes.nodes import CORDONED, uncordon
from diloco_fleet.chaos.kubernetes.partition import MANAGED, MARK
from diloco_fleet.chaos.kubernetes.pods import FROZEN, SCALED, scale_back, thaw

LEASE: Final = "diloco-chaos"
"""Name of the Lease."""

_LASTS_S: Final = 30.0
_RENEW_S: Final = 10.0
_LOOK_S: Final = 1.0


@contextmanager
def alone_in(
    cluster: Cluster,
    *,
    lost: Callable[[str], None],
    say: Callable[[str], None],
    sleep: Callable[[float], None] = time.sleep,
) -> Iterator[None]:
    """Keeps other experiments away from the fleet of a namespace, and clears up after earlier ones.

    A Lease that nobody has renewed for as long as it lasts is of one that was killed: no clocks are
    compared.

    Args:
        cluster: the namespace.
        lost: is told, from another thread, why the Lease is held no more.
        say: takes lines for people.
        sleep: waits, seconds.

    Raises:
        UsageError: CONFIG_CONFLICT where there is one already.
        DilocoError: why the cluster cannot be asked, or what cannot be cleared up.
    """
    holder = f"{socket.gethostname()}-{os.getpid()}-{secrets.token_hex(4)}"
    lease = _acquire(cluster, holder, say, sleep)
    renewal = _Renewal(cluster, lease, lost)
    renewal.start()
    try:
        clear_up(cluster, say)
        yield
    finally:
        renewal.stop()


def clear_up(cluster: Cluster, say: Callable[[str], None]) -> None:
    """Undoes whatever an experiment that was killed has left.

    Raises:
        DilocoError: what cannot be undone.
    """
    for policy in cluster.policies():
        name = policy["metadata"]["name"]
        if MANAGED in (policy["metadata"].get("labels") or {}):
            say(f"left by an earlier experiment: NetworkPolicy {name}; it is removed")
            cluster.delete_policy(name)
    for pod in cluster.pods():
        name = pod["metadata"]["name"]
        marks = [x for x in pod["metadata"].get("labels") or {} if x.startswith(f"{MARK}/")]
        if FROZEN in marks:
            say(f"left by an earlier experiment: {name} is frozen; it goes on")
            thaw(cluster, name)
        if marks:
            cluster.mark_pod(name, dict.fromkeys(marks))
    for workload in cluster.workloads():
        if SCALED in (workload["metadata"].get("labels") or {}):
            name = workload["metadata"]["name"]
            say(f"left by an earlier experiment: {name} is away; it is started")
            scale_back(cluster, name)
    if cluster.may("list", "nodes", whole=True):
        for node in cluster.nodes(f"{CORDONED}={cluster.namespace}"):
            name = node["metadata"]["name"]
            say(f"left by an earlier experiment: node {name} takes nobody; it does again")
            uncordon(cluster, name)


def _acquire(
    cluster: Cluster, holder: str, say: Callable[[str], None], sleep: Callable[[float], None]
) -> Object:
    fresh = {
        "apiVersion": "coordination.k8s.io/v1",
        "kind": "Lease",
        "metadata": {"name": LEASE, "namespace": cluster.namespace},
        "spec": {"holderIdentity": holder, "leaseDurationSeconds": int(_LASTS_S)},
    }
    with suppress(ConflictError):
        return cluster.write_lease(_renewed(fresh))
    try:
        before = cluster.lease(LEASE)
        other = before["spec"].get("holderIdentity", "")
        say(f"{other} holds Lease {LEASE}; waiting {_LASTS_S:g} s for a sign of life")
        for _ in range(int(_LASTS_S / _LOOK_S)):
            sleep(_LOOK_S)
            now = cluster.lease(LEASE)
            if now["metadata"]["resourceVersion"] != before["metadata"]["resourceVersion"]:
                raise _busy(cluster, now["spec"].get("holderIdentity", ""))
        before["spec"]["holderIdentity"] = holder
        return cluster.write_lease(_renewed(before))
    except ConflictError as error:
        raise _busy(cluster, other) from error
    except DilocoError as error:
        if error.reason is not Reason.TARGET_NOT_FOUND:
            raise
        # It has just ended.
        return cluster.write_lease(_renewed(fresh))


def _busy(cluster: Cluster, holder: str) -> UsageError:
    return UsageError(
        Reason.CONFIG_CONFLICT,
        f"another `diloco chaos run` ({holder}) is at work in namespace {cluster.namespace}; wait "
        "for its end, or stop it",
    )


def _renewed(lease: Object) -> Object:
    lease["spec"]["renewTime"] = datetime.now(UTC).strftime("%Y-%m-%dT%H:%M:%S.%fZ")
    return lease


class _Renewal:
    """Renews a Lease from a thread of its own, and gives it back at the end.

    Another one watches over it: a call to a cluster that does not answer is tried several times,
    and may last longer than the Lease does.
    """

    def __init__(self, cluster: Cluster, lease: Object, lost: Callable[[str], None]) -> None:
        self._cluster = cluster
        self._lease = lease
        self._lost = lost
        self._renewed_s = time.monotonic()
        self._stop = threading.Event()
        self._threads = [
            threading.Thread(target=work, name=f"chaos-lease-{name}", daemon=True)
            for name, work in (("renewal", self._renew), ("watch", self._watch))
        ]

    def start(self) -> None:
        """Begins."""
        for thread in self._threads:
            thread.start()

    def stop(self) -> None:
        """Ends it; the Lease is deleted, if it is still ours."""
        self._stop.set()
        for thread in self._threads:
            thread.join()
        with suppress(DilocoError):
            self._cluster.delete_lease(self._lease)

    def _renew(self) -> None:
        while not self._stop.wait(_RENEW_S):
            asked_s = time.monotonic()
            try:
                self._lease = self._renewed_one()
            except DilocoError as error:
                if isinstance(error, ConflictError) or error.reason is Reason.TARGET_NOT_FOUND:
                    self._tell()
            else:
                self._renewed_s = asked_s

    def _renewed_one(self) -> Object:
        try:
            return self._cluster.write_lease(_renewed(self._lease))
        except ConflictError:
            found = self._cluster.lease(LEASE)
            # An earlier try of ours may have been done, though its answer was lost.
            if found["spec"].get("holderIdentity") != self._lease["spec"]["holderIdentity"]:
                raise
            return found

    def _watch(self) -> None:
        while not self._stop.wait(_LOOK_S):
            if time.monotonic() - self._renewed_s > _LASTS_S - _RENEW_S:
                self._tell()

    def _tell(self) -> None:
        if not self._stop.is_set():
            self._stop.set()
            self._lost(f"loss of Lease {LEASE}")
