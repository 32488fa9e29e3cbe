"""A client for one Kubernetes namespace that returns plain JSON objects."""

from __future__ import annotations

import json
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import closing, contextmanager
from typing import Any, Final

from decoupled_diloco.errors import DilocoError, Reason, UsageError
from diloco_fleet.admin.kubernetes.errors import cluster_errors, command_not_run
from diloco_fleet.admin.kubernetes.forward import Tunnel

Object = dict[str, Any]
"""An API object as parsed JSON."""

FLEET: Final = "app.kubernetes.io/part-of=decoupled-diloco"
"""Label selector for all objects of a fleet."""

ROLE: Final = "app.kubernetes.io/component"
"""The label that names the role of a pod."""

_CALL_S: Final = 10.0
_COMMAND_S: Final = 30.0
_ERRORS: Final = 3
"""The exec channel that carries a command's exit status."""


def open_cluster(namespace: str, context: str | None = None) -> Cluster:
    """Opens a namespace using the kubeconfig, or else the in-cluster configuration.

    Args:
        namespace: the fleet's namespace.
        context: the kubeconfig context; None for the current one.

    Raises:
        UsageError: ENGINE_UNAVAILABLE if no cluster is reachable. The message names the cause.
    """
    try:
        from kubernetes import client, config
    except ImportError as error:
        raise UsageError(
            Reason.ENGINE_UNAVAILABLE,
            "reaching a cluster needs the Python package kubernetes: pip install kubernetes",
        ) from error
    configuration = client.Configuration()
    try:
        try:
            config.load_kube_config(client_configuration=configuration, context=context)
        except config.ConfigException:
            if context is not None:
                raise
            config.load_incluster_config(client_configuration=configuration)
    except (config.ConfigException, OSError) as error:
        raise UsageError(
            Reason.ENGINE_UNAVAILABLE,
            f"no cluster is known: {error}; set KUBECONFIG, or give --context",
        ) from error
    cluster = Cluster(lambda: client.ApiClient(configuration), namespace, context or "")
    try:
        cluster.may("get", "pods")
    except DilocoError as error:
        cluster.close()
        raise UsageError(Reason.ENGINE_UNAVAILABLE, error.message) from error
    return cluster


