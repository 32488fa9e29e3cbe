"""Installs and observes a fleet on a local cluster."""

import json
import sys
from collections import defaultdict
from itertools import pairwise
from pathlib import Path

from diloco_fleet.report.lineage import leaderships, lost_rounds
from diloco_fleet.report.records import RunMetrics, parse_metrics
from tests.deploy.k8s.cluster import COMPONENT, SYNCHRONIZERS, Object, is_ready, wait_for
from tests.support.clusters import images
from tests.support.clusters.host import ROOT, run
from tests.support.clusters.local import LocalCluster
from tests.support.deploy.readme_image import COMMAND

NAMESPACE = "diloco"
DILOCO = (sys.executable, "-m", "diloco_fleet.cli")
_SMALL = {"requests": {"cpu": "100m", "memory": "128Mi"}, "limits": {"memory": "1536Mi"}}
VALUES = {
    "image": images.TRAIN,
    "command": COMMAND,
    "run": {"recipe": "fast", "total_global_steps": 0, "sync_interval": 8},
    "learner": {"resources": _SMALL, "env": [{"name": "DILOCO_PACE", "value": "0.2"}]},
    "synchronizer": {"resources": _SMALL, "image": images.SYNCHRONIZER},
    "evaluator": {"enabled": False},
}
"""The README's script without an end, paced so that two cores carry all nodes."""


class Fleet:
    """The part of a fleet that is in one namespace of a cluster."""

    def __init__(self, cluster: LocalCluster, namespace: str = NAMESPACE) -> None:
        self.cluster = cluster
        self.kubectl = cluster.kubectl(namespace)

    def helm(self, *arguments: str, given: str = "") -> str:
        """Runs helm in the fleet's namespace, and returns its output."""
        where = (f"--kube-context={self.kubectl.context}", f"--namespace={self.kubectl.namespace}")
        return run("helm", *arguments, *where, given=given)

    def install(self, tree: Path = ROOT, /, **values: object) -> str:
        """Installs a source tree's chart with VALUES, and these on top. Returns Helm's notes."""
        base = self.cluster.plane.folder / "values.json"
        base.write_text(json.dumps(VALUES))
        flags = ("--create-namespace", f"--values={base}", "--values=-")
        chart = str(tree / "k8s/chart")
        return self.helm("install", "run", chart, *flags, given=json.dumps(values))

    def upgrade(self, **values: object) -> str:
        """Changes some values, and returns Helm's notes."""
        flags = ("--reuse-values", "--values=-")
        return self.helm("upgrade", "run", "k8s/chart", *flags, given=json.dumps(values))

    def diloco(self, *arguments: str) -> str:
        """Runs an operator's command, which finds the leader and its credential in the cluster."""
        where = (f"--context={self.kubectl.context}", f"--namespace={self.kubectl.namespace}")
        return run(*DILOCO, *arguments, *where)

    def stop(self) -> None:
        """Stops the fleet as the manual says, which keeps its volumes."""
        ours = "--selector=app.kubernetes.io/part-of=decoupled-diloco"
        self.kubectl.run("delete", "job,statefulset", ours, "--cascade=foreground")

    def pods(self, component: str) -> dict[str, Object]:
        """Returns the pods of a component by name, including those that have ended."""
        path = f"namespaces/{self.kubectl.namespace}/pods?labelSelector={COMPONENT}={component}"
        found = self.cluster.plane.items(path)
        return {pod["metadata"]["name"]: pod for pod in found}

    def ready(self, component: str) -> set[str]:
        """Returns the names of a component's ready pods."""
        return {name for name, pod in self.pods(component).items() if is_ready(pod)}

    def wait_ready(self, **counts: int) -> None:
        """Waits until each component has so many ready pods."""
        wait_for(lambda: {x: len(self.ready(x)) for x in counts} == counts, f"ready pods: {counts}")

    def kill(self, pod: str) -> None:
        """Ends a pod's processes without a chance to hand over, and has the pod replaced."""
        self.kubectl.attempt("exec", pod, "--", "sh", "-c", "kill -KILL -1")
        self.kubectl.run("delete", "pod", pod, "--grace-period=1")

    def balancer(self, service: str) -> dict[str, str]:
        """Waits for a Service's load balancer, and returns its ``ip`` and ``hostname``."""

        def look() -> list[dict[str, str]] | None:
            return self.kubectl.get("service", service)["status"]["loadBalancer"].get("ingress")

        return wait_for(look, f"a load balancer for {service}")[0]

    def status(self, synchronizer: str) -> Object:
        """Returns a synchronizer's own status."""
        return wait_for(lambda: self.kubectl.look(synchronizer), f"the status of {synchronizer}")

    def metrics(self, *others: Fleet) -> RunMetrics:
        """Returns the journals of all pods that the fleet has ever had here, and in other parts."""
        texts: dict[str, str] = defaultdict(str)
        paths = [path for part in (self, *others) for path in part.cluster.journals.iterdir()]
        for path in sorted(paths, key=lambda x: x.stat().st_mtime):
            text = path.read_text()
            texts[path.stem] += text[: text.rfind("\n") + 1]
        return parse_metrics(texts)

    def wait_merging(self, num_learners: int, since: float) -> None:
        """Waits for ten rounds after a unix time that have at least so many contributors."""

        def count() -> int:
            rounds = self.metrics().rounds
            return sum(x.time > since and len(x.contributors) >= num_learners for x in rounds)

        wait_for(lambda: count() >= 10, f"ten rounds of {num_learners} learners")

    def longest_pause_s(self, since: float) -> float:
        """Returns the longest time between two rounds that ended after a unix time."""
        times = sorted(x.time for x in self.metrics().rounds)
        return max(after - before for before, after in pairwise(times) if after > since)

    def lost_rounds(self, *others: Fleet) -> set[tuple[int, int]]:
        """Returns the rounds that a learner applied and that are not on the final lineage."""
        steps = self.metrics(*others).steps
        assert any(x.applied for records in steps.values() for x in records)
        newest = max(x.time for records in steps.values() for x in records)

        def has_caught_up() -> bool:
            return any(x.time > newest for x in self.metrics(*others).rounds)

        wait_for(has_caught_up, "the leader's journal has the rounds that the learners applied")
        metrics = self.metrics(*others)
        return lost_rounds(metrics.rounds, leaderships(metrics), steps)


def give_certificates(hub: Fleet, datacenter: Fleet, folder: Path, *members: str) -> None:
    """Follows the steps of the chart's README for an authority of one's own."""

    def certs(*arguments: str) -> str:
        return run(*DILOCO, "certs", *arguments, cwd=folder)

    certs("fleet", *(f"--synchronizer={x}" for x in SYNCHRONIZERS), "--shards=2", *members)
    for fleet, flags in ((hub, ()), (datacenter, ("--learners=dc-a",))):
        fleet.kubectl.run("create", "namespace", NAMESPACE)
        fleet.kubectl.run("apply", "--server-side", "--filename=-", given=certs("secrets", *flags))
