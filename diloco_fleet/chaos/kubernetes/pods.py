"""Faults for pods: signals to their processes, drained nodes, and a stopped or emptied Redis."""

from collections.abc import Iterable
from contextlib import suppress
from functools import partial
from itertools import pairwise
from typing import Final

from diloco_fleet.admin.kubernetes.cluster import Cluster, Object, may_be_gone, name_of
from diloco_fleet.admin.kubernetes.kubectl import ConflictError, HeldUpError
from diloco_fleet.chaos.kubernetes.fleet import main_container, role_of
from diloco_fleet.chaos.kubernetes.partition import MARK
from diloco_fleet.chaos.targets import LEARNER
from diloco_fleet.chaos.undo import ActiveFault, Keep, impossible, not_found

FROZEN: Final = f"{MARK}/frozen"
"""Label of a pod whose process is frozen."""

SCALED: Final = f"{MARK}/replicas"
"""Label of a StatefulSet that was scaled down. Its value is the former replica count."""

CORDONED: Final = f"{MARK}/cordoned"
"""Label of a node that an experiment has cordoned.

Its value is the experiment's namespace, because experiments in other namespaces share the nodes.
"""

_PROGRAMS: Final = {
    "learner": "diloco-learner",
    "evaluator": "diloco-learner",
    "synchronizer": "diloco-synchronizer",
    "shard": "diloco-synchronizer",
    "relay": "diloco",
    "redis": "redis-server",
}
_NAME_LENGTH: Final = 15
"""How much of a program's name the kernel keeps."""

_ENDED_WITH_IT: Final = (None, 137)
"""Exit codes of a command whose container exits, which makes the runtime kill the command."""

_SHELLS: Final = frozenset({"sh", "bash", "env"})

SIGNAL: Final = """\
children() {
  grep -ls "^PPid:[[:space:]]*$1\\$" /proc/[0-9]*/status | cut -d/ -f3
}
family() {
  echo "$1"
  for child in $(children "$1"); do family "$child"; done
}
pids=
for folder in /proc/[0-9]*; do
  { read -r program < "$folder/comm"; } 2>/dev/null && [ "$program" = "$2" ] || continue
  pids="$pids $(family "${folder#/proc/}")"
done
found=1
for pid in $pids; do kill "-$1" "$pid" && found=0; done
exit $found
"""
"""Sends a signal to every process of a name and to its descendants, such as a user's command.

All are listed before the first is signalled, because orphans no longer lead back to their parent.
"""


def signal_pod(cluster: Cluster, pod: Object, signal: str) -> None:
    """Sends a signal to the process of a pod and to its descendants.

    Args:
        cluster: the pod's namespace.
        pod: a pod with a shared process namespace. PID 1 would ignore the signal.
        signal: KILL, STOP or CONT.

    Raises:
        DilocoError: TARGET_NOT_FOUND if the process is not running, or the cluster's error.
    """
    name = name_of(pod)
    program = _program(pod)[:_NAME_LENGTH]
    command = ["sh", "-c", SIGNAL, "sh", signal, program]
    code, output = cluster.execute(name, main_container(pod)["name"], command)
    if signal == "KILL" and code in _ENDED_WITH_IT:
        return
    if code is None:
        raise impossible(f"the connection to pod {name} ended during SIG{signal}")
    if code:
        output = " ".join(output.split())
        raise not_found(f"no process {program} of pod {name} was reached: {output}")


def _program(pod: Object) -> str:
    """Returns the name of a pod's process. A learner's may be the user's own program."""
    role = role_of(pod)
    own = (main_container(pod).get("command") or [""])[0].rpartition("/")[2]
    return own if role == LEARNER and own and own not in _SHELLS else _PROGRAMS[role]


def freeze(cluster: Cluster, pod: Object, keep: Keep) -> None:
    """Freezes the process of a pod.

    Raises:
        DilocoError: see `signal_pod`.
    """
    name = name_of(pod)
    keep(lambda: thaw(cluster, name))
    cluster.mark_pod(name, {FROZEN: ""})
    signal_pod(cluster, pod, "STOP")


def thaw(cluster: Cluster, name: str) -> None:
    """Resumes the process of a pod. A missing pod or process is not an error.

    Raises:
        DilocoError: the process cannot be resumed.
    """
    with may_be_gone():
        signal_pod(cluster, cluster.pod(name), "CONT")
    cluster.mark_pod(name, {FROZEN: None})


def scale_away(cluster: Cluster, workload: str, pod: Object, keep: Keep) -> None:
    """Scales a single-pod StatefulSet to zero and deletes its pod immediately.

    Raises:
        DilocoError: the cluster rejected a change.
    """
    keep(lambda: scale_back(cluster, workload))
    patch = {"metadata": {"labels": {SCALED: "1"}}, "spec": {"replicas": 0}}
    cluster.call("PATCH", f"statefulsets/{workload}", patch)
    with may_be_gone():  # The StatefulSet controller may delete the pod first.
        cluster.delete_pod(pod, grace_s=0)


def scale_back(cluster: Cluster, workload: str) -> None:
    """Undoes `scale_away`.

    Raises:
        DilocoError: the cluster rejected the change.
    """
    patch = {"metadata": {"labels": {SCALED: None}}, "spec": {"replicas": 1}}
    cluster.call("PATCH", f"statefulsets/{workload}", patch)


def empty_redis(cluster: Cluster, pod: Object) -> None:
    """Deletes all data in Redis.

    Raises:
        DilocoError: FAULT_IMPOSSIBLE with the output of redis-cli.
    """
    name = name_of(pod)
    command = ["redis-cli", *_redis_options(pod), "flushall"]
    code, output = cluster.execute(name, main_container(pod)["name"], command)
    output = " ".join(output.split())
    if code != 0 or output != "OK":
        raise impossible(f"redis-cli in pod {name}: {output}")


def _redis_options(pod: Object) -> list[str]:
    """Returns the redis-cli options for a TLS server: its certificate and its last user."""
    words = [str(word) for word in main_container(pod).get("args") or ()]
    given = dict(pairwise(words))
    if "--tls-port" not in given:
        return []
    flags = {
        "--cacert": "--tls-ca-cert-file",
        "--cert": "--tls-cert-file",
        "--key": "--tls-key-file",
        "--user": "--user",
    }
    options = [word for ours, its in flags.items() if its in given for word in (ours, given[its])]
    return ["--tls", "-p", given["--tls-port"], *options]


def drain(cluster: Cluster, pods: Iterable[Object], active: ActiveFault) -> None:
    """Cordons the nodes of the pods, which are all that the fleet has there, and evicts them.

    A disruption budget may refuse an eviction until another pod is ready again, so evictions are
    retried while the drain lasts. A pod that never left fails the scenario.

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
        with may_be_gone(), suppress(ConflictError):  # Another pod may have taken its name.
            cluster.evict_pod(pod)
    except HeldUpError:
        return False
    return True


def uncordon(cluster: Cluster, name: str) -> None:
    """Uncordons a node that an experiment has cordoned. A missing node is not an error.

    Raises:
        DilocoError: the cluster rejected the change.
    """
    patch = {"metadata": {"labels": {CORDONED: None}}, "spec": {"unschedulable": None}}
    with may_be_gone():
        cluster.call("PATCH", f"nodes/{name}", patch)
