"""The objects that a cluster stores, and their names in its API."""

from __future__ import annotations

import copy
import itertools
import time
from collections.abc import Iterator
from dataclasses import dataclass
from typing import Any

Object = dict[str, Any]

JOB_FINALIZER = "batch.kubernetes.io/job-tracking"


@dataclass(frozen=True, slots=True)
class Resource:
    """A kind of objects.

    Attributes:
        group: with its version, as in apiVersion.
        plural: its name in paths.
        kind: its name in objects.
        namespaced: False for those of the whole cluster.
        short: what kubectl calls it, too.
        subs: subresources.
    """

    group: str
    plural: str
    kind: str
    namespaced: bool = True
    short: str = ""
    subs: tuple[str, ...] = ()


RESOURCES = (
    Resource("v1", "namespaces", "Namespace", namespaced=False, short="ns"),
    Resource("v1", "nodes", "Node", namespaced=False, short="no"),
    Resource("v1", "pods", "Pod", short="po", subs=("exec", "log", "eviction")),
    Resource("v1", "services", "Service", short="svc"),
    Resource("v1", "configmaps", "ConfigMap", short="cm"),
    Resource("v1", "secrets", "Secret"),
    Resource("v1", "serviceaccounts", "ServiceAccount", short="sa"),
    Resource("v1", "persistentvolumeclaims", "PersistentVolumeClaim", short="pvc"),
    Resource("v1", "events", "Event"),
    Resource("apps/v1", "statefulsets", "StatefulSet", short="sts"),
    Resource("batch/v1", "jobs", "Job"),
    Resource("policy/v1", "poddisruptionbudgets", "PodDisruptionBudget", short="pdb"),
    Resource("networking.k8s.io/v1", "networkpolicies", "NetworkPolicy", short="netpol"),
    Resource("storage.k8s.io/v1", "storageclasses", "StorageClass", namespaced=False),
    Resource("authorization.k8s.io/v1", "selfsubjectaccessreviews", "SelfSubjectAccessReview",
             namespaced=False),
)  # fmt: skip
BY_PLURAL = {x.plural: x for x in RESOURCES}


class RefusedError(Exception):
    """The API rejects a request.

    Args:
        status: of HTTP.
        reason: as the API calls it.
        message: for people.
    """

    def __init__(self, status: int, reason: str, message: str) -> None:
        super().__init__(message)
        self.status, self.reason = status, reason

    def body(self) -> Object:
        """The body of the API's response."""
        return {
            "kind": "Status", "apiVersion": "v1", "metadata": {}, "status": "Failure",
            "message": str(self), "reason": self.reason, "code": self.status,
        }  # fmt: skip


class Store:
    """Objects by kind, namespace and name."""

    def __init__(self) -> None:
        self._objects: dict[tuple[str, str, str], Object] = {}
        self._numbers = itertools.count(1)

    def add(self, plural: str, body: Object, namespace: str = "") -> Object:
        """Creates an object; returns it as it is kept."""
        resource = BY_PLURAL[plural]
        made = copy.deepcopy(body)
        meta = made.setdefault("metadata", {})
        key = (plural, namespace if resource.namespaced else "", meta["name"])
        if key in self._objects:
            raise RefusedError(409, "AlreadyExists", f'{plural} "{meta["name"]}" already exists')
        number = next(self._numbers)
        meta |= {"uid": f"uid-{number}", "resourceVersion": str(number), "generation": 1}
        meta["creationTimestamp"] = time.strftime("%Y-%m-%dT%H:%M:%SZ", time.gmtime())
        if resource.namespaced:
            meta["namespace"] = namespace
        made |= {"kind": resource.kind, "apiVersion": resource.group}
        self._objects[key] = made
        return made

    def get(self, plural: str, namespace: str, name: str) -> Object:
        """An object, as it is kept."""
        found = self._objects.get((plural, namespace, name))
        if found is None:
            raise RefusedError(404, "NotFound", f'{plural} "{name}" not found')
        return found

    def has(self, found: Object) -> bool:
        """Whether an object is there still."""
        return any(x is found for x in self._objects.values())

    def all(self, plural: str, namespace: str = "") -> list[Object]:
        """Objects of a kind, of one namespace or all."""
        return [
            x
            for (kind, where, _), x in self._objects.items()
            if kind == plural and namespace in ("", where)
        ]

    def everything(self, namespace: str) -> Iterator[tuple[str, Object]]:
        """Everything in a namespace, each with the plural of its kind."""
        for (plural, where, _), found in list(self._objects.items()):
            if where == namespace:
                yield plural, found

    def remove(self, plural: str, found: Object) -> None:
        """An object is gone."""
        meta = found["metadata"]
        del self._objects[plural, meta.get("namespace", ""), meta["name"]]

    def changed(self, found: Object) -> None:
        """An object is another one now."""
        found["metadata"]["resourceVersion"] = str(next(self._numbers))

    def patch(self, plural: str, found: Object, patch: Object) -> None:
        """Changes an object, and refuses what cannot be changed."""
        before = copy.deepcopy(found)
        merge(found, patch)
        if found.get("spec") != before.get("spec"):
            frozen = _frozen(plural, found) != _frozen(plural, before)
            if frozen:
                self._objects[plural, found["metadata"]["namespace"], found["metadata"]["name"]] = (
                    before
                )
                raise RefusedError(422, "Invalid", f"{plural}: field is immutable")
            found["metadata"]["generation"] += 1
        self.changed(found)


def _frozen(plural: str, found: Object) -> object:
    """The fields that no patch may change."""
    spec = found.get("spec", {})
    if plural == "jobs":
        return spec["template"]
    if plural == "statefulsets":
        return {
            key: value
            for key, value in spec.items()
            if key not in {"replicas", "template", "updateStrategy", "minReadySeconds",
                           "persistentVolumeClaimRetentionPolicy", "ordinals"}
        }  # fmt: skip
    return None


def merge(into: Object, patch: Object) -> None:
    """A JSON merge patch; a strategic one whose lists are replaced."""
    for key, value in patch.items():
        assert not key.startswith("$patch"), "nothing is known of directives"
        if key.startswith("$"):
            continue
        if value is None:
            into.pop(key, None)
        elif isinstance(value, dict) and isinstance(into.get(key), dict):
            merge(into[key], value)
        else:
            into[key] = value


def selected(found: Object, labels: str, fields: str) -> bool:
    """Whether an object fits the selectors of a request."""
    own = found["metadata"].get("labels") or {}
    for part in filter(None, labels.split(",")):
        key, equals, value = part.partition("=")
        if key.startswith("!"):
            if key[1:] in own:
                return False
        elif (own.get(key) != value.lstrip("=")) if equals else (key not in own):
            return False
    for part in filter(None, fields.split(",")):
        path, _, value = part.partition("=")
        at: Any = found
        for key in path.split("."):
            at = at.get(key, "") if isinstance(at, dict) else ""
        if at != value.lstrip("="):
            return False
    return True


def is_over(pod: Object) -> bool:
    """Whether it has ended."""
    return pod["status"]["phase"] in ("Succeeded", "Failed")


def is_ending(pod: Object) -> bool:
    """Whether it is terminating."""
    return "deletionTimestamp" in pod["metadata"]


def is_ready(pod: Object) -> bool:
    """Whether it is ready."""
    conditions = pod["status"].get("conditions", [])
    return any(x["type"] == "Ready" and x["status"] == "True" for x in conditions)


def owner(found: Object) -> str:
    """The name of what an object belongs to."""
    return str(next((x["name"] for x in found["metadata"].get("ownerReferences", [])), ""))
