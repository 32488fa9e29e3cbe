"""Runs the cluster tests end to end, with the real kubectl against a fake cluster.

Workloads, deletion, eviction, budgets and nodes behave as in a real cluster, only faster. A small
model stands in for the pods' processes. This checks the cluster tests themselves without a cluster.
"""

from __future__ import annotations

import os
import re
import shutil
import signal
import subprocess
import sys
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import pytest
import yaml

from tests.support.deploy.manifests import ROOT, build, find, require_builder
from tests.support.k8s_double.api import Api, serving
from tests.support.k8s_double.fleet import Fleet
from tests.support.k8s_double.objects import RefusedError

pytestmark = pytest.mark.release

require_builder()
if shutil.which("kubectl") is None:
    pytest.skip("no kubectl here", allow_module_level=True)

NODES = ("node-a", "node-b", "node-c")
STORAGE = {"storageclass.kubernetes.io/is-default-class": "true"}


class Double:
    """A cluster of three nodes, and a fleet that will be in it.

    Args:
        folder: for the kubeconfig.
        speed: how much faster than a real one.
    """

    def __init__(self, folder: Path, speed: float = 100.0) -> None:
        self.api = Api(speed)
        self.fleet = Fleet(self.api.store)
        self.api.execute, self.api.step = self.fleet.execute, self._go_on
        self.config = folder / "kubeconfig"
        for name in NODES:
            self.api.store.add("nodes", {"metadata": {"name": name}, "spec": {}})
        default = {"metadata": {"name": "standard", "annotations": STORAGE}}
        self.api.store.add("storageclasses", default)

    def _go_on(self) -> None:
        self.fleet.go_on()
        for pod in self.api.store.all("pods"):
            if pod["metadata"]["uid"] in self.fleet.drained and pod["status"]["phase"] == "Running":
                self.api.controllers.finish(pod, 0)

    @contextmanager
    def up(self) -> Iterator[None]:
        """It answers."""
        with serving(self.api) as server:
            name = self.config.parent.name
            config = {
                "apiVersion": "v1", "kind": "Config", "current-context": name,
                "contexts": [{"name": name, "context": {"cluster": name, "user": name}}],
                "clusters": [{"name": name, "cluster": {"server": server}}],
                "users": [{"name": name, "user": {"token": "mine"}}],
            }  # fmt: skip
            self.config.parent.mkdir(exist_ok=True)
            self.config.write_text(yaml.safe_dump(config))
            yield

    def start(self, *arguments: str, **environ: str) -> subprocess.Popen[str]:
        """The script, as `make test-k8s` calls it."""
        return subprocess.Popen(
            [ROOT / "scripts/k8s-tests.sh", "-p", "no:cacheprovider", *arguments],
            env={
                **os.environ, "KUBECONFIG": str(self.config), "PYTHON": sys.executable,
                "K8S_POLL": "1", "K8S_PATIENCE": "120", "K8S_ROUNDS": "1", **environ,
            },
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
        )  # fmt: skip

    def run(self, *arguments: str, **environ: str) -> tuple[int, str]:
        """Runs the script to completion; returns its exit code and output."""
        with self.up(), self.start(*arguments, **environ) as running:
            said, _ = running.communicate(timeout=850)
        return running.returncode, said

    def left(self) -> list[Any]:
        """The resources that the tests have left behind."""
        nodes = [x["metadata"]["name"] for x in self.api.store.all("nodes") if x["spec"]]
        return [*nodes, *self.api.store.all("namespaces"), *self.api.store.all("pods")]


@pytest.mark.timeout(900)
def test_the_tests_of_a_cluster_run_to_their_end(tmp_path: Path) -> None:
    double = Double(tmp_path)
    code, said = double.run()
    assert code == 0, said
    assert re.search(r"\b9 passed", said), said
    assert "skipped" not in said
    assert re.search(r"global step \d+ to \d+ in", said), said
    assert double.left() == []


def test_a_namespace_that_is_given_is_as_it_was_afterwards(tmp_path: Path) -> None:
    """Role `admin` in it will do; a run before was killed in it."""
    double = Double(tmp_path)
    double.api.store.add("namespaces", {"metadata": {"name": "mine"}})
    double.api.store.add("configmaps", {"metadata": {"name": "others"}}, "mine")
    left = {"metadata": {"name": "left", "labels": {"decoupled-diloco/test": "mine"}}}
    double.api.store.add("persistentvolumeclaims", left, "mine")
    double.api.forbidden = {("list", "storageclasses"), ("patch", "nodes")}
    chosen = "ready_and_one or draining"
    code, said = double.run("-k", chosen, TEST_NAMESPACE="mine", K8S_STORAGE="0")
    assert code == 0, said
    assert "1 passed, 1 skipped" in said
    kept = [found["metadata"]["name"] for _, found in double.api.store.everything("mine")]
    assert kept == ["others"]
    asked = [x for x in double.api.asked if "/namespaces/mine/" not in x]
    assert not [x for x in asked if not x.startswith("GET /") and "selfsubject" not in x]
    assert not [x for x in asked if "/nodes" in x or "/storageclasses" in x]


def test_a_drain_that_evicts_no_pod_is_a_failure(tmp_path: Path) -> None:
    double = Double(tmp_path)

    def evict(*_: object) -> None:
        raise RefusedError(403, "Forbidden", "no evictions here")

    double.api.controllers.evict = evict  # type: ignore[method-assign]
    code, said = double.run("-k", "draining")
    assert code != 0, said
    assert "not evicted: " in said
    assert "no evictions here" in said
    assert double.left() == []


