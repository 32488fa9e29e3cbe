"""The scripts and documented commands that take Secrets from the hub."""

import re

import pytest

from tests.support.clusters.host import ROOT, require_sandbox, run
from tests.support.clusters.local import LocalCluster

require_sandbox()

FILES = {"tls.crt": "QQ==", "tls.key": "Qg==", "ca.crt": "Qw=="}
SECRETS = "/api/v1/namespaces/diloco/secrets"


@pytest.fixture
def hub(start_cluster) -> LocalCluster:
    cluster = start_cluster("hub", nodes=0)
    cluster.kubectl("diloco").run("create", "namespace", "diloco")
    learners = ("dc-a-learner-tls-0", "dc-a-learner-tls-1", "dc-b-learner-tls-0")
    for name in (*learners, "operator-tls", "synchronizer", "synchronizer-2-tls"):
        cluster.plane.request("POST", SECRETS, {"metadata": {"name": name}, "data": FILES})
    return cluster


def test_certificates_are_copied_again_after_a_renewal(hub, start_cluster):
    there = start_cluster("there", nodes=0).kubectl("diloco")
    for renewed in ({"tls.crt": "QQ=="}, {"tls.crt": "WA=="}):
        hub.plane.request("PATCH", f"{SECRETS}/dc-a-learner-tls-1", {"data": renewed})
        run("scripts/k8s-copy-certificates.sh", "hub", "there", "dc-a")
        copied = {x["metadata"]["name"]: x["data"] for x in there.get("secrets")["items"]}
        assert copied == {"learner-tls-0": FILES, "learner-tls-1": FILES | renewed}


def test_copying_keeps_the_labels_that_restrict_pods(hub, start_cluster):
    there = start_cluster("there", nodes=0).kubectl("diloco")
    there.run("create", "namespace", "diloco")
    there.run("label", "namespace", "diloco", "pod-security.kubernetes.io/enforce=restricted")
    run("scripts/k8s-copy-certificates.sh", "hub", "there", "dc-a")
    run("scripts/k8s-copy-standby.sh", "hub", "there")
    copied = {x["metadata"]["name"] for x in there.get("secrets")["items"]}
    assert copied >= {"learner-tls-0", "synchronizer"}
    labels = there.get("namespace", "diloco")["metadata"]["labels"]
    assert labels["pod-security.kubernetes.io/enforce"] == "restricted"


def test_an_operator_gets_its_certificate_as_documented(hub, tmp_path):
    document = (ROOT / "k8s/chart/README.md").read_text(encoding="utf-8")
    [script] = re.findall(r"(?ms)^mkdir .*?^done$", document)
    run("bash", "-euc", script, cwd=tmp_path)
    found = {x.name: x.read_text() for x in (tmp_path / "operator").iterdir()}
    assert found == {"tls.crt": "A", "tls.key": "B", "ca.crt": "C"}
