"""Partitions pods with a packet filter inside each isolated pod.

An ephemeral container, as ``kubectl debug`` adds them, runs `packet_filter` in the pod's network
namespace. This needs nothing from the cluster's network plug-in, and it cuts open connections.

Each isolated pod passes through these steps, one for each `refresh` of the fleet:

1. The container is added to the pod.
2. Once it runs, it gets the rules. It gets them again whenever a peer's address changes.
3. The undo removes the rules, which ends the container. If the experiment is killed, the container
   removes them by itself a while after the partition's planned end.

A recreated pod has a new uid, and begins at the first step.
"""

import inspect
import json
import secrets
import time
from collections.abc import Iterable, Set
from contextlib import suppress
from functools import partial
from typing import Final

from decoupled_diloco.errors import DilocoError, Reason
from diloco_fleet.admin.kubernetes.cluster import Cluster, Object, is_over, may_be_gone, name_of
from diloco_fleet.admin.kubernetes.kubectl import ConflictError
from diloco_fleet.chaos.conductor import Begin
from diloco_fleet.chaos.kubernetes.fleet import KubernetesFleet, main_container, role_of
from diloco_fleet.chaos.kubernetes.partition import Partition
from diloco_fleet.chaos.network import packet_filter
from diloco_fleet.chaos.targets import REDIS, is_relay, is_shard
from diloco_fleet.chaos.undo import ActiveFault, impossible
from diloco_fleet.run_files import is_synchronizer

_PREFIX: Final = "chaos-filter-"
"""Start of the names of our containers. A container's nftables table has the same name."""

_SOURCE: Final = "PACKET_FILTER"
_COMMAND: Final = ("python3", "-I", "-S", "-c", f"import os; exec(os.environ['{_SOURCE}'])")
_FLEET_PORTS: Final = frozenset({"grpc", "redis", "sentinel"})
_START_S: Final = 60.0
"""Longest wait for the containers of a partition."""

_OVERTIME_S: Final = 60.0
"""Time after a partition's planned end at which a container heals it by itself."""

_POLL_S: Final = 0.2
_KILLED: Final = 137


class FilterPartition(Partition):
    """A partition by packet filters."""

    leak_cause = "it connects through a port or address that the packet filter does not know"

    def __init__(self, fleet: KubernetesFleet, action: Begin, active: ActiveFault) -> None:
        super().__init__(fleet, action, active)
        self._container = _PREFIX + secrets.token_hex(4)
        self._in_force: dict[str, str] = {}
        """The rules by pod uid; empty while the pod's container starts."""

    @classmethod
    def refusal(cls, fleet: KubernetesFleet) -> str:
        """See `Partition.refusal`. A dry run asks each cluster's authorization and admission."""
        # Admission treats the pods of a namespace alike, so the first that still exists answers.
        admitting: set[Cluster] = set()
        for cluster, pod in _live_pods(fleet, sorted(fleet.names)):
            if cluster in admitting:
                continue
            if ":" in _address(pod):
                return f"the packet filter needs IPv4, and {cluster.where} has IPv6"
            container = _container(fleet, f"{_PREFIX}trial", pod, 0.0)
            try:
                with may_be_gone():
                    cluster.add_ephemeral_container(name_of(pod), container, dry_run=True)
                    admitting.add(cluster)
            except DilocoError as error:
                if error.reason is Reason.ENGINE_UNAVAILABLE:
                    raise
                return (
                    "a packet filter needs the right to patch pods/ephemeralcontainers, and the "
                    f"label pod-security.kubernetes.io/enforce=privileged on {cluster.where} "
                    f"({error.message})"
                )
        return ""

    def _build(self) -> None:
        """Returns when every isolated pod has its filter."""
        deadline = time.monotonic() + _START_S
        is_late = False
        while waiting := "; ".join(self.maintain()):
            if is_late:
                raise impossible(f"no packet filter started within {_START_S:g} s in {waiting}")
            is_late = time.monotonic() > deadline
            time.sleep(_POLL_S)
            self._fleet.refresh()

    def maintain(self) -> list[str]:
        """Takes the next step in each isolated pod, and describes those without a filter."""
        waiting = []
        for name in sorted(self.one):
            rules = json.dumps(self._rules(name))
            for cluster, pod in _live_pods(self._fleet, [name]):
                # The next refresh shows what became of a pod that changed meanwhile.
                with may_be_gone(), suppress(ConflictError):
                    self._advance(cluster, pod, rules)
                if not self._in_force.get(pod["metadata"]["uid"]):
                    state = _state(pod, self._container).get("waiting", {})
                    why = state.get("message") or state.get("reason") or "no status"
                    waiting.append(f"pod {name_of(pod)}: {why}")
        return waiting

    def _advance(self, cluster: Cluster, pod: Object, rules: str) -> None:
        name = name_of(pod)
        uid = pod["metadata"]["uid"]
        if uid not in self._in_force:
            self._active.keep(partial(remove_filter, cluster, name, self._container))
            seconds = _START_S + (self._action.fault.duration_s or 0.0) + _OVERTIME_S
            container = _container(self._fleet, self._container, pod, seconds)
            cluster.add_ephemeral_container(name, container)
            self._in_force[uid] = ""
        state = _state(pod, self._container)
        if (ended := state.get("terminated", {})).get("exitCode"):
            why = " ".join((ended.get("message") or f"exit code {ended['exitCode']}").split())
            raise impossible(f"the packet filter of pod {name} failed: {why}")
        if "running" in state and self._in_force[uid] != rules:
            _run(cluster, name, self._container, "apply", rules)
            self._in_force[uid] = rules

    def _rules(self, name: str) -> Object:
        """Returns the arguments of `packet_filter.apply` for an isolated process.

        Address translation hides which process of another cluster has opened a connection. A server
        therefore accepts either all of them, or none if the other group has one.
        """
        fleet = self._fleet
        # Clients never connect to each other, except within an island.
        peers = {x for x in fleet.names if _serves(name) or _serves(x)}
        remote = {x for x in peers if fleet.cluster(x) is not fleet.cluster(name)}
        accepts_remote = bool(remote) and not remote & self.other

        def hosts(names: Set[str]) -> list[str]:
            local = _live_pods(fleet, names - remote)
            found = {_address(pod) for _, pod in local} | set(map(self._service, names))
            return sorted(found - {""})

        return {
            "deny": hosts(peers & self.other),
            "allow": hosts((peers - self.other) | {name}),
            "remote_ports": _ports(fleet.pods(fleet.names).values()),
            "local_ports": [] if accepts_remote else _ports(fleet.pods([name]).values()),
            "direction": self._action.fault.direction,
        }

    def _service(self, name: str) -> str:
        """Returns the name under which every cluster reaches a process; empty if it has none."""
        if name == REDIS:
            return self._fleet.workload(name)
        if is_shard(name) and not self._fleet.has_shard_services():
            return ""
        return self._fleet.stable_pod(name) if _serves(name) else ""


