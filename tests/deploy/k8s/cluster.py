"""A test's view of a fleet on a cluster, through kubectl and the processes' status."""

import functools
import json
import os
import subprocess
import threading
import time
from collections import defaultdict
from collections.abc import Iterable
from typing import Any

import pytest

from benchmarks.harness import polling
from diloco_fleet.report.lineage import leaderships, lost_rounds
from diloco_fleet.report.records import parse_metrics
from tests.deploy.k8s.trouble import is_away, is_hopeless, not_started
from tests.support.deploy.chart import patched, render_text, with_plain_names
from tests.support.deploy.manifests import walk

Object = dict[str, Any]

PATIENCE_S = float(os.environ.get("K8S_PATIENCE", "600"))
COMPONENT = "app.kubernetes.io/component"
DEFAULT_CLASS = tuple(f"storageclass.{x}kubernetes.io/is-default-class" for x in ("", "beta."))
COMPONENTS = ("caretaker", "redis", "synchronizer", "learner", "evaluator")
SYNCHRONIZERS = ("synchronizer-0", "synchronizer-1")
NUM_LEARNERS = 3
POLL_S = float(os.environ.get("K8S_POLL", "2"))
_TIMED_OUT = 124
_ASK = (
    "import sys, urllib.request as r; "
    "sys.stdout.buffer.write(r.urlopen('http://127.0.0.1:8080/status.json', timeout=10).read())"
)


def require_cluster() -> None:
    """Skips a module where scripts/k8s-tests.sh has not made a namespace for it."""
    if "K8S_NAMESPACE" not in os.environ:
        pytest.skip(
            "no cluster: make test-k8s KUBECONFIG=FILE IMAGE=NAME:TAG", allow_module_level=True
        )


wait_for = functools.partial(polling.wait_for, timeout_s=PATIENCE_S, poll_s=POLL_S)


