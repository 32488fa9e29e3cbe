"""What is done to single pods: signals to their processes, and taking Redis away."""

from __future__ import annotations

from itertools import pairwise
from typing import Final

from decoupled_diloco.errors import DilocoError, Reason
from diloco_fleet.chaos.kubernetes.cluster import Cluster, Object
from diloco_fleet.chaos.kubernetes.fleet import main_container, role_of
from diloco_fleet.chaos.kubernetes.partition import MARK, Keep

FROZEN: Final = f"{MARK}/frozen"
"""Label of a pod whose process stands still."""

SCALED: Final = f"{MARK}/replicas"
"""Label of a StatefulSet that was scaled down; its value is what it had."""

_PROGRAMS: Final = {
    "learner": "diloco-learner",
    "evaluator": "diloco-learner",
    "synchronizer": "diloco-synchronizer",
    "redis": "redis-server",
}
_NAME_LENGTH: Final = 15
"""How much of a program's name the kernel keeps."""

_ENDED_WITH_IT: Final = (None, 137)
"""How a command ends whose container ends: the runtime kills whatever is left in it."""

SIGNAL: Final = """\
found=1
for folder in /proc/[0-9]*; do
  [ "$(cat "$folder/comm" 2>/dev/null)" = "$2" ] || continue
  kill "-$1" "${folder#/proc/}" && found=0
done
exit $found
"""
"""Sends a signal to every process of a name."""


def signal_pod(cluster: Cluster, pod: Object, signal: str) -> None:
    """Sends a signal to the process of a pod.

    Args:
        cluster: where it is.
        pod: one that shares its processes: a first process heeds no such signal.
        signal: KILL, STOP or CONT.

    Raises:
        DilocoError: TARGET_NOT_FOUND where it does not run there, and whatever the cluster says.
    """
    name = pod["metadata"]["name"]
    program = _PROGRAMS[role_of(pod)][:_NAME_LENGTH]
    command = ["sh", "-c", SIGNAL, "sh", signal, program]
    code, said = cluster.execute(name, main_container(pod)["name"], command)
    if signal == "KILL" and code in _ENDED_WITH_IT:
        return
    if code is None:
        raise DilocoError(
            Reason.FAULT_IMPOSSIBLE, f"the connection to pod {name} ended during SIG{signal}"
        )
    if code:
        raise DilocoError(
            Reason.TARGET_NOT_FOUND,
            f"no process {program} of pod {name} was reached: {' '.join(said.split())}",
        )


def freeze(cluster: Cluster, pod: Object, keep: Keep) -> None:
    """Lets the process of a pod stand still.

    Raises:
        DilocoError: see `signal_pod`.
    """
    name = pod["metadata"]["name"]
    keep(lambda: thaw(cluster, name))
    cluster.mark_pod(name, {FROZEN: ""})
    signal_pod(cluster, pod, "STOP")


def thaw(cluster: Cluster, name: str) -> None:
    """Lets the process of a pod go on; where it is gone, nothing is left of that.

    Raises:
        DilocoError: why that cannot be.
    """
    try:
        signal_pod(cluster, cluster.pod(name), "CONT")
    except DilocoError as error:
        if error.reason is not Reason.TARGET_NOT_FOUND:
            raise
    cluster.mark_pod(name, {FROZEN: None})


def scale_away(cluster: Cluster, workload: str, pod: Object, keep: Keep) -> None:
    """Takes the only pod of a StatefulSet away, at once, and keeps it down.

    Raises:
        DilocoError: why that cannot be.
    """
    keep(lambda: scale_back(cluster, workload))
    cluster.patch_stateful_set(
        workload, {"metadata": {"labels": {SCALED: "1"}}, "spec": {"replicas": 0}}
    )
    try:
        cluster.delete_pod(pod, grace_s=0)
    except DilocoError as error:
        # Whoever looks after the StatefulSet was faster.
        if error.reason is not Reason.TARGET_NOT_FOUND:
            raise


def scale_back(cluster: Cluster, workload: str) -> None:
    """Starts what `scale_away` has taken away.

    Raises:
        DilocoError: why that cannot be.
    """
    cluster.patch_stateful_set(
        workload, {"metadata": {"labels": {SCALED: None}}, "spec": {"replicas": 1}}
    )


def empty_redis(cluster: Cluster, pod: Object) -> None:
    """Lets Redis forget everything.

    Raises:
        DilocoError: FAULT_IMPOSSIBLE with its words.
    """
    name = pod["metadata"]["name"]
    command = ["redis-cli", *_redis_options(pod), "flushall"]
    code, said = cluster.execute(name, main_container(pod)["name"], command)
    said = " ".join(said.split())
    if code != 0 or said != "OK":
        raise DilocoError(Reason.FAULT_IMPOSSIBLE, f"redis-cli in pod {name}: {said}")


def _redis_options(pod: Object) -> list[str]:
    """How its own client reaches it: where it speaks TLS, with its certificate and last user."""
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
