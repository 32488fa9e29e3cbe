"""The chart gives an island a fast network on request, and changes nothing otherwise."""

import json
import os
import subprocess

import pytest

from tests.support.deploy.chart import IMAGE, helm_template, render
from tests.support.deploy.manifests import environment, find, of_kind

pytestmark = pytest.mark.integration

ZONE = "topology.kubernetes.io/zone"
NODES = {"networkPolicy": {"nodes": ["10.1.0.0/16"]}}


def islands(learner: dict, **values: object) -> list[dict]:
    return render(command=["torchrun", "a.py"], learner={"pods": 2, "gpus": 8, **learner}, **values)


def learner_pods(resources: list[dict]) -> dict[str, dict]:
    jobs = {x["metadata"]["name"]: x["spec"]["template"]["spec"] for x in of_kind(resources, "Job")}
    return {name: pod for name, pod in jobs.items() if name.startswith("learner")}


def test_by_default_an_island_needs_no_zone_label_no_privilege_and_no_port_of_a_node():
    for pod in learner_pods(islands({})).values():
        assert not {"affinity", "hostNetwork", "dnsPolicy", "initContainers"} & set(pod)


def test_each_island_keeps_to_a_zone_of_its_own_and_gets_its_devices():
    devices = {"limits": {"memory": "64Gi", "rdma/hca": 1}}
    pods = learner_pods(islands({"topologyKey": ZONE, "resources": devices}))
    assert len(pods) == 2
    for job, pod in pods.items():
        own = {"matchLabels": {"batch.kubernetes.io/job-name": job}}
        terms = pod["affinity"]["podAffinity"]["requiredDuringSchedulingIgnoredDuringExecution"]
        assert terms == [{"topologyKey": ZONE, "labelSelector": own}]
        limits = pod["containers"][0]["resources"]["limits"]
        assert limits == devices["limits"] | {"nvidia.com/gpu": "8"}


def test_learners_on_the_nodes_network_keep_dns_metrics_and_a_way_to_the_hub():
    resources = islands({"hostNetwork": True}, **NODES)
    for pod in learner_pods(resources).values():
        assert (pod["hostNetwork"], pod["dnsPolicy"]) == (True, "ClusterFirstWithHostNet")
        [learner] = pod["containers"]
        ports = {x["name"]: x["containerPort"] for x in learner["ports"]}
        assert ports == {"metrics": 29480, "rendezvous": 29500}
        assert environment(learner)["DILOCO_METRICS_ADDRESS"] == "0.0.0.0:29480"
    [rule] = find(resources, "NetworkPolicy", "from-nodes")["spec"]["ingress"]
    assert rule["from"] == [{"ipBlock": {"cidr": "10.1.0.0/16"}}]
    assert [x["port"] for x in rule["ports"]] == [50051, 50071]


def test_the_nodes_name_resolves_only_to_the_nodes_address(tmp_path):
    pod, _ = learner_pods(islands({"hostNetwork": True}, **NODES)).values()
    [container] = pod["initContainers"]
    name, hosts = os.uname().nodename, tmp_path / "hosts"
    hosts.write_text(f"127.0.0.1 localhost {name}\n127.0.1.1\t{name} alias\n10.0.0.9 {name}-2\n")
    script = container["args"][0].replace("/tmp/hosts", str(hosts))
    variables = os.environ | {"NODE_ADDRESS": "10.1.0.7"}
    subprocess.run((*container["command"], script), env=variables, check=True)
    assert [x.split() for x in hosts.read_text().splitlines()] == [
        ["10.1.0.7", name],
        ["127.0.0.1", "localhost"],
        ["127.0.1.1", "alias"],
        ["10.0.0.9", f"{name}-2"],
    ]


@pytest.mark.parametrize(
    ("values", "words"),
    [
        ({"learner": {"hostNetwork": True}}, "set networkPolicy.nodes"),
        ({"learner": {"topologyKey": "one zone"}}, "topologyKey"),
        ({"networkPolicy": {"nodes": ["10.0.0.1"]}}, "nodes"),
        (
            {"synchronizer": {"shardResources": {"limits": {"memory": "4GB"}}}},
            "synchronizer.shardResources.limits.memory",
        ),
    ],
)
def test_bad_values_are_refused(values, words):
    done = helm_template(json.dumps({"image": IMAGE, **values}))
    assert done.returncode != 0
    assert words in done.stderr