class Cluster:
    """The objects of a namespace, and the nodes.

    Every method may raise DilocoError: TARGET_NOT_FOUND, ENGINE_UNAVAILABLE, or FAULT_IMPOSSIBLE
    with the cluster's message.

    Args:
        connect: creates an API client. Each exec and port forward needs its own, because the
            library patches the client while it connects.
        namespace: the fleet's namespace.
        context: the name of its kubeconfig context; empty for the current one.
    """

    def __init__(self, connect: Callable[[], Any], namespace: str, context: str = "") -> None:
        from kubernetes import client

        self.namespace = namespace
        self.context = context
        self._connect = connect
        self._client = connect()
        self._core = client.CoreV1Api(self._client)
        self._apps = client.AppsV1Api(self._client)
        self._batch = client.BatchV1Api(self._client)
        self._networking = client.NetworkingV1Api(self._client)
        self._leases = client.CoordinationV1Api(self._client)
        self._reviews = client.AuthorizationV1Api(self._client)

    @property
    def where(self) -> str:
        """The namespace and its context, for messages."""
        return self._in_context(f"namespace {self.namespace}")

    def close(self) -> None:
        """Closes the client's connections."""
        self._client.close()

    # -- reading ----------------------------------------------------------------------------------

    def pods(self, selector: str = FLEET) -> list[Object]:
        """Pods, by labels."""
        return self._items(self._core.list_namespaced_pod, label_selector=selector)

    def pod(self, name: str) -> Object:
        """One pod."""
        return self._one(f"pod {name}", self._core.read_namespaced_pod, name, self.namespace)

    def workloads(self) -> list[Object]:
        """Returns the fleet's StatefulSets and Jobs, each with its kind.

        They are matched by their pods' labels, because Jobs created by a JobSet lack the fleet's.
        """
        listers = {
            "StatefulSet": self._apps.list_namespaced_stateful_set,
            "Job": self._batch.list_namespaced_job,
        }
        key, _, value = FLEET.partition("=")
        return [
            {**found, "kind": kind}
            for kind, lister in listers.items()
            for found in self._items(lister)
            if labels_of_pods(found).get(key) == value
        ]

    def policies(self) -> list[Object]:
        """Every NetworkPolicy of the namespace."""
        return self._items(self._networking.list_namespaced_network_policy)

    def node(self, name: str) -> Object:
        """A node."""
        return self._one(f"node {name}", self._core.read_node, name)

    def nodes(self, selector: str) -> list[Object]:
        """Nodes, by labels."""
        answer = self._one("nodes", self._core.list_node, label_selector=selector)
        found: list[Object] = answer["items"]
        return found

    def may(
        self, verb: str, resource: str, *, group: str = "", only: str = "", whole: bool = False
    ) -> bool:
        """Returns whether the current credentials permit an operation.

        Args:
            verb: get, create, ...
            resource: such as ``pods``, or ``pods/exec``.
            group: the API group.
            only: the name of a single object; empty for any.
            whole: True for cluster-scoped resources.
        """
        kind, _, sub = resource.partition("/")
        attributes = {
            "verb": verb, "resource": kind, "subresource": sub, "group": group, "name": only
        }  # fmt: skip
        if not whole:
            attributes["namespace"] = self.namespace
        body = {
            "apiVersion": "authorization.k8s.io/v1",
            "kind": "SelfSubjectAccessReview",
            "spec": {"resourceAttributes": attributes},
        }
        create = self._reviews.create_self_subject_access_review
        return bool(self._one("rights", create, body)["status"].get("allowed"))

    # -- changing ---------------------------------------------------------------------------------

    def mark_pod(self, name: str, labels: Mapping[str, str | None]) -> None:
        """Sets a pod's labels; None removes one. A missing pod is not an error."""
        patch = {"metadata": {"labels": dict(labels)}}
        change = self._core.patch_namespaced_pod
        with may_be_gone():
            self._one(f"pod {name}", change, name, self.namespace, patch)

    def add_ephemeral_container(
        self, name: str, container: Object, *, dry_run: bool = False
    ) -> None:
        """Adds a container to a running pod. With ``dry_run``, only checks that it is admitted."""
        # The client sends a dict as a strategic merge patch, which keeps the earlier containers.
        patch = {"spec": {"ephemeralContainers": [container]}}
        change = self._core.patch_namespaced_pod_ephemeralcontainers
        options = {"dry_run": "All"} if dry_run else {}
        self._one(f"pod {name}", change, name, self.namespace, patch, **options)

    def delete_pod(self, pod: Object, *, grace_s: int | None = None) -> None:
        """Deletes a pod, unless another pod has taken its name.

        Args:
            pod: the pod to delete.
            grace_s: the grace period; None for the pod's own.
        """
        options: Object = {"preconditions": {"uid": pod["metadata"]["uid"]}}
        if grace_s is not None:
            options["gracePeriodSeconds"] = grace_s
        name = pod["metadata"]["name"]
        delete = self._core.delete_namespaced_pod
        self._one(f"pod {name}", delete, name, self.namespace, body=options)

    def evict_pod(self, pod: Object) -> None:
        """Evicts a pod, unless another pod has taken its name.

        Raises:
            HeldUpError: a disruption budget does not allow it now.
        """
        meta = pod["metadata"]
        eviction = {
            "apiVersion": "policy/v1",
            "kind": "Eviction",
            "metadata": {"name": meta["name"], "namespace": self.namespace},
            "deleteOptions": {"preconditions": {"uid": meta["uid"]}},
        }
        evict = self._core.create_namespaced_pod_eviction
        self._one(f"pod {meta['name']}", evict, meta["name"], self.namespace, eviction)

    def patch_stateful_set(self, name: str, patch: Object) -> None:
        """Changes a StatefulSet."""
        change = self._apps.patch_namespaced_stateful_set
        self._one(f"StatefulSet {name}", change, name, self.namespace, patch)

    def patch_node(self, name: str, patch: Object) -> None:
        """Changes a node."""
        self._one(f"node {name}", self._core.patch_node, name, patch)

    def create_policy(self, policy: Object) -> None:
        """Creates a NetworkPolicy."""
        create = self._networking.create_namespaced_network_policy
        self._one(policy["metadata"]["name"], create, self.namespace, policy)

    def delete_policy(self, name: str) -> None:
        """Deletes a NetworkPolicy; one that is gone already is no error."""
        delete = self._networking.delete_namespaced_network_policy
        with may_be_gone():
            self._one(f"NetworkPolicy {name}", delete, name, self.namespace)

    def lease(self, name: str) -> Object:
        """A Lease."""
        return self._one(f"Lease {name}", self._leases.read_namespaced_lease, name, self.namespace)

    def write_lease(self, lease: Object) -> Object:
        """Creates a Lease, or replaces it at its resource version. Returns the stored Lease.

        Raises:
            ConflictError: the Lease already exists or has changed.
        """
        name = lease["metadata"]["name"]
        if "resourceVersion" in lease["metadata"]:
            replace = self._leases.replace_namespaced_lease
            return self._one(f"Lease {name}", replace, name, self.namespace, lease)
        create = self._leases.create_namespaced_lease
        return self._one(f"Lease {name}", create, self.namespace, lease)

    def delete_lease(self, lease: Object) -> None:
        """Deletes a Lease if it has not changed since it was read."""
        meta = lease["metadata"]
        options = {
            "preconditions": {"uid": meta["uid"], "resourceVersion": meta["resourceVersion"]}
        }
        delete = self._leases.delete_namespaced_lease
        self._one(f"Lease {meta['name']}", delete, meta["name"], self.namespace, body=options)

    # -- inside a pod -----------------------------------------------------------------------------

    def execute(self, pod: str, container: str, command: Sequence[str]) -> tuple[int | None, str]:
        """Runs a command in a container.

        Returns:
            The exit code and the output. The code is None if the connection ended without one.

        Raises:
            DilocoError: TARGET_NOT_FOUND also if the container is not running.
        """
        from kubernetes import stream

        with self._streaming_to(pod) as core:
            connection = stream.stream(
                core.connect_get_namespaced_pod_exec,
                pod,
                self.namespace,
                container=container,
                command=list(command),
                stdin=False,
                stdout=True,
                stderr=True,
                tty=False,
                binary=True,  # else each frame is decoded alone, and may end within a character
                _preload_content=False,
            )
            try:
                connection.run_forever(timeout=_COMMAND_S)
                if connection.is_open():
                    raise DilocoError(
                        Reason.FAULT_IMPOSSIBLE,
                        f"{command[0]} in pod {pod} does not end within {_COMMAND_S:g} s",
                    )
                end = connection.read_channel(_ERRORS)
                # Some client versions return "" instead of bytes for empty output.
                output = (connection.read_stdout() or b"") + (connection.read_stderr() or b"")
            finally:
                connection.close()
                # close() leaves the socket open if the other side closed first.
                connection.sock.shutdown()
            return _exit_code(end, pod), output.decode(errors="replace")

    def dial(self, pod: str, port: int) -> Tunnel:
        """Returns a connection to a port of a pod, as ``kubectl port-forward`` makes them."""
        from kubernetes import stream

        with self._streaming_to(pod) as core:
            forward = core.connect_get_namespaced_pod_portforward
            opened = stream.stream(
                forward, pod, self.namespace, ports=str(port), _preload_content=False
            )
            return Tunnel(opened.sock)

    @contextmanager
    def _streaming_to(self, pod: str) -> Iterator[Any]:
        """Yields the core API on a client of its own."""
        from kubernetes import client

        with closing(self._connect()) as own, cluster_errors(self._in_context(f"pod {pod}")):
            yield client.CoreV1Api(own)

    # -- calls ------------------------------------------------------------------------------------

    def _items(self, lister: Callable[..., Any], **kwargs: str) -> list[Object]:
        answer = self._one(f"namespace {self.namespace}", lister, self.namespace, **kwargs)
        found: list[Object] = answer["items"]
        return found

    def _in_context(self, what: str) -> str:
        return f"{what} of context {self.context}" if self.context else what

    def _one(
        self, what: str, method: Callable[..., Any], *args: object, **kwargs: object
    ) -> Object:
        with cluster_errors(self._in_context(what)):
            answer = method(*args, **kwargs, _preload_content=False, _request_timeout=_CALL_S)
        found: Object = json.loads(answer.data)
        return found


