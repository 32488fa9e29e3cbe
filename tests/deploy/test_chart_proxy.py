"""The chart's pods reach the hub through an outbound HTTP proxy, and each other without it."""

import json

import pytest

from tests.support.deploy.chart import helm_template, render
from tests.support.deploy.chart_values import CERT_MANAGER, DATACENTER, HOSTS, HUB, JOINED
from tests.support.deploy.manifests import containers, environment, find, walk

pytestmark = pytest.mark.integration

PROXY = {"name": "https_proxy", "value": "http://user:$(PASSWORD)@proxy.example.com:3128"}


def test_a_datacenter_behind_a_proxy_dials_names_that_the_proxy_and_the_hub_know():
    own = {"env": [PROXY, {"name": "no_proxy", "value": ".site"}]}
    values = JOINED | {"learner": own, "relay": own | {"enabled": True}}
    resources = render(**values | DATACENTER)
    [learner, _], [relay] = (containers(resources, x) for x in ("learner", "relay"))
    dialed = ",".join(f"{host}:50051" for host in HOSTS)
    assert environment(learner)["DILOCO_ADDRESS"] == dialed
    assert f"--synchronizer={dialed}" in relay["args"]
    assert {".site", "relay-dc-a-0"} <= {*environment(learner)["no_grpc_proxy"].split(",")}
    assert 3128 in walk(find(resources, "NetworkPolicy", "learner-to-hub"), "port")

    [synchronizer] = containers(render(**values | HUB), "synchronizer")
    assert environment(synchronizer)["DILOCO_TLS_HOSTS"].split(",") == HOSTS
    certificate = find(render(**values | HUB | CERT_MANAGER), "Certificate", "synchronizer-1")
    assert HOSTS[1] in certificate["spec"]["dnsNames"]


def test_a_proxy_for_downloads_carries_no_call_within_the_cluster():
    own = {"env": [PROXY]}
    resources = render(learner=own, synchronizer=own, evaluator=own)
    for name in ("learner", "synchronizer", "evaluator"):
        assert environment(containers(resources, name)[0])["grpc_proxy"] == ""


def test_a_proxy_whose_port_is_unknown_needs_a_rule():
    hidden = {"name": "https_proxy", "valueFrom": {"secretKeyRef": {"name": "a", "key": "b"}}}
    values = JOINED | DATACENTER | {"image": "a:1", "learner": {"env": [hidden]}}
    assert "would block the proxy in learner.env" in helm_template(json.dumps(values)).stderr
    resources = render(**values, networkPolicy={"egress": [{"ports": [{"port": 3128}]}]})
    assert HOSTS[0] in environment(containers(resources, "learner")[0])["DILOCO_ADDRESS"]
