"""One value gives a datacenter a relay, with its names, certificate and network policies."""

import base64
import json

import pytest
from click.testing import CliRunner

from decoupled_diloco.security.certificates import load_certificate
from diloco_fleet.commands.certs import command as certs
from diloco_fleet.commands.relay import command as relay_command
from tests.support.deploy.chart import IMAGE, helm_template, problems, render
from tests.support.deploy.chart_values import CLUSTERS, COMMAND, DATACENTER, HUB, ISLANDS
from tests.support.deploy.manifests import (
    containers,
    environment,
    find,
    name_of,
    of_kind,
    pods,
    walk,
)

pytestmark = pytest.mark.integration

RELAY = {"relay": {"enabled": True}}
TWO_RELAYS = CLUSTERS | {"relay": {"enabled": True, "replicas": 2}, "synchronizer": {"shards": 2}}
HOSTS = {"relay-dc-a-0", "relay-dc-a-1"}


def allowed(resources, direction):
    """The peers and ports that the policies open for the relay, other than DNS."""
    [relay] = [x for x in pods(resources) if x.name.startswith("StatefulSet/relay")]
    return {
        (name, port["port"])
        for policy in of_kind(resources, "NetworkPolicy")
        if relay.matches(policy["spec"]["podSelector"])
        for rule in policy["spec"].get(direction, [])
        for port in rule["ports"]
        if port["port"] != 53
        for peer in rule.get("to") or rule["from"]
        for name in [*walk(peer, "cidr")] or components(resources, peer["podSelector"])
    }


def components(resources, selector):
    key = "app.kubernetes.io/component"
    return [x.labels[0][key] for x in pods(resources) if x.matches(selector)]


@pytest.mark.parametrize("values", [{}, COMMAND, ISLANDS], ids=["trainer", "command", "islands"])
def test_learners_name_the_site_of_the_relay(values):
    resources = render(**values, **RELAY, datacenter="east")
    assert problems(resources) == []
    assert [environment(x)["DILOCO_SITE"] for x in containers(resources, "learner")] == ["east"] * 2
    [relay] = containers(resources, "relay")
    flags = relay_command.make_context("relay", relay["args"]).params
    assert flags["site"] == "east"
    assert flags["synchronizers"] == "synchronizer-0:50051,synchronizer-1:50051"
    variables = {x for x in environment(relay) if x.startswith("DILOCO_")}
    assert variables <= {f"DILOCO_{x.upper()}" for x in flags}


def test_nothing_names_a_site_without_the_value():
    assert not [x for x in render() if "relay" in json.dumps(x) or "DILOCO_SITE" in json.dumps(x)]


def test_only_learners_reach_the_relay_and_it_reaches_only_the_hub():
    beside = render(**RELAY, synchronizer={"shards": 2})
    assert problems(beside) == []
    assert allowed(beside, "egress") == {("synchronizer", 50051), ("shard", 50051)}
    remote = render(**TWO_RELAYS | DATACENTER)
    assert allowed(remote, "egress") == {("0.0.0.0/0", 50051)}
    assert allowed(beside, "ingress") == allowed(remote, "ingress") == {("learner", 50071)}


def test_the_hub_issues_a_certificate_for_the_names_of_each_datacenters_relays():
    hub, there = render(**TWO_RELAYS | HUB), render(**TWO_RELAYS | DATACENTER)
    before = render(**TWO_RELAYS | HUB | {"relay": {}})
    added = {*map(name_of, hub)} - {*map(name_of, before)}
    assert added == {"Certificate/relay-dc-a", "Certificate/relay-dc-b"}
    certificate = find(hub, "Certificate", "relay-dc-a")["spec"]
    assert certificate["uris"] == ["spiffe://diloco/relay/dc-a"]
    assert {"server auth", "client auth"} <= set(certificate["usages"])
    assert set(certificate["dnsNames"]) == HOSTS
    assert set(problems(there)) == {
        f"StatefulSet/relay-dc-a: there is no Secret {certificate['secretName']}"
    }
    for host in HOSTS:
        service = find(there, "Service", host)["spec"]
        assert service["selector"]["statefulset.kubernetes.io/pod-name"] == host
        assert "clusterIP" not in service


def test_the_printed_secret_is_the_one_that_the_relays_mount(tmp_path):
    def run(*words):
        return CliRunner().invoke(certs, [*words, f"--dir={tmp_path}"], catch_exceptions=False)

    run("fleet", "--learners=dc-a=2", "--relays=dc-a=2", "--relays=dc-b=1")
    [_, secret] = json.loads(run("secrets", "--learners=dc-a").stdout)["items"]
    there = render(**TWO_RELAYS | DATACENTER | {"tls": {"mode": "secrets"}})
    mounted = [*walk(find(there, "StatefulSet", "relay-dc-a"), "secretName")]
    assert mounted == [secret["metadata"]["name"]]
    assert sorted(secret["data"]) == ["ca.crt", "tls.crt", "tls.key"]
    certificate = load_certificate(base64.b64decode(secret["data"]["tls.crt"]), "")
    assert certificate.uris == ("spiffe://diloco/relay/dc-a",)
    assert set(certificate.hosts) >= HOSTS


def test_a_remote_relay_refuses_denied_peers():
    tls = {"mode": "secrets", "denied": ["learner/dc-a-1", "relay/dc-b"]}
    there = render(**CLUSTERS | RELAY | DATACENTER | {"tls": tls})
    assert find(there, "ConfigMap", "denied")["data"] == {"names": "learner/dc-a-1\nrelay/dc-b"}
    assert "DILOCO_DENIED_FILE" in environment(containers(there, "relay")[0])


def test_the_users_token_and_resources_reach_the_relay():
    own = {
        "env": [{"name": "DILOCO_TOKEN_FILE", "value": "/token/token"}],
        "volumes": [{"name": "token", "secret": {"secretName": "token"}}],
        "volumeMounts": [{"name": "token", "mountPath": "/token"}],
        "resources": {"requests": {"memory": "64Gi"}},
    }
    resources = render(relay={"enabled": True, **own}, synchronizer={"image": "small:1"})
    [relay] = containers(resources, "relay")
    assert (relay["image"], relay["resources"]) == ("small:1", own["resources"])
    assert (relay["env"][-1:], relay["volumeMounts"][-1:]) == (own["env"], own["volumeMounts"])
    assert own["volumes"][0] in next(walk(find(resources, "StatefulSet", "relay-local"), "volumes"))


def test_a_running_release_gets_a_relay_without_restarting_its_synchronizers():
    upgraded = render(**RELAY)
    assert find(upgraded, "StatefulSet", "relay-local")["spec"]["replicas"] == 1
    assert all(x in upgraded for x in of_kind(render(), "StatefulSet"))


@pytest.mark.parametrize(
    ("own", "message"),
    [
        ({"replicas": 0}, "replicas"),
        ({"enable": True}, "enable"),
        ({"resources": {"limits": {"memory": "4GB"}}}, 'relay.resources.limits.memory is "4GB"'),
        ({"volumeMounts": [{"name": "a", "mountPath": "/a"}]}, "add it to relay.volumes"),
    ],
)
def test_bad_values_are_refused_by_name(own, message):
    done = helm_template(json.dumps({"image": IMAGE, "relay": {"enabled": True, **own}}))
    assert done.returncode
    assert message in done.stderr
