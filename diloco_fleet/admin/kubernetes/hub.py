"""Forwards a local port to each synchronizer of a fleet on Kubernetes."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, closing, contextmanager
from functools import partial
from typing import Final

from decoupled_diloco.errors import DilocoError, Reason, UsageError
from diloco_fleet.admin.kubernetes.cluster import FLEET, ROLE, Cluster, grpc_port, open_cluster
from diloco_fleet.admin.kubernetes.forward import Forward

_RIGHTS: Final = (("list", "pods"), ("create", "pods/portforward"))


@contextmanager
def forwarded_synchronizers(
    namespace: str, contexts: Sequence[str], warn: Callable[[str], None]
) -> Iterator[dict[str, str]]:
    """Yields the synchronizers' pod names by local address.

    A cluster that fails is left out if another one has a synchronizer, which may be the leader.

    Args:
        namespace: the fleet's namespace.
        contexts: kubeconfig contexts; empty for the current one.
        warn: shows why a cluster is left out.

    Raises:
        UsageError: ENGINE_UNAVAILABLE or PERMISSION_DENIED from a cluster, or else RUN_NOT_FOUND.
    """
    names: dict[str, str] = {}
    failures = []
    with ExitStack() as stack:
        for context in dict.fromkeys(contexts) or [None]:
            try:
                cluster = stack.enter_context(closing(open_cluster(namespace, context)))
                for pod, port in _synchronizer_ports(cluster).items():
                    forward = stack.enter_context(Forward(partial(cluster.dial, pod, port), pod))
                    names[forward.address] = pod
            except DilocoError as error:
                failures.append(error)
        if not names:
            raise failures[0] if failures else _not_found(namespace, contexts)
        for failure in failures:
            warn(f"a cluster is left out: {failure.message}")
        yield names


def _synchronizer_ports(cluster: Cluster) -> dict[str, int]:
    # A port forward that is refused would look like a synchronizer that does not answer.
    if lacking := [" ".join(right) for right in _RIGHTS if not cluster.may(*right)]:
        raise UsageError(
            Reason.PERMISSION_DENIED,
            f"no permission to {' or '.join(lacking)} in {cluster.where}; ask for it, or give the "
            "synchronizers' --address",
        )
    pods = cluster.pods(f"{FLEET},{ROLE}=synchronizer")
    return {pod["metadata"]["name"]: grpc_port(pod) for pod in pods}


def _not_found(namespace: str, contexts: Sequence[str]) -> UsageError:
    where = f"context {' or '.join(contexts)}" if contexts else "the current context"
    return UsageError(
        Reason.RUN_NOT_FOUND,
        f"namespace {namespace} of {where} has no synchronizer; give the hub's --context and the "
        "fleet's --namespace",
    )