@contextmanager
def may_be_gone() -> Iterator[None]:
    """Suppresses the error for an object that is gone or a container that has stopped."""
    try:
        yield
    except DilocoError as error:
        if error.reason is not Reason.TARGET_NOT_FOUND:
            raise


def labels_of_pods(workload: Object) -> dict[str, str]:
    """The labels of the pods that a workload starts."""
    labels: dict[str, str] = workload["spec"]["template"].get("metadata", {}).get("labels") or {}
    return labels


def grpc_port(pod: Object) -> int:
    """Returns the port of a synchronizer's pod.

    Raises:
        DilocoError: TARGET_NOT_FOUND if the pod declares none.
    """
    ports = [port for x in pod["spec"]["containers"] for port in x.get("ports") or ()]
    found = [int(port["containerPort"]) for port in ports if port.get("name") == "grpc"]
    if not found:
        name = pod["metadata"]["name"]
        raise DilocoError(Reason.TARGET_NOT_FOUND, f"{name} has no port that is called grpc")
    return found[0]


def _exit_code(end: bytes, pod: str) -> int | None:
    """Parses the exit code from an exec status; None if there is no status.

    Raises:
        DilocoError: see `command_not_run`.
    """
    try:
        status = json.loads(end)
    except ValueError:
        return None
    if status.get("status") == "Success":
        return 0
    causes = status.get("details", {}).get("causes", [])
    codes = [x.get("message", "") for x in causes if x.get("reason") == "ExitCode"]
    if not codes or not codes[0].isdigit():
        raise command_not_run(f"pod {pod}", status.get("message", ""))
    return int(codes[0])
