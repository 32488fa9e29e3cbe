"""Other clusters reach the shards through the chart's router, and so does a remote standby."""

import json
import re

import pytest
from click.testing import CliRunner

from decoupled_diloco.rpc.channel import BULK_TCP_TIMEOUT_S
from decoupled_diloco.security.certificates import load_certificate
from diloco_fleet.commands.certs import command as certs
from tests.support.deploy.chart import IMAGE, helm_template, problems, render
from tests.support.deploy.manifests import environment, find, name_of, of_kind, walk
from tests.support.tiers import for_release

pytestmark = pytest.mark.integration

FLEET = {
    "command": ["python", "train.py"],
    "datacenters": {"dc-a": 2, "dc-b": 2},
    "tls": {"mode": "cert-manager"},
    "synchronizer": {"shards": 3},
    "hub": {"addresses": ["a.example.com", "b.example.com"], "allowFrom": ["192.0.2.0/24"]},
    "router": {"enabled": True, "address": "router.example.com"},
}
STANDBY = {"standby": {"datacenter": "dc-b", "address": "standby.example.com"}}


def releases(**values):
    """Returns the resources of the hub, dc-a and dc-b."""
    roles = [{"role": "datacenter", "datacenter": x} for x in FLEET["datacenters"]]
    return [render(**FLEET | values | role) for role in ({"role": "hub"}, *roles)]


def services(resources, kind):
    found = {x["metadata"]["name"]: x["spec"] for x in of_kind(resources, "Service")}
    return {name: spec for name, spec in found.items() if spec.get("type") == kind}


def routes(resources):
    config = find(resources, "ConfigMap", "router")["data"]["haproxy.cfg"]
    return set(re.findall(r"(?m)^backend (\S+)\n  server service \1$", config))


def synchronizer(resources):
    pod = find(resources, "StatefulSet", "synchronizer")["spec"]["template"]["spec"]
    return pod["containers"][0]


def shard_addresses(resources, *pods):
    listed = environment(synchronizer(resources))["DILOCO_SHARD_ADDRESSES"]
    return {x for pod in pods for x in listed.replace("$(POD_NAME)", pod).split(",")}


def hosts(addresses):
    return {x.partition(":")[0] for x in addresses}


def aliases(resources, target):
    return {
        x for x, y in services(resources, "ExternalName").items() if y["externalName"] == target
    }


@pytest.mark.parametrize(
    "values",
    [
        {},
        STANDBY,
        *for_release(
            STANDBY | {"redis": {"sentinel": True}},
            STANDBY | {"synchronizer": {}},
            STANDBY | {"synchronizer": {}, "redis": {"external": {"url": "rediss://redis:6380"}}},
        ),
    ],
)
def test_every_release_passes_the_checks_of_the_manifests(values):
    for resources in releases(**values):
        assert problems(resources) == []
        assert len({name_of(x) for x in resources}) == len(resources)


def test_one_load_balancer_leads_to_every_shard_and_to_nothing_else():
    hub, datacenter, _ = releases()
    addresses = shard_addresses(hub, "synchronizer-0", "synchronizer-1")
    assert len(addresses) == 6
    assert routes(hub) == addresses
    assert aliases(datacenter, "router.example.com") == hosts(addresses)
    assert hosts(addresses) <= services(hub, None).keys()
    assert services(hub, "LoadBalancer").keys() == {"synchronizer-0", "synchronizer-1", "router"}
    assert not services(datacenter, "LoadBalancer")
    assert list(walk(find(hub, "NetworkPolicy", "router"), "cidr")) == ["192.0.2.0/24"]
    assert not list(walk(find(hub, "Deployment", "router"), "secret"))


def test_both_kinds_of_certificates_name_the_shards_with_and_without_the_router(tmp_path):
    flags = ["--synchronizer=synchronizer-1", "--shards=3", f"--dir={tmp_path}"]
    assert CliRunner().invoke(certs, ["fleet", *flags]).exit_code == 0
    issued = (tmp_path / "synchronizer/synchronizer-1-shard/tls.crt").read_bytes()
    routed = releases()[0]
    hidden = render(**FLEET | {"role": "hub", "router": {}})
    dialled = hosts(x for hub in (routed, hidden) for x in shard_addresses(hub, "synchronizer-1"))
    assert dialled <= set(load_certificate(issued, "").hosts)
    assert dialled == set(find(routed, "Certificate", "synchronizer-1-shard")["spec"]["dnsNames"])
    before, after = (find(x, "StatefulSet", "synchronizer-1-shard") for x in (hidden, routed))
    assert before == after, "turning the router on restarts no shard"


def test_a_remote_standby_and_the_hub_reach_each_other():
    hub, other, host = releases(**STANDBY)
    assert routes(host) == {"synchronizer-2:50051", *shard_addresses(host, "synchronizer-2")}
    for resources in (hub, other):
        assert aliases(resources, "standby.example.com") == hosts(routes(host))
    assert aliases(host, "router.example.com") == hosts(routes(hub))
    assert hosts(routes(hub)) - aliases(other, "router.example.com") == {"redis"}
    assert services(host, "LoadBalancer").keys() == {"standby-router"}
    assert "$peer:50051,synchronizer-2:50051" in synchronizer(hub)["args"][0]
    assert "$peer:50051,synchronizer-1:50051" in synchronizer(host)["args"][0]


@pytest.mark.parametrize(
    ("values", "message"),
    [
        ({"router": {"enabled": True}}, "needs router.address"),
        ({"router": {"enabled": True, "address": "192.0.2.1:443"}}, "without a port"),
        ({"role": "all", "datacenters": {}}, "with role all, remove them"),
        (STANDBY | {"router": {}}, "set router.enabled"),
        ({"standby": {"datacenter": "dc-c"}}, "one of dc-a, dc-b"),
        ({"standby": {"datacenter": "dc-b"}}, "needs standby.address"),
    ],
)
def test_incomplete_values_are_refused_with_the_remedy(values, message):
    given = FLEET | {"image": IMAGE, "role": "datacenter", "datacenter": "dc-a"} | values
    assert message in helm_template(json.dumps(given)).stderr


def test_the_router_drains_before_it_is_killed_and_notices_dead_peers():
    hub = render(**FLEET | {"role": "hub"})
    config = find(hub, "ConfigMap", "router")["data"]["haproxy.cfg"]
    pod = find(hub, "Deployment", "router")["spec"]["template"]["spec"]
    grace_s, stop_s = map(int, re.findall(r"(?m)^  (?:grace|hard-stop-after) (\d+)s$", config))
    assert grace_s + stop_s < pod["terminationGracePeriodSeconds"]
    legs = re.findall(r"(?m)^  (?:bind|default-server) .*", config)
    assert len(legs) > 1
    assert all(x.endswith(f"tcp-ut {BULK_TCP_TIMEOUT_S:g}s") for x in legs)
