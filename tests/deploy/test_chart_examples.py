"""The examples in k8s/examples work with the chart."""

import pytest
import yaml

from tests.support.deploy.chart import IMAGE, patched, problems, render
from tests.support.deploy.chart_values import CERT_MANAGER, HUB, ISLANDS
from tests.support.deploy.manifests import (
    K8S,
    environment,
    example,
    find,
    jobs_of,
    name_of,
    of_kind,
    walk,
)
from tests.support.documents import blocks

pytestmark = pytest.mark.integration


def test_kustomize_changes_only_what_the_example_patches():
    plain = {name_of(resource): resource for resource in render()}
    resources = patched(render())
    assert problems(patched(render())) == []
    [rule] = find(resources, "NetworkPolicy", "allow-dns")["spec"]["egress"]
    assert rule["to"].pop() == {"ipBlock": {"cidr": "192.0.2.53/32"}}
    for resource in resources:
        assert resource["metadata"]["labels"].pop("team") == "pretraining"
    assert {name_of(resource): resource for resource in resources} == plain
    assert not of_kind(resources, "Namespace"), "deleting the output would delete the stores"
    assert "data" not in find(resources, "Secret", "synchronizer"), "the caretaker draws them"


@pytest.mark.parametrize("values", [{}, ISLANDS | CERT_MANAGER], ids=["one pod", "islands"])
def test_each_learner_becomes_a_jobset_of_the_charts_job(values):
    jobs = [job for job in of_kind(render(**values), "Job") if "learner" in name_of(job)]
    resources = patched(render(**values), "jobset")
    assert problems(resources) == []
    assert len(of_kind(resources, "JobSet")) == len(jobs) == 2
    assert ["evaluator" in name_of(job) for job in of_kind(resources, "Job")] == [True]
    for job in jobs:
        jobset = find(resources, "JobSet", job["metadata"]["name"])
        assert job["metadata"]["labels"].items() <= jobset["metadata"]["labels"].items()
        [spec] = jobs_of(jobset)
        ours, theirs = (each["template"]["spec"]["containers"][0] for each in (spec, job["spec"]))
        variables = environment(ours)
        # JobSet names a pod JOBSET-REPLICATED_JOB-JOB_INDEX-POD_INDEX, in the subdomain JOBSET.
        [replicated] = jobset["spec"]["replicatedJobs"]
        first_pod = f"$(JOBSET)-{replicated['name']}-0-0.$(JOBSET)"
        assert "jobset.sigs.k8s.io/jobset-name" in variables.pop("JOBSET")
        assert variables == environment(theirs) | {"PET_MASTER_ADDR": first_pod}
        del ours["env"], theirs["env"]
        assert spec == job["spec"]


def test_an_ephemeral_fleet_needs_no_claim():
    values = {"synchronizer": {"shards": 2}, "checkpoints": {"enabled": False}}
    resources = patched(render(**values), "ephemeral")
    assert problems(resources) == []
    assert not of_kind(resources, "PersistentVolumeClaim")
    assert not [*walk(resources, "volumeClaimTemplates"), *walk(resources, "claimName")]


def test_the_gateway_routes_the_names_that_learners_dial_to_the_synchronizers():
    section = (K8S / "README.md").read_text().partition("## Gateway API\n")[2]
    values = yaml.safe_load(blocks(section, "yaml")[0]) | CERT_MANAGER | {"image": IMAGE}
    hub = render(**values | HUB) + example("gateway/gateway.yaml")
    assert problems(hub) == []
    assert not [service for service in of_kind(hub, "Service") if "type" in service["spec"]]
    datacenter = render(**values, role="datacenter", datacenter="dc-a")
    [dialed] = {
        environment(each[0])["DILOCO_ADDRESS"]
        for each in walk(of_kind(datacenter, "Job"), "containers")
    }
    [listener] = find(hub, "Gateway", "diloco")["spec"]["listeners"]
    assert listener["tls"] == {"mode": "Passthrough"}
    for name, _, port in (address.partition(":") for address in dialed.split(",")):
        assert find(datacenter, "Service", name)["spec"]["externalName"].startswith("gateway.")
        route = find(hub, "TLSRoute", name)["spec"]
        assert (route["hostnames"], listener["port"]) == ([name], int(port))
        assert route["rules"] == [{"backendRefs": [{"name": name, "port": int(port)}]}]


def test_the_permissions_for_chaos_fit_a_release():
    assert problems(render() + example("chaos/access.yaml") + example("chaos/nodes.yaml")) == []
