"""The scheduler, kubelets and controllers, which turn workloads into pods and processes."""

from __future__ import annotations

import copy
import json
import random
import time
from collections import defaultdict
from typing import Any

from tests.support.deploy.manifests import matches
from tests.support.k8s_double.objects import (
    JOB_FINALIZER,
    Object,
    RefusedError,
    Store,
    is_ending,
    is_over,
    is_ready,
    owner,
)

INDEX = "batch.kubernetes.io/job-completion-index"
_REVISION = "controller-revision-hash"


class Controllers:
    """Moves a cluster towards its desired state, at every `step`.

    Args:
        store: the objects.
        speed: how much faster than a real one; seconds of the API are divided by it.

    Attributes:
        images: on the nodes; empty for all.
        start_s: how long a pod takes to become ready.
        stop_s: how long it takes to end.
        exits: exit code of a terminated pod, by pod uid; 143 by default.
    """

    def __init__(self, store: Store, speed: float) -> None:
        self.store, self.speed = store, speed
        self.images: set[str] = set()
        self.start_s, self.stop_s = max(10 / speed, 1.5), max(5 / speed, 1.0)
        self.exits: dict[str, int] = {}
        self._since: dict[tuple[str, str], float] = {}
        self._due: dict[tuple[str, int], float] = {}
        self._failures: dict[tuple[str, int], int] = defaultdict(int)
        self._random = random.Random(0)

    def step(self) -> None:
        """Everybody has a look."""
        for namespace in self.store.all("namespaces"):
            if is_ending(namespace):
                self._empty(namespace)
        for job in self.store.all("jobs"):
            self._job(job)
        for workload in self.store.all("statefulsets"):
            self._stateful_set(workload)
        for pod in self.store.all("pods"):
            self._pod(pod)
        for budget in self.store.all("poddisruptionbudgets"):
            self._budget(budget)

    # -- deletion ---------------------------------------------------------------------------------

    def delete(self, plural: str, found: Object, options: Object) -> None:
        """Handles a DELETE."""
        wanted = (options.get("preconditions") or {}).get("uid")
        if wanted not in (None, found["metadata"]["uid"]):
            raise RefusedError(409, "Conflict", "the UID in the precondition does not match")
        if plural in ("pods", "namespaces") or (
            plural == "jobs" and options.get("propagationPolicy") == "Foreground"
        ):
            if not is_ending(found):
                found["metadata"]["deletionTimestamp"] = "2026-01-01T00:00:00Z"
                self._began(found, "ending")
            if options.get("gracePeriodSeconds") == 0:
                self._since[found["metadata"]["uid"], "ending"] = 0.0
            self.store.changed(found)
        else:
            self.store.remove(plural, found)
            for pod in self._pods_of(found):
                pod["metadata"].pop("finalizers", None)
                self.delete("pods", pod, {})

    def evict(self, pod: Object, options: Object) -> None:
        """Handles an eviction."""
        wanted = (options.get("preconditions") or {}).get("uid")
        if wanted not in (None, pod["metadata"]["uid"]):
            raise RefusedError(409, "Conflict", "the UID in the precondition does not match")
        for budget in self.store.all("poddisruptionbudgets", pod["metadata"]["namespace"]):
            if not matches(budget["spec"]["selector"], pod["metadata"]["labels"]):
                continue
            self._budget(budget)
            unwell = budget["spec"].get("unhealthyPodEvictionPolicy") == "AlwaysAllow"
            if not is_ready(pod) and unwell:
                continue
            status = budget["status"]
            if status["disruptionsAllowed"] < 1:
                words = "Cannot evict pod as it would violate the pod's disruption budget."
                raise RefusedError(429, "TooManyRequests", words)
            status["disruptedPods"][pod["metadata"]["name"]] = pod["metadata"]["uid"]
            self._budget(budget)
        if not is_over(pod):
            self._condition(pod, "DisruptionTarget", "True")
        self.delete("pods", pod, options)

    def _empty(self, namespace: Object) -> None:
        inside = list(self.store.everything(namespace["metadata"]["name"]))
        # Pods go first, and all else only when they are gone.
        pods = [found for plural, found in inside if plural == "pods"]
        for pod in pods:
            if not is_ending(pod):
                self.delete("pods", pod, {})
        for plural, found in [] if pods else inside:
            self.store.remove(plural, found)
        if not inside:
            self.store.remove("namespaces", namespace)

    # -- pods -------------------------------------------------------------------------------------

    def _pod(self, pod: Object) -> None:
        if is_ending(pod):
            if self._lasts(pod, "ending") > (self.stop_s if is_ready(pod) else 0) or is_over(pod):
                self._end(pod)
        elif not pod["spec"].get("nodeName"):
            self._schedule(pod)
        elif pod["status"]["phase"] == "Pending":
            self._start(pod)

    def _schedule(self, pod: Object) -> None:
        taken = [x["spec"].get("nodeName") for x in self.store.all("pods")]
        free = [
            x["metadata"]["name"]
            for x in self.store.all("nodes")
            if not x["spec"].get("unschedulable") and not x["spec"].get("taints")
        ]
        if free:
            pod["spec"]["nodeName"] = min(free, key=taken.count)
            self._began(pod, "starting")
            self.store.changed(pod)

    def _start(self, pod: Object) -> None:
        status, spec = pod["status"], pod["spec"]
        containers = [*spec.get("initContainers", []), *spec["containers"]]
        absent = [x for x in containers if self.images and x["image"] not in self.images]
        if absent:
            waiting = {
                "reason": "ImagePullBackOff",
                "message": f'Back-off pulling image "{absent[0]["image"]}"',
            }
            place = "containerStatuses" if absent[0] in spec["containers"] else (
                "initContainerStatuses"
            )  # fmt: skip
            status[place] = [{"name": absent[0]["name"], "state": {"waiting": waiting}}]
        elif self._lasts(pod, "starting") > self.start_s:
            status["phase"] = "Running"
            status["containerStatuses"] = [
                {"name": x["name"], "restartCount": 0, "state": {"running": {}}}
                for x in spec["containers"]
            ]
            self._condition(pod, "Ready", "True")
            self._began(pod, "ready")
            self.store.changed(pod)

    def _end(self, pod: Object) -> None:
        """Ends a pod's process, and removes the pod unless a controller must count it first."""
        if not is_over(pod):
            self.finish(pod, self.exits.get(pod["metadata"]["uid"], 143))
        if not pod["metadata"].get("finalizers"):
            self.store.remove("pods", pod)

    def finish(self, pod: Object, code: int) -> None:
        """The process of a pod ends by itself, with a code."""
        pod["status"]["phase"] = "Failed" if code else "Succeeded"
        pod["status"]["containerStatuses"] = [
            {"name": x["name"], "restartCount": 0, "state": {"terminated": {"exitCode": code}}}
            for x in pod["spec"]["containers"]
        ]
        self._condition(pod, "Ready", "False")
        self.store.changed(pod)

    @staticmethod
    def _condition(pod: Object, kind: str, status: str) -> None:
        kept = [x for x in pod["status"].get("conditions", []) if x["type"] != kind]
        pod["status"]["conditions"] = [*kept, {"type": kind, "status": status}]

    def _make(self, workload: Object, name: str, labels: dict[str, str], **spec: Any) -> None:
        if self._is_closed(workload):
            return
        template = copy.deepcopy(workload["spec"]["template"])
        meta = workload["metadata"]
        body = {
            "metadata": {
                "name": name,
                "labels": template["metadata"]["labels"] | labels,
                "ownerReferences": [
                    {"kind": workload["kind"], "name": meta["name"], "uid": meta["uid"],
                     "apiVersion": workload["apiVersion"], "controller": True}
                ],
            },
            "spec": template["spec"] | spec,
            "status": {"phase": "Pending", "conditions": []},
        }  # fmt: skip
        if workload["kind"] == "Job":
            body["metadata"]["finalizers"] = [JOB_FINALIZER]
        self.store.add("pods", body, meta["namespace"])

    def _is_closed(self, workload: Object) -> bool:
        """Whether its namespace is being deleted, and takes no new pod."""
        name = workload["metadata"]["namespace"]
        return any(
            is_ending(x) for x in self.store.all("namespaces") if x["metadata"]["name"] == name
        )

    def _pods_of(self, workload: Object) -> list[Object]:
        meta = workload["metadata"]
        return [
            x
            for x in self.store.all("pods", meta["namespace"])
            if owner(x) == meta["name"]
            and x["metadata"]["ownerReferences"][0]["uid"] == meta["uid"]
        ]

    # -- Jobs -------------------------------------------------------------------------------------

    def _job(self, job: Object) -> None:
        pods, spec, uid = self._pods_of(job), job["spec"], job["metadata"]["uid"]
        status = job.setdefault("status", {})
        # Failures of an index are counted on its last pod, which is held until there is a next one.
        holds = "backoffLimitPerIndex" in spec and self._is_closed(job) and not is_ending(job)
        for pod in pods:
            if is_over(pod) and not holds and pod["metadata"].pop("finalizers", None):
                self._count(job, pod)
        if is_ending(job):
            for pod in pods:
                if not is_ending(pod):
                    self.delete("pods", pod, {})
            if not pods:
                self.store.remove("jobs", job)
            return
        done = {int(x) for key in ("completedIndexes", "failedIndexes") for x in
                filter(None, status.get(key, "").split(","))}  # fmt: skip
        waits = spec.get("podReplacementPolicy") == "Failed"
        for index in set(range(spec.get("completions", 1))) - done:
            there = [
                x
                for x in pods
                if _index(x) == index and not is_over(x) and (waits or not is_ending(x))
            ]
            if not there and time.monotonic() >= self._due.get((uid, index), 0.0):
                suffix = "".join(self._random.choices("bcdfghjklmnpqrstvwxz", k=5))
                name = job["metadata"]["name"]
                indexed = spec.get("completionMode") == "Indexed"
                self._make(
                    job,
                    f"{name}-{index}-{suffix}" if indexed else f"{name}-{suffix}",
                    {"job-name": name} | ({INDEX: str(index)} if indexed else {}),
                    **({"hostname": f"{name}-{index}"} if indexed else {}),
                )

    def _count(self, job: Object, pod: Object) -> None:
        status, index, uid = job["status"], _index(pod), job["metadata"]["uid"]
        if pod["status"]["phase"] == "Succeeded":
            return _add(status, "completedIndexes", index)
        action = _action(job["spec"].get("podFailurePolicy", {}).get("rules", []), pod)
        self._failures[uid, index] += 1
        wait_s = min(10 * 2 ** (self._failures[uid, index] - 1), 600)
        self._due[uid, index] = time.monotonic() + wait_s / self.speed
        if action == "Ignore":
            return None
        status["failed"] = status.get("failed", 0) + 1
        if action in ("FailIndex", "FailJob"):
            _add(status, "failedIndexes", index)
        return None

    # -- StatefulSets -----------------------------------------------------------------------------

    def _stateful_set(self, workload: Object) -> None:
        spec, name = workload["spec"], workload["metadata"]["name"]
        revision = str(abs(hash(json.dumps(spec["template"], sort_keys=True))))[:10]
        there = {x["metadata"]["name"]: x for x in self._pods_of(workload)}
        for ordinal in range(spec["replicas"]):
            pod = f"{name}-{ordinal}"
            if pod not in there:
                labels = {_REVISION: revision, "statefulset.kubernetes.io/pod-name": pod}
                self._make(workload, pod, labels, hostname=pod)
        available_s = spec.get("minReadySeconds", 0) / self.speed
        well = [x for x in there.values() if is_ready(x) and self._lasts(x, "ready") >= available_s]
        old = [x for x in there.values() if x["metadata"]["labels"][_REVISION] != revision]
        if old and len(well) == spec["replicas"] and not any(map(is_ending, there.values())):
            self.delete("pods", max(old, key=lambda x: x["metadata"]["name"]), {})

    # -- budgets ----------------------------------------------------------------------------------

    def _budget(self, budget: Object) -> None:
        status = budget.setdefault("status", {"disruptedPods": {}})
        pods = [
            x
            for x in self.store.all("pods", budget["metadata"]["namespace"])
            if matches(budget["spec"]["selector"], x["metadata"]["labels"]) and not is_over(x)
        ]
        here = {x["metadata"]["uid"] for x in pods}
        kept = {k: v for k, v in status["disruptedPods"].items() if v in here}
        healthy = [
            x for x in pods if is_ready(x) and x["metadata"]["name"] not in kept
            and not is_ending(x)
        ]  # fmt: skip
        workloads = self.store.all("statefulsets", budget["metadata"]["namespace"])
        names = {owner(x) for x in pods}
        expected = sum(x["spec"]["replicas"] for x in workloads if x["metadata"]["name"] in names)
        allowed = max(len(healthy) - (expected - budget["spec"]["maxUnavailable"]), 0)
        status |= {"disruptionsAllowed": allowed if pods else 0, "disruptedPods": kept}

    # -- time -------------------------------------------------------------------------------------

    def _began(self, found: Object, what: str) -> None:
        self._since[found["metadata"]["uid"], what] = time.monotonic()

    def _lasts(self, found: Object, what: str) -> float:
        return time.monotonic() - self._since.get(
            (found["metadata"]["uid"], what), time.monotonic()
        )


def _index(pod: Object) -> int:
    return int(pod["metadata"]["labels"].get(INDEX, 0))


def _add(status: Object, key: str, index: int) -> None:
    there = {int(x) for x in filter(None, status.get(key, "").split(","))} | {index}
    status[key] = ",".join(map(str, sorted(there)))


def _action(rules: list[Object], pod: Object) -> str:
    """The action of the first rule that matches a failed pod."""
    codes = {x["state"]["terminated"]["exitCode"] for x in pod["status"]["containerStatuses"]}
    conditions = {(x["type"], x["status"]) for x in pod["status"]["conditions"]}
    for rule in rules:
        wanted = {(x["type"], x["status"]) for x in rule.get("onPodConditions", [])}
        values = set(rule.get("onExitCodes", {}).get("values", []))
        if wanted & conditions or values & (codes - {0}):
            return str(rule["action"])
    return "Count"
