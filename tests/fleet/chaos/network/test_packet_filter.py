"""The injector's ephemeral container, run as a process on real links between network namespaces."""

import json
import os
import socket
import subprocess
import sys
from contextlib import ExitStack
from types import SimpleNamespace

import pytest

from benchmarks.harness.polling import wait_for
from diloco_fleet.chaos.conductor import Begin
from diloco_fleet.chaos.docker.partition import filter_packets, filter_refusal
from diloco_fleet.chaos.host import Host
from diloco_fleet.chaos.kubernetes.injector import KubernetesInjector
from tests.support.chaos.bench import CUT, inject_into_pods
from tests.support.chaos.bridged import PATIENCE_S, Bridged, network_of
from tests.support.chaos.fake_cluster import FakeCluster, cluster_of

pytestmark = pytest.mark.integration

NO_RULES = {"deny": [], "allow": [], "remote_ports": [], "local_ports": []}


@pytest.fixture(scope="module")
def container():
    fake = FakeCluster()
    fake.is_restricted = False
    with cluster_of(fake) as cluster:
        inject_into_pods(KubernetesInjector([cluster]), CUT)
    return fake.pod("learner-1")["spec"]["ephemeralContainers"][0]


@pytest.fixture
def bridged():
    if why := Host().refusal() or Host().missing("ip", "unshare", "nsenter", "setpriv", "nft"):
        pytest.skip(f"no links between network namespaces here: {why}")
    with network_of(None), ExitStack() as stack:
        yield Bridged(stack, 3)


@pytest.fixture
def start(bridged, container):
    """Starts a command in the first namespace, with only the container's capabilities."""

    def start(command, *arguments, capabilities="-all,+net_admin"):
        limits = ("setpriv", "--no-new-privs", f"--bounding-set={capabilities}", "--inh-caps=-all")
        python = (sys.executable, *container["command"][1:-3])
        words = bridged.containers[0].inside(*limits, *python, command, "table", *arguments)
        env = os.environ | {x["name"]: x["value"] for x in container["env"]}
        process = subprocess.Popen(words, env=env, stderr=subprocess.PIPE, text=True)
        stack.enter_context(process)
        stack.callback(process.kill)
        return process

    with ExitStack() as stack:
        yield start


def succeeds(process):
    return (process.communicate(timeout=PATIENCE_S)[1], process.returncode) == ("", 0)


def apply(start, **rules):
    assert succeeds(start("apply", json.dumps(NO_RULES | rules)))


def ruleset(bridged):
    return Host().run(*bridged.containers[0].inside("nft", "list", "ruleset"))


def arrives(end, seconds):
    end.settimeout(seconds)
    try:
        return end.recv(1) == b"x"
    except TimeoutError:
        return False


def test_kubernetes_expands_nothing_in_the_container(container):
    assert "$" not in json.dumps(container)


@pytest.mark.parametrize("rule", ["deny", "remote_ports", "local_ports"])
def test_an_open_connection_is_silent_both_ways_and_resumes(bridged, start, rule):
    (ours, theirs), untouched = bridged.connect(0, 1), bridged.connect(0, 2)
    values = {
        "deny": bridged.address(1),
        "remote_ports": theirs.getsockname()[1],
        "local_ports": ours.getsockname()[1],
    }
    apply(start, **{rule: [values[rule]]})
    for end in (ours, theirs, *untouched):
        end.sendall(b"x")
    assert all(arrives(end, PATIENCE_S) for end in untouched)
    assert not any(arrives(end, 0.2) for end in (ours, theirs))
    assert succeeds(start("remove"))
    assert all(arrives(end, PATIENCE_S) for end in (ours, theirs))
    assert not ruleset(bridged)


@pytest.mark.parametrize("direction", ["inbound", "outbound"])
def test_an_open_connection_can_be_silenced_in_one_direction(bridged, start, direction):
    ours, theirs = bridged.connect(0, 1)
    apply(start, deny=[bridged.address(1)], direction=direction)
    deaf, hearing = (ours, theirs) if direction == "inbound" else (theirs, ours)
    for end in (ours, theirs):
        end.sendall(b"x")
    assert arrives(hearing, PATIENCE_S)
    assert not arrives(deaf, 0.2)


def test_the_docker_injector_cuts_a_container_off_from_one_peer_only(bridged, monkeypatch):
    fleet = SimpleNamespace(
        names=frozenset("012"),
        networks=lambda names: [("bridge", {"IPAddress": bridged.address(int(x))}) for x in names],
        linked=lambda name: bridged.containers[int(name)],
    )
    monkeypatch.setattr(Host, "owns", lambda *_: True)
    (_, site), (_, standby) = connections = bridged.connect(0, 1), bridged.connect(0, 2)
    undos = []
    assert filter_refusal(Host(), fleet) == ""
    filter_packets(Host(), fleet, Begin(number=0, fault=CUT, groups=(("0",), ("1",))), undos.append)
    for leader, _ in connections:
        leader.sendall(b"x")
    assert arrives(standby, PATIENCE_S)
    assert not arrives(site, 0.2)
    undos.pop()()
    assert arrives(site, PATIENCE_S)
    assert not ruleset(bridged)


def test_allowed_hosts_and_loopback_reach_a_closed_port(bridged, start):
    """Port forwarding arrives on loopback. New rules replace the earlier ones."""
    Host().run(*bridged.containers[0].inside("ip", "link", "set", "lo", "up"))
    with network_of(bridged.containers[0].pid):
        server, local = socket.create_server(("", 50051)), socket.socket()
    many = [f"10.8.{x // 250}.{x % 250}" for x in range(1000)]
    apply(start, deny=[bridged.address(2)])
    apply(start, allow=[*many, bridged.address(2)], local_ports=[50051])
    with server, local:
        local.settimeout(PATIENCE_S)
        local.connect(("127.0.0.1", 50051))
        bridged.socket(2, socket.SOCK_STREAM).connect((bridged.address(0), 50051))
        blocked = bridged.socket(1, socket.SOCK_STREAM)
        blocked.settimeout(0.2)
        with pytest.raises(TimeoutError):
            blocked.connect((bridged.address(0), 50051))


@pytest.mark.parametrize("end", ["remove", "SIGTERM", "deadline"])
def test_the_container_leaves_no_rules_behind(bridged, start, end):
    apply(start, local_ports=[50051])
    assert "drop" in ruleset(bridged)
    if end == "deadline":
        holder = start("hold", "0.1")
    else:
        assert succeeds(start("remove"))
        holder = start("hold", "600")
        wait_for(lambda: ruleset(bridged), "it has started")
        apply(start, local_ports=[50051])
        assert holder.poll() is None
        if end == "remove":
            assert succeeds(start("remove"))
        else:
            holder.terminate()
    assert succeeds(holder)
    assert not ruleset(bridged)


def test_a_missing_capability_is_named(start):
    process = start("apply", json.dumps(NO_RULES), capabilities="-all")
    assert "needs nf_tables and NET_ADMIN" in process.communicate(timeout=PATIENCE_S)[1]
    assert process.returncode == 1
