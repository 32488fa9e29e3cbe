"""The commands in k8s/README.md fit the manifests in k8s/."""

from __future__ import annotations

import re

import pytest

from tests.support.deploy.manifests import (
    FOLDERS,
    ROOT,
    build,
    find,
    of_kind,
    pods,
)

pytestmark = pytest.mark.integration


DEPLOY = (ROOT / "k8s/README.md").read_text(encoding="utf-8")


def test_the_commands_for_one_cluster_fit_what_runs_there() -> None:
    resources = build("overlays/local")
    images = {c["image"] for pod in pods(resources) for _, c in pod.containers()}
    [loaded] = re.findall(r"(?m)^kind load docker-image (.*)$", DEPLOY)
    assert {*loaded.split()} == images
    pulled = {*re.findall(r"docker pull (\S+)", DEPLOY)}
    assert {x for x in images if not x.startswith("decoupled-diloco/")} == pulled
    # By default kubectl follows only five logs at a time.
    [number] = re.findall(r"logs --follow .*--max-log-requests (\d+)", DEPLOY)
    workloads = (x["spec"] for kind in ("StatefulSet", "Job") for x in of_kind(resources, kind))
    assert int(number) >= sum(x.get("replicas", x.get("parallelism", 1)) for x in workloads) > 5


@pytest.mark.parametrize("folder", FOLDERS)
def test_names_are_looked_up_where_clusters_answer(folder: str) -> None:
    """In pods, in NodeLocal DNSCache, and in Cloud DNS; at no other port of a machine."""
    [rule] = find(build(folder), "NetworkPolicy", "allow-dns")["spec"]["egress"]
    assert {(x["protocol"], x["port"]) for x in rule["ports"]} == {("UDP", 53), ("TCP", 53)}
    blocks = {x["ipBlock"]["cidr"] for x in rule["to"] if "ipBlock" in x}
    assert blocks == {"169.254.20.10/32", "169.254.169.254/32"}
    [pods_of] = [x for x in rule["to"] if "podSelector" in x]
    assert pods_of["podSelector"]["matchLabels"] == {"k8s-app": "kube-dns"}
    assert [*pods_of["namespaceSelector"]["matchLabels"].values()] == ["kube-system"]


def test_learners_of_a_job_share_eight_keys_and_those_of_a_jobset_have_one_each() -> None:
    [job] = [pod for pod in pods(build("overlays/dc-a")) if pod.name == "Job/learner"]
    [tls] = [x["projected"]["sources"] for x in job.spec["volumes"] if x["name"] == "tls"]
    assert len(tls) == 8
    for pod in pods(build("tests/dc-a-jobset-gpu")):
        [name] = [x["secret"]["secretName"] for x in pod.spec["volumes"] if x["name"] == "tls"]
        assert name.startswith("learner-tls-"), pod.name


def test_an_upgrade_takes_away_the_jobs_that_it_applies() -> None:
    """A Job cannot change: kubectl would refuse the new tag."""
    steps = DEPLOY[DEPLOY.index("## Upgrades") : DEPLOY.index("Going back works")]
    [folder] = re.findall(r"(?m)^ *kubectl apply -k k8s/(\S+)$", steps)
    before = steps[: steps.index("kubectl apply -k")]
    for job in of_kind(build(folder), "Job"):
        assert f"delete job {job['metadata']['name']}" in before


@pytest.mark.parametrize("folder", FOLDERS)
def test_every_role_has_a_service_account(folder: str) -> None:
    """Users with a private registry patch its credentials into that account."""
    resources = build(folder)
    accounts = {x["metadata"]["name"] for x in of_kind(resources, "ServiceAccount")}
    assert {pod.spec["serviceAccountName"] for pod in pods(resources)} <= accounts
    assert "default" not in accounts


def test_files_that_are_changed_are_in_overlays() -> None:
    for name in re.findall(r"`([\w.-]+\.(?:env|yaml))`", DEPLOY):
        assert [*(ROOT / "k8s/overlays").glob(f"*/{name}")], name


def test_the_command_that_stops_a_run_keeps_its_volumes() -> None:
    assert find(build("overlays/local"), "Namespace", "diloco")
    [kinds] = re.findall(r"(?m)^kubectl -n diloco delete (\S+) --selector", DEPLOY)
    assert {*kinds.split(",")} == {"job", "statefulset"}, "claims stay"