def test_an_image_that_is_nowhere_is_named_before_long(tmp_path: Path) -> None:
    """The error is raised once for all tests, so they do not each wait for a timeout."""
    double = Double(tmp_path)
    double.api.controllers.images = {"redis:7-bookworm"}
    began = time.monotonic()
    code, said = double.run(IMAGE="registry:5000/mine:7", K8S_PATIENCE="15")
    assert code != 0
    assert time.monotonic() - began < 120
    assert "image registry:5000/mine:7: is it on every node?" in said
    assert "9 errors" in said


def test_certificates_are_copied_from_the_hub_and_again(tmp_path: Path) -> None:
    """With the real kubectl: what one cluster issues and renews is used in another."""
    hub, there = (Double(tmp_path / name) for name in ("hub", "there"))
    files = {"tls.crt": "QQ==", "tls.key": "Qg==", "ca.crt": "Qw=="}
    for name in ("dc-a-learner-tls-0", "dc-a-learner-tls-1", "dc-b-learner-tls-0", "operator-tls"):
        hub.api.store.add("secrets", {"metadata": {"name": name}, "data": dict(files)}, "diloco")
    command = [ROOT / "scripts/k8s-copy-certificates.sh", "hub", "there", "dc-a"]
    with hub.up(), there.up():
        environ = {**os.environ, "KUBECONFIG": f"{hub.config}:{there.config}"}
        for certificate in ("QQ==", "WA=="):
            found = hub.api.store.get("secrets", "diloco", "dc-a-learner-tls-1")
            found["data"]["tls.crt"] = certificate
            done = subprocess.run(command, env=environ, capture_output=True, text=True, check=False)
            assert done.returncode == 0, done.stderr
            copied = {x["metadata"]["name"]: x for x in there.api.store.all("secrets", "diloco")}
            assert set(copied) == {"learner-tls-0", "learner-tls-1"}
            assert copied["learner-tls-0"]["data"] == files
            assert copied["learner-tls-1"]["data"]["tls.crt"] == certificate
    assert {x["metadata"]["name"] for x in there.api.store.all("namespaces")} == {"diloco"}


@pytest.mark.parametrize(
    ("script", "datacenter"),
    [("k8s-copy-certificates.sh", ["dc-a"]), ("k8s-copy-standby.sh", [])],
)
def test_copying_again_leaves_the_namespace_as_the_overlay_made_it(
    tmp_path: Path, script: str, datacenter: list[str]
) -> None:
    """Its labels are what restricts pods there."""
    hub, there = (Double(tmp_path / name) for name in ("hub", "there"))
    for name in ("dc-a-learner-tls-0", "synchronizer", "synchronizer-2-tls"):
        hub.api.store.add("secrets", {"metadata": {"name": name}, "data": {"a": "QQ=="}}, "diloco")
    overlay = find(build("overlays/dc-a"), "Namespace", "diloco")
    (tmp_path / "namespace.yaml").write_text(yaml.safe_dump(overlay))
    apply = ("kubectl", "--context", "there", "apply", "--filename", tmp_path / "namespace.yaml")
    with hub.up(), there.up():
        environ = {**os.environ, "KUBECONFIG": f"{hub.config}:{there.config}"}
        subprocess.run(apply, env=environ, capture_output=True, check=True)
        command = [ROOT / "scripts" / script, "hub", "there", *datacenter]
        done = subprocess.run(command, env=environ, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stderr
    assert there.api.store.all("secrets", "diloco")
    labels = there.api.store.get("namespaces", "", "diloco")["metadata"]["labels"]
    assert overlay["metadata"]["labels"].items() <= labels.items()
    assert labels["pod-security.kubernetes.io/enforce"] == "restricted"


def test_an_operator_gets_its_certificate_as_documented(tmp_path: Path) -> None:
    document = (ROOT / "docs/deploy-kubernetes.md").read_text(encoding="utf-8")
    [script] = re.findall(r"(?ms)^mkdir .*?^done$", document)
    hub = Double(tmp_path / "hub")
    files = {"tls.crt": "QQ==", "tls.key": "Qg==", "ca.crt": "Qw=="}
    secret = {"metadata": {"name": "operator-tls"}, "data": files}
    hub.api.store.add("secrets", secret, "diloco")
    with hub.up():
        environ = {**os.environ, "KUBECONFIG": str(hub.config)}
        command = ["bash", "-euc", script]
        subprocess.run(command, env=environ, cwd=tmp_path, capture_output=True, check=True)
    found = {x.name: x.read_text() for x in (tmp_path / "operator").iterdir()}
    assert found == {"tls.crt": "A", "tls.key": "B", "ca.crt": "C"}


def test_stopping_the_tests_leaves_nothing_behind(tmp_path: Path) -> None:
    """Neither a namespace nor a closed node."""
    double = Double(tmp_path)
    double.api.controllers.stop_s = 3600.0
    with double.up(), double.start("-k", "draining") as running:
        give_up = time.monotonic() + 300
        while not any("eviction" in x for x in double.api.asked):
            assert running.poll() is None, running.communicate()
            assert time.monotonic() < give_up
            time.sleep(0.1)
        double.api.controllers.stop_s = 0.1
        running.send_signal(signal.SIGTERM)
        said, _ = running.communicate(timeout=300)
    assert running.returncode == 130, said
    assert double.left() == []
