"""Forwards a local port to each synchronizer of a fleet on Kubernetes, and finds its operator."""

import subprocess
from collections.abc import Callable, Iterable, Sequence
from contextlib import ExitStack, closing
from pathlib import Path
from typing import Final

from decoupled_diloco.errors import DilocoError, Reason, UsageError
from diloco_fleet.admin.kubernetes.cluster import (
    FLEET,
    ROLE,
    Cluster,
    grpc_port,
    name_of,
    open_cluster,
)
from diloco_fleet.admin.kubernetes.kubectl import Forward

_RIGHTS: Final = ("list pods", "get pods", "create pods/portforward")
_OPERATOR: Final = "operator-tls"


def known_contexts() -> set[str]:
    """Returns the names of the kubeconfig's contexts; none without kubectl."""
    command = ("kubectl", "config", "get-contexts", "--output=name")
    try:
        return set(
            subprocess.run(command, capture_output=True, text=True, check=False).stdout.splitlines()
        )
    except OSError:
        return set()


def forward_synchronizers(
    stack: ExitStack, namespace: str, contexts: Sequence[str], warn: Callable[[str], None]
) -> tuple[dict[str, str], list[Cluster]]:
    """Returns the synchronizers' pod names by local address, and the clusters that have them.

    A cluster that fails is left out if another one has a synchronizer, which may be the leader.

    Args:
        stack: closes the ports and the clusters.
        namespace: the fleet's namespace.
        contexts: kubeconfig contexts; empty for the current one.
        warn: shows why a cluster or a pod is left out.

    Raises:
        UsageError: ENGINE_UNAVAILABLE or PERMISSION_DENIED from a cluster, or else RUN_NOT_FOUND.
    """
    forwards: dict[Forward, str] = {}
    hubs = []
    failures = []
    for context in dict.fromkeys(contexts) or [""]:
        try:
            cluster = stack.enter_context(closing(open_cluster(namespace, context)))
            ports = _synchronizer_ports(cluster)
        except DilocoError as error:
            failures.append(error)
            continue
        hubs += [cluster] if ports else []
        for pod, port in ports.items():
            forwards[stack.enter_context(Forward(cluster, pod, port))] = pod
    if not forwards:
        where = f"context {' or '.join(contexts)}" if contexts else "the current context"
        remedy = "give the hub's --context and the fleet's --namespace"
        why = f"namespace {namespace} of {where} has no synchronizer; {remedy}"
        raise failures[0] if failures else UsageError(Reason.RUN_NOT_FOUND, why)
    # A refused port forward would look like a synchronizer that does not answer.
    refusals = [
        f"{pod} cannot be reached: {why}" for x, pod in forwards.items() if (why := x.wait())
    ]
    if len(refusals) == len(forwards):
        raise UsageError(Reason.ENGINE_UNAVAILABLE, refusals[0])
    for text in (*(f"a cluster is left out: {x.message}" for x in failures), *refusals):
        warn(text)
    return {forward.address: pod for forward, pod in forwards.items()}, hubs


def copy_operator(clusters: Iterable[Cluster], warn: Callable[[str], None], folder: Path) -> None:
    """Writes the operator's TLS files from the first cluster whose release has them."""
    for cluster in clusters:
        try:
            files = cluster.secret(_OPERATOR)
        except DilocoError as error:
            warn(f"{error.message}; if the fleet uses TLS, give --tls-cert, --tls-key and --tls-ca")
            continue
        if "tls.key" in files:
            for name in files.keys() & {"tls.crt", "tls.key", "ca.crt"}:
                (folder / name).write_bytes(files[name])
            return


def _synchronizer_ports(cluster: Cluster) -> dict[str, int]:
    if why := cluster.refusal(_RIGHTS, "ask for it, or give the synchronizers' --address"):
        raise UsageError(Reason.PERMISSION_DENIED, why)
    pods = cluster.pods(f"{FLEET},{ROLE}=synchronizer")
    return {name_of(pod): grpc_port(pod) for pod in pods}