class Cluster:
    """kubectl in one namespace, of the current context unless another is named."""

    def __init__(self, namespace: str, context: str = "") -> None:
        self.namespace = namespace
        self.context = context
        self.own = f"decoupled-diloco/test={self.namespace}"
        self._metrics: dict[str, dict[str, None]] = defaultdict(dict)
        self._lock = threading.Lock()

    # -- kubectl -----------------------------------------------------------------------------

    def run(self, *arguments: str, given: str = "", timeout_s: float = 120.0) -> str:
        """The standard output of kubectl, which must succeed, sooner or later."""
        done = self.insist(*arguments, given=given, timeout_s=timeout_s)
        if done.returncode:
            raise AssertionError(f"kubectl {' '.join(arguments)}: {done.stdout}{done.stderr}")
        return done.stdout

    def insist(
        self, *arguments: str, given: str = "", timeout_s: float = 120.0
    ) -> subprocess.CompletedProcess[str]:
        """Calls kubectl, retrying while the cluster's API is unavailable."""
        give_up = time.monotonic() + PATIENCE_S
        while True:
            done = self.attempt(*arguments, given=given, timeout_s=timeout_s)
            is_over = done.returncode == 0 or not is_away(done.stderr)
            if is_over or time.monotonic() > give_up:
                return done
            time.sleep(POLL_S)

    def attempt(
        self, *arguments: str, given: str = "", timeout_s: float = 120.0
    ) -> subprocess.CompletedProcess[str]:
        """The same, which may fail."""
        context = ("--context", self.context) if self.context else ()
        command = ("kubectl", *context, "--namespace", self.namespace, *arguments)
        try:
            return subprocess.run(
                command, input=given, capture_output=True, text=True, check=False,
                timeout=timeout_s + 60,
            )  # fmt: skip
        except subprocess.TimeoutExpired as error:
            return subprocess.CompletedProcess(command, _TIMED_OUT, "", str(error))

    def get(self, *arguments: str) -> dict[str, Any]:
        """Fetches a resource from the cluster."""
        return dict(json.loads(self.run("get", *arguments, "--output=json")))

    def may(self, verb: str, what: str, *options: str) -> bool:
        """Whether the user running the tests has a permission."""
        return self.attempt("auth", "can-i", verb, what, *options).stdout.strip().startswith("yes")

    @functools.cached_property
    def has_storage(self) -> bool:
        """Whether volume claims without a storage class are served, as configured or detected."""
        if "K8S_STORAGE" in os.environ:
            return os.environ["K8S_STORAGE"] != "0"
        if not self.may("list", "storageclasses"):
            return True
        classes = self.get("storageclasses")["items"]
        return any(
            x["metadata"].get("annotations", {}).get(name) == "true"
            for x in classes
            for name in DEFAULT_CLASS
        )

    # -- the fleet ---------------------------------------------------------------------------

    def apply(self) -> None:
        """Applies the fleet's resources. Those that exist stay as they are."""
        manifests = "\n---\n".join(map(json.dumps, self.resources))
        self.run("apply", "--filename=-", given=manifests)

    @functools.cached_property
    def resources(self) -> list[Object]:
        """A small release without an end, labeled as ours."""
        values = {
            "image": os.environ["IMAGE"],
            "learners": NUM_LEARNERS,
            "run": {"total_global_steps": 0},
            "trainer": {"batch_size": 2, "sequence_length": 64},
            "learner": {**_sized("768Mi"), "env": [{"name": "DILOCO_PACE", "value": "0.5"}]},
            "checkpoints": {"enabled": False},
            "synchronizer": {
                **_sized("512Mi"),
                "env": [{"name": "DILOCO_MAX_STAGED_MB", "value": "128"}],
                "storage": "1Gi",
                # Volumes may be tied to a node, and both synchronizers may then have to share it.
                "podSpec": {"topologySpreadConstraints": None},
            },
            "evaluator": {**_sized("768Mi"), "storage": "1Gi"},
            "redis": {"image": os.environ["REDIS_IMAGE"]},
        }
        release = with_plain_names(render_text(json.dumps(values)))
        resources = release if self.has_storage else patched(release, "ephemeral")
        key, _, value = self.own.partition("=")
        for labels in walk(resources, "labels"):
            labels[key] = value
        for resource in resources:
            for named in (resource["metadata"], *resource.get("subjects", ())):
                named["namespace"] = self.namespace
        return resources

    def pods(self, component: str) -> list[Object]:
        """Pods of a component that are not over."""
        return self._all_pods().get(component, [])

    def _all_pods(self) -> dict[str, list[Object]]:
        """Pods that are not over, by component: kubectl is asked once for all."""
        found: dict[str, list[Object]] = {}
        for pod in self.get("pods", "--selector", self.own)["items"]:
            if pod["status"]["phase"] in ("Pending", "Running"):
                found.setdefault(pod["metadata"]["labels"][COMPONENT], []).append(pod)
        return found

    def ready(self, component: str) -> list[str]:
        """Names of its pods that are ready, and stay."""
        return _names(filter(is_ready, self.pods(component)))

    def staying(self, component: str) -> list[str]:
        """Names of its pods that are running and not terminating, ready or not."""
        running = [x for x in self.pods(component) if x["status"]["phase"] == "Running"]
        return _names(x for x in running if "deletionTimestamp" not in x["metadata"])

    def node(self, pod: str) -> str:
        """The node of a pod."""
        return str(self.get("pod", pod)["spec"]["nodeName"])

    def is_gone(self, pod: str, uid: str) -> bool:
        """Whether this instance of a pod is gone."""
        shown = ("--ignore-not-found", "--output=jsonpath={.metadata.uid}")
        return self.run("get", "pod", pod, *shown) != uid

    def look(self, pod: str) -> dict[str, Any] | None:
        """A synchronizer's own status; None while it does not answer."""
        try:
            done = self.attempt("exec", pod, "--", "python", "-c", _ASK, timeout_s=30)
            return dict(json.loads(done.stdout)["status"])
        except ValueError, KeyError:
            return None

    def leader(self) -> tuple[str, dict[str, Any]] | None:
        """The pod that leads with the highest term, and its status; None without a leader."""
        seen = [(pod, self.look(pod)) for pod in SYNCHRONIZERS]
        leading = [
            (pod, said)
            for pod, said in seen
            if said and said["role"] == "leading" and said["claim"]
        ]
        return max(leading, key=lambda x: int(x[1]["claim"]["term"]), default=None)

    def global_step(self) -> int | None:
        """Last committed global step; None while there is no leader."""
        found = self.leader()
        return int(found[1]["global_step"]) if found else None

    def rises(self, steps: int = 5) -> None:
        """Waits for the global step to advance."""
        _, status = wait_for(self.leader, "a leader")
        before = int(status["global_step"])

        def has_risen() -> bool:
            step = self.global_step()
            return step is not None and step >= before + steps

        wait_for(has_risen, f"{steps} global steps after {before}")

    def missing(self) -> list[str]:
        """Describes what the fleet still lacks."""
        found, pods = [], self._all_pods()
        for component, number in {"redis": 1, "synchronizer": 2, "learner": NUM_LEARNERS}.items():
            ready = list(filter(is_ready, pods.get(component, [])))
            found += [] if len(ready) == number else [f"{len(ready)} of {component} are ready"]
        leading = self.leader()
        if leading is None:
            return [*found, "nobody leads"]
        said = leading[1]
        live = [x["learner_id"] for x in said.get("learners", []) if x["state"] == "live"]
        found += [] if len(live) == NUM_LEARNERS else [f"live: {live}"]
        replicas = said["replication"]["replicas"]
        in_sync = any(x["connected"] and x["in_sync"] for x in replicas)
        return found if in_sync else [*found, "no standby is in sync"]

    def wait_whole(self) -> None:
        """Waits until every process is ready, live and in sync."""
        try:
            wait_for(lambda: not self.missing(), "the fleet is whole")
        except polling.WaitError as error:
            found = [*self.missing(), *self.why_not_started()]
            raise AssertionError(f"{error}: {', '.join(found)}") from None

    def wait_started(self) -> None:
        """Waits until every process was started once; what no waiting heals ends that early."""
        since: dict[str, float] = {}

        def has_started() -> bool:
            waiting = self.why_not_started()
            now = time.monotonic()
            # Per pod, whatever the reason: ErrImagePull and ImagePullBackOff alternate.
            hopeless = {x.partition(": ")[0]: x for x in waiting if is_hopeless(x)}
            lasting = {pod: since.get(pod, now) for pod in hopeless}
            since.clear()
            since.update(lasting)
            if any(now - begun > PATIENCE_S / 5 for begun in since.values()):
                raise AssertionError("; ".join(hopeless.values()))
            return not waiting

        try:
            wait_for(has_started, "every process has started", poll_s=POLL_S)
        except (AssertionError, polling.WaitError) as error:
            raise AssertionError(f"{error}: {'; '.join(self.why_not_started())}") from None

    def why_not_started(self) -> list[str]:
        """Describes why each pending process has not started."""
        found, pods = [], self._all_pods()
        for component in COMPONENTS:
            there = pods.get(component, [])
            found += [words for pod in there for words in not_started(pod)]
            found += [] if there else [f"there is no pod of {component}"]
        return found

    # -- what breaks it ----------------------------------------------------------------------

    def delete(self, pod: str) -> None:
        """Deletes a pod; what it has written is kept."""
        self.keep(pod)
        # Asked again where the answer was lost, it is gone already.
        self.run("delete", "pod", pod, "--wait=false", "--ignore-not-found")

    def evict(self, pod: str) -> str:
        """Evicts a pod; returns why that was refused, nothing where it was not."""
        eviction = {
            "apiVersion": "policy/v1",
            "kind": "Eviction",
            "metadata": {"name": pod, "namespace": self.namespace},
        }
        path = f"/api/v1/namespaces/{self.namespace}/pods/{pod}/eviction"
        given = json.dumps(eviction)
        done = self.insist("create", "--raw", path, "--filename=-", given=given)
        return "" if done.returncode == 0 else done.stdout + done.stderr

    # -- what was written --------------------------------------------------------------------

    def keep(self, *pods: str) -> None:
        """Reads the metrics of some pods, while they are there."""
        for pod in pods or self._writers():
            learner = pod.startswith("learner-")
            path = "run/metrics/local-*.jsonl" if learner else "state/journal.jsonl"
            text = self._read(pod, f"/var/lib/diloco/{path}")
            index = pod.split("-")[1]
            name = f"local-{index}" if learner else pod
            # A line that is being written is read whole another time.
            whole = text[: text.rfind("\n") + 1]
            with self._lock:
                self._metrics[name].update(dict.fromkeys(whole.splitlines()))

    def _read(self, pod: str, path: str) -> str:
        """Asks again where nothing comes: kubectl may lose it (kubernetes/kubernetes#131189)."""
        command = ("exec", pod, "--", "sh", "-c", f"cat {path}")
        texts = (self.attempt(*command).stdout for _ in range(3))
        return next(filter(None, texts), "")

    def _writers(self) -> list[str]:
        # Learners first: what they have applied by then is in the journals.
        return [*self.ready("learner"), *SYNCHRONIZERS]

    def lost(self) -> set[tuple[int, int]]:
        """Rounds that a learner applied and that are not on the final lineage."""
        self.keep()
        texts = {name: "\n".join(lines) + "\n" for name, lines in self._metrics.items()}
        metrics = parse_metrics(texts)
        assert metrics.rounds, "the journals of the synchronizers were read"
        assert metrics.steps, "the metrics of the learners were read"
        return lost_rounds(metrics.rounds, leaderships(metrics), metrics.steps)


def is_ready(pod: Object) -> bool:
    """Whether a pod is ready and not terminating."""
    conditions = pod["status"].get("conditions", [])
    return "deletionTimestamp" not in pod["metadata"] and any(
        x["type"] == "Ready" and x["status"] == "True" for x in conditions
    )


def _names(pods: Iterable[Object]) -> list[str]:
    return [x["metadata"]["name"] for x in pods]


def _sized(memory: str) -> Object:
    """The values of a workload that may share two cores with all others."""
    requests = {"cpu": "100m", "memory": memory, "ephemeral-storage": "64Mi"}
    limits = {"cpu": "2", "memory": memory, "ephemeral-storage": "4Gi"}
    return {"resources": {"requests": requests, "limits": limits}}
