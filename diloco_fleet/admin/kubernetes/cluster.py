"""A client for one Kubernetes namespace that returns plain JSON objects."""

import base64
import json
from collections.abc import Iterable, Iterator, Mapping
from contextlib import contextmanager
from typing import Any, Final
from urllib.parse import quote

from decoupled_diloco.errors import DilocoError, Reason, UsageError
from diloco_fleet.admin.kubernetes.kubectl import Kubectl

Object = dict[str, Any]
"""An API object as parsed JSON."""

NAMESPACE: Final = "diloco"

FLEET: Final = "app.kubernetes.io/part-of=decoupled-diloco"
"""Label selector for all objects of a fleet."""

ROLE: Final = "app.kubernetes.io/component"
"""The label that names the role of a pod."""

_GROUPS: Final = {
    "statefulsets": "apps",
    "jobs": "batch",
    "networkpolicies": "networking.k8s.io",
    "leases": "coordination.k8s.io",
    "selfsubjectaccessreviews": "authorization.k8s.io",
}
_OUTSIDE_NAMESPACES: Final = ("namespaces", "nodes", "selfsubjectaccessreviews")


def open_cluster(namespace: str, context: str = "") -> Cluster:
    """Opens a namespace in a kubeconfig context, by default the current one.

    Raises:
        UsageError: ENGINE_UNAVAILABLE if no cluster is reachable. The message names the cause.
    """
    cluster = Cluster(namespace, context)
    try:
        cluster.may("get pods")
    except DilocoError as error:
        cluster.close()
        advice = "" if context else "; set KUBECONFIG, or give --context"
        raise UsageError(Reason.ENGINE_UNAVAILABLE, error.message + advice) from error
    return cluster