def _live_pods(fleet: KubernetesFleet, names: Iterable[str]) -> list[tuple[Cluster, Object]]:
    return [
        (fleet.cluster(name), pod)
        for name in names
        for pod in fleet.members(name)
        if not _is_ending(pod)
    ]


def _container(fleet: KubernetesFleet, name: str, pod: Object, seconds: float) -> Object:
    """Returns the ephemeral container for a pod. The pod's image is on its node already."""
    image_of = pod
    if role_of(pod) == REDIS:  # Its image has no Python.
        others = fleet.pods(sorted(filter(is_synchronizer, fleet.names)))
        image_of = next(iter(others.values()), pod)
    return {
        "name": name,
        "image": main_container(image_of).get("image", ""),
        "imagePullPolicy": "IfNotPresent",
        "command": [*_COMMAND, "hold", name, f"{seconds:g}"],
        "env": [{"name": _SOURCE, "value": inspect.getsource(packet_filter)}],
        # Without CAP_DAC_OVERRIDE, root cannot enter the image's own working directory.
        "workingDir": "/",
        "terminationMessagePolicy": "FallbackToLogsOnError",
        # Kubernetes grants added capabilities only to root.
        "securityContext": {
            "runAsUser": 0,
            "runAsNonRoot": False,
            "allowPrivilegeEscalation": False,
            "readOnlyRootFilesystem": True,
            "capabilities": {"drop": ["ALL"], "add": ["NET_ADMIN"]},
        },
    }


def running_filters(pod: Object) -> list[str]:
    """Returns the names of the pod's containers that hold a packet filter."""
    names = [x["name"] for x in pod["spec"].get("ephemeralContainers") or ()]
    return [x for x in names if x.startswith(_PREFIX) and "running" in _state(pod, x)]


def remove_filter(cluster: Cluster, name: str, container: str) -> None:
    """Removes a pod's packet filter, which ends its container. A missing one is not an error.

    Raises:
        DilocoError: the filter may still be in force.
    """
    with may_be_gone():
        pod = cluster.pod(name)
        state = _state(pod, container)
        if "running" in state:
            _run(cluster, name, container, "remove")
        elif state.get("terminated", {}).get("exitCode") == _KILLED and not _is_ending(pod):
            raise impossible(
                f"container {container} was killed and left its packet filter; delete pod {name} "
                f"in {cluster.where}"
            )


def _run(cluster: Cluster, pod: str, container: str, command: str, *arguments: str) -> None:
    code, output = cluster.execute(pod, container, [*_COMMAND, command, container, *arguments])
    if code != 0:
        why = " ".join(output.split()) or "the command was interrupted"
        raise impossible(f"cannot {command} the packet filter of pod {pod}: {why}")


def _serves(name: str) -> bool:
    """Returns whether other processes of the fleet connect to this one."""
    return is_synchronizer(name) or is_shard(name) or is_relay(name) or name.startswith(REDIS)


def _ports(pods: Iterable[Object]) -> list[int]:
    """Returns the ports at which these pods serve the fleet, without those of probes or metrics."""
    ports = [x for pod in pods for each in pod["spec"]["containers"] for x in each.get("ports", ())]
    return sorted({x["containerPort"] for x in ports if x.get("name") in _FLEET_PORTS})


def _state(pod: Object, container: str) -> Object:
    statuses = pod.get("status", {}).get("ephemeralContainerStatuses") or []
    return next((x.get("state") or {} for x in statuses if x["name"] == container), {})


def _is_ending(pod: Object) -> bool:
    return is_over(pod) or "deletionTimestamp" in pod["metadata"]


def _address(pod: Object) -> str:
    return str(pod.get("status", {}).get("podIP", ""))