class Cluster(Kubectl):
    """The objects of a namespace, and the nodes.

    Every method may raise DilocoError: TARGET_NOT_FOUND, ENGINE_UNAVAILABLE, or FAULT_IMPOSSIBLE
    with the cluster's message.
    """

    @property
    def where(self) -> str:
        """The namespace and its context, for messages."""
        return self.in_context(f"namespace {self.namespace}")

    # -- reading ----------------------------------------------------------------------------------

    def pods(self, selector: str = FLEET) -> list[Object]:
        """Pods, by labels."""
        return self.items("pods", selector)

    def pod(self, name: str) -> Object:
        """One pod."""
        return self.call("GET", f"pods/{name}")

    def workloads(self) -> list[Object]:
        """Returns the fleet's StatefulSets and Jobs, each with its kind.

        They are matched by their pods' labels, because Jobs created by a JobSet lack the fleet's.
        """
        key, _, value = FLEET.partition("=")
        return [
            {**found, "kind": kind}
            for kind in ("StatefulSet", "Job")
            for found in self.items(f"{kind.lower()}s")
            if labels_of(found["spec"]["template"]).get(key) == value
        ]

    def secret(self, name: str) -> dict[str, bytes]:
        """The contents of a Secret by key; empty if it is missing."""
        data: dict[str, str] = {}
        with may_be_gone():
            data = self.call("GET", f"secrets/{name}").get("data") or {}
        return {key: base64.b64decode(value) for key, value in data.items()}

    def last_output(self, pod: str) -> str:
        """Returns the end of a learner's log, or why that cannot be read."""
        path = f"/api/v1/namespaces/{self.namespace}/pods/{pod}/log?container=learner&tailLines=20"
        try:
            return self.request(f"the log of {pod}", "GET", path).decode(errors="replace")
        except DilocoError as error:
            return error.message

    def may(self, right: str) -> bool:
        """Whether the credentials permit ``VERB RESOURCE [NAME]``, as in ``create pods/exec``."""
        verb, resource, *name = right.split()
        kind, _, part = resource.partition("/")
        attributes = {"verb": verb, "resource": kind, "subresource": part, "name": "".join(name)}
        attributes["group"] = _GROUPS.get(kind, "")
        if kind not in _OUTSIDE_NAMESPACES:
            attributes["namespace"] = self.namespace
        body = {
            "apiVersion": "authorization.k8s.io/v1",
            "kind": "SelfSubjectAccessReview",
            "spec": {"resourceAttributes": attributes},
        }
        return bool(self.call("POST", "selfsubjectaccessreviews", body)["status"].get("allowed"))

    def refusal(self, rights: Iterable[str], remedy: str = "see k8s/examples/chaos") -> str:
        """Names the rights that `may` denies; empty if there are none."""
        lacking = ", ".join(right for right in rights if not self.may(right))
        return lacking and f"no permission to {lacking} in {self.where}; {remedy}"

    # -- changing ---------------------------------------------------------------------------------

    def mark_pod(self, name: str, labels: Mapping[str, str | None]) -> None:
        """Sets a pod's labels; None removes one. A missing pod is not an error."""
        with may_be_gone():
            self.call("PATCH", f"pods/{name}", {"metadata": {"labels": dict(labels)}})

    def add_ephemeral_container(
        self, name: str, container: Object, *, dry_run: bool = False
    ) -> None:
        """Adds a container to a running pod. With ``dry_run``, only checks that it is admitted."""
        # A strategic merge keeps the earlier containers.
        patch = {"spec": {"ephemeralContainers": [container]}}
        query = "dryRun=All" if dry_run else ""
        self.call("PATCH", f"pods/{name}/ephemeralcontainers", patch, query=query)

    def delete_pod(self, pod: Object, *, grace_s: int | None = None) -> None:
        """Deletes a pod, unless another has taken its name. The grace defaults to the pod's."""
        options: Object = {"preconditions": {"uid": pod["metadata"]["uid"]}}
        if grace_s is not None:
            options["gracePeriodSeconds"] = grace_s
        self.call("DELETE", f"pods/{pod['metadata']['name']}", options)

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
        self.call("POST", f"pods/{meta['name']}/eviction", eviction)

    def delete_policy(self, name: str) -> None:
        """Deletes a NetworkPolicy; one that is gone already is no error."""
        with may_be_gone():
            self.call("DELETE", f"networkpolicies/{name}")

    # -- calls ------------------------------------------------------------------------------------

    def items(self, resource: str, selector: str = "") -> list[Object]:
        """Returns the objects of a resource, such as ``jobs``, by labels."""
        return list(self.call("GET", resource, query=f"labelSelector={quote(selector)}")["items"])

    def call(self, method: str, path: str, body: object = None, *, query: str = "") -> Object:
        """Makes a request for a path such as ``pods/NAME``, and returns the answer."""
        resource = path.partition("/")[0]
        scope = "" if resource in _OUTSIDE_NAMESPACES else f"namespaces/{self.namespace}/"
        api = f"apis/{_GROUPS[resource]}" if resource in _GROUPS else "api"
        url = quote(f"/{api}/v1/{scope}{path}")
        return dict(json.loads(self.request(self.in_context(path), method, f"{url}?{query}", body)))


@contextmanager
def may_be_gone() -> Iterator[None]:
    """Suppresses the error for an object that is gone or a container that has stopped."""
    try:
        yield
    except DilocoError as error:
        if error.reason is not Reason.TARGET_NOT_FOUND:
            raise


def grpc_port(pod: Object) -> int:
    """Returns the port of a synchronizer's pod.

    Raises:
        DilocoError: TARGET_NOT_FOUND if the pod declares none.
    """
    for port in (port for x in pod["spec"]["containers"] for port in x.get("ports") or ()):
        if port.get("name") == "grpc":
            return int(port["containerPort"])
    raise DilocoError(Reason.TARGET_NOT_FOUND, f"{name_of(pod)} has no port that is called grpc")


def name_of(found: Object) -> str:
    """The name of an object."""
    return str(found["metadata"]["name"])


def labels_of(found: Object) -> dict[str, str]:
    """The labels of an object."""
    return dict(found.get("metadata", {}).get("labels") or {})


def has_condition(found: Object, *kinds: str) -> bool:
    """Whether one of these conditions, such as ``Ready``, holds for an object."""
    conditions = (found.get("status") or {}).get("conditions") or ()
    return any(x["type"] in kinds and x["status"] == "True" for x in conditions)


def is_over(pod: Object) -> bool:
    """Whether a pod has terminated."""
    return pod.get("status", {}).get("phase") in {"Succeeded", "Failed"}


def completion_index(pod: Object) -> int:
    """A pod's index in its Job; 0 for a pod of a StatefulSet."""
    return int(labels_of(pod).get("batch.kubernetes.io/job-completion-index", 0))
