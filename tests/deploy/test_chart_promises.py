"""The chart agrees with the programs, settings, exit codes, compose/ and the docs."""

import os
import re
import subprocess
from pathlib import Path
from typing import Any

import click
import pytest
import yaml

from decoupled_diloco.config.fields import settings_of
from decoupled_diloco.errors import (
    EXIT_INCOMPATIBLE,
    EXIT_RETRY,
    EXIT_TERMINATED,
    EXIT_TOLD_TO_LEAVE,
    EXIT_USAGE,
)
from decoupled_diloco.health import cli as diloco_health
from decoupled_diloco.rpc.channel import parse_address
from diloco_fleet.cli import diloco
from learner_client.cli import cli as diloco_learner
from synchronizer_server.cli import cli as diloco_synchronizer
from synchronizer_server.membership.redis_client import RedisClient
from synchronizer_server.settings import ServerSettings
from tests.support.deploy.chart import CHART, render, with_plain_names
from tests.support.deploy.chart_values import CASES, CERT_MANAGER, MONITORING, WITHOUT_CARETAKER
from tests.support.deploy.manifests import (
    K8S,
    ROOT,
    Resource,
    containers,
    environment,
    find,
    jobs_of,
    of_kind,
    pods,
    walk,
)

pytestmark = pytest.mark.integration


PROGRAMS: dict[str, Any] = {
    "diloco": diloco,
    "diloco-health": diloco_health,
    "diloco-learner": diloco_learner,
    "diloco-synchronizer": diloco_synchronizer,
}
PAGES = "".join((folder / "README.md").read_text(encoding="utf-8") for folder in (K8S, CHART))
COMPOSE = yaml.safe_load((ROOT / "compose/compose.yaml").read_text(encoding="utf-8"))["services"]


def all_containers(case: str) -> list[Resource]:
    return [container for pod in pods(render(**CASES[case])) for _, container in pod.containers()]


def command_lines(container: Resource) -> list[list[str]]:
    """Every call of a program of ours in a container, a shell's words apart."""
    lines = []
    probes = [x["exec"]["command"] for x in walk(container, "readinessProbe") if "exec" in x]
    for words in ([*container["command"], *container.get("args", [])], *probes):
        text = " ".join(words).replace("\\\n", " ")
        calls = re.finditer(
            r"(?m)(?<![\w./-])(?<!-n )(?<!--namespace )(diloco(?:-[a-z]+)?) ([^|\n]*)", text
        )
        lines += [[found[1], *found[2].split()] for found in calls]
    return lines


@pytest.mark.parametrize("case", CASES)
def test_commands_and_flags_exist(case: str) -> None:
    checked = set()
    for container in all_containers(case):
        if container["name"] in ("caretaker", "sentinel"):
            continue
        for words in command_lines(container):
            group = PROGRAMS[words[0]]
            command = group.get_command(click.Context(group), words[1])
            assert command is not None, words
            flags = {flag for parameter in command.params for flag in parameter.opts}
            used = {x.partition("=")[0] for x in words[2:] if x.startswith("--")}
            assert used <= flags, words
            checked.add(words[0])
    assert "diloco-learner" in checked


@pytest.mark.parametrize("case", CASES)
def test_the_addresses_are_such_as_are_read(case: str) -> None:
    for container in all_containers(case):
        variables = environment(container)
        for name in ("DILOCO_ADDRESS", "DILOCO_HTTP_ADDRESS", "DILOCO_METRICS_ADDRESS"):
            for address in variables[name].split(",") if name in variables else ():
                parse_address(address)
        if "DILOCO_REDIS" in variables and "redis" not in CASES[case]:
            address = variables["DILOCO_REDIS"]
            assert RedisClient(address, "run").where == "redis:6379"
            assert address.startswith("redis:" if case == "plaintext" else "rediss:")


@pytest.mark.parametrize("case", CASES)
def test_connections_use_certificates_or_explicit_plaintext(case: str) -> None:
    for container in all_containers(case):
        if container["name"] in ("synchronizer", "shard", "learner", "evaluator"):
            variables = environment(container)
            plain = variables.get("DILOCO_INSECURE") == "true"
            sources = variables.keys() & {"DILOCO_TLS_CERT", "DILOCO_AUTHORITY", "DILOCO_JOIN_CODE"}
            assert len(sources) == (not plain), container["name"]
            assert plain == (case == "plaintext")


@pytest.mark.parametrize("case", CASES)
def test_exit_codes_decide_what_becomes_of_a_learner(case: str) -> None:
    for resource in render(**CASES[case]):
        for job in jobs_of(resource):
            rules = job["podFailurePolicy"]["rules"][1:]
            codes = {rule["action"]: {*rule["onExitCodes"]["values"]} for rule in rules}
            hopeless = next(iter({*codes} - {"Ignore"}))
            assert codes["Ignore"] == {EXIT_RETRY, EXIT_TERMINATED}
            assert codes[hopeless] - {EXIT_TOLD_TO_LEAVE} == {EXIT_USAGE, EXIT_INCOMPATIBLE}
            if hopeless == "FailIndex":
                assert EXIT_TOLD_TO_LEAVE in codes[hopeless]
                assert job["completions"] == job["parallelism"]


@pytest.mark.parametrize("name", ["synchronizer-0", "synchronizer-1"])
def test_each_synchronizer_has_the_other_as_peer(tmp_path: Path, name: str) -> None:
    [pod] = [x for x in pods(render()) if x.name == "StatefulSet/synchronizer"]
    [container] = pod.spec["containers"]
    program = tmp_path / "diloco-synchronizer"
    program.write_text('#!/bin/sh\nprintf "%s\\n" "$@"\n')
    program.chmod(0o755)
    done = subprocess.run(
        [*container["command"], *container["args"]],
        env={"PATH": f"{tmp_path}:{os.environ['PATH']}", "POD_NAME": name},
        capture_output=True,
        text=True,
        check=True,
    )
    other = {"synchronizer-0": "synchronizer-1", "synchronizer-1": "synchronizer-0"}[name]
    assert f"--advertise={name}:50051\n" in done.stdout
    assert f"--peers={other}:50051\n" in done.stdout
    services = {x["metadata"]["name"] for x in of_kind(render(), "Service")}
    assert {name, other} <= services


def test_grpc_probes_ask_at_the_health_address() -> None:
    probed = [container for container in all_containers("shards") if [*walk(container, "grpc")]]
    assert probed
    for container in probed:
        address = parse_address(environment(container)["DILOCO_HEALTH_ADDRESS"])
        assert {probe["port"] for probe in walk(container, "grpc")} == {address.port}


@pytest.mark.parametrize("case", CASES)
def test_no_pod_starts_before_the_files_of_its_secrets_exist(case: str) -> None:
    """The kubelet would mount an empty Secret, and the process would fail for good."""
    for pod in pods(render(**CASES[case])):
        for source in walk(pod.spec["volumes"], "secret"):
            assert source["items"], pod.name
            assert not source.get("optional"), pod.name


@pytest.mark.parametrize("mode", ["auto", "secrets"])
def test_a_learner_sees_only_its_own_key(mode: str) -> None:
    learners = [x for x in pods(render(tls={"mode": mode})) if x.name.startswith("Job/learner")]
    keys = [[x["key"] for x in next(walk(pod.spec["volumes"], "items"))] for pod in learners]
    assert keys == [[f"local-{x}.crt", f"local-{x}.key", "ca.crt"] for x in range(2)]


@pytest.mark.parametrize("case", ["command", "datacenter"])
def test_learners_know_both_synchronizers(case: str) -> None:
    resources = render(**CASES[case])
    addresses = environment(containers(resources, "learner")[0])["DILOCO_ADDRESS"]
    assert addresses == "synchronizer-0:50051,synchronizer-1:50051"
    for address in addresses.split(","):
        service = find(resources, "Service", address.partition(":")[0])["spec"]
        assert service.get("externalName") or service["ports"][0]["port"] == 50051


@pytest.mark.parametrize("case", CASES)
def test_synchronizers_can_hear_from_each_other_before_either_is_ready(case: str) -> None:
    """After a cold start, none leads or becomes ready until it has heard from all others."""
    resources = render(**CASES[case])
    for workload in of_kind(resources, "StatefulSet"):
        if workload["metadata"]["name"] == "synchronizer":
            assert workload["spec"]["podManagementPolicy"] == "Parallel"
            for name in ("synchronizer-0", "synchronizer-1"):
                assert find(resources, "Service", name)["spec"]["publishNotReadyAddresses"]


def test_a_stop_lasts_longer_than_what_is_to_be_finished() -> None:
    [drain_s] = [x.default for x in settings_of(ServerSettings) if x.name == "drain_s"]
    for pod in pods(render(synchronizer={"shards": 2}, **WITHOUT_CARETAKER)):
        seconds = pod.spec["terminationGracePeriodSeconds"]
        if pod.name == "StatefulSet/synchronizer":
            assert seconds > 2 * drain_s
        component = pod.labels[0]["app.kubernetes.io/component"]
        like = "synchronizer" if component == "shard" else component
        service = COMPOSE[like].get("stop_grace_period", "0s")
        assert seconds >= int(service.removesuffix("s"))


def learner_ids(resources: list[Resource]) -> list[str]:
    return [
        variables["DILOCO_LEARNER_ID"].replace("$(LEARNER_INDEX)", variables["LEARNER_INDEX"])
        for variables in map(environment, containers(resources, "learner"))
    ]


def test_the_clusters_of_a_run_agree() -> None:
    hub = render(**CASES["hub"])
    run = find(hub, "ConfigMap", "run")["data"]
    learners = set()
    for name in ("dc-a", "dc-b"):
        resources = render(**CASES["datacenter"] | {"datacenter": name})
        assert find(resources, "ConfigMap", "run")["data"] == run
        learners |= {f"spiffe://diloco/learner/{each}" for each in learner_ids(resources)}
    assert learners <= {uri for uris in walk(hub, "uris") for uri in uris}
    assert int(run["DILOCO_NUM_LEARNERS"]) == len(learners)


def test_certificates_carry_the_names_that_are_asked_for() -> None:
    resources = render(**CERT_MANAGER)
    certificates = {x["metadata"]["name"]: x["spec"] for x in of_kind(resources, "Certificate")}
    for name in ("synchronizer-0", "synchronizer-1"):
        assert name in certificates[name]["dnsNames"]
        assert certificates[name]["uris"] == [f"spiffe://diloco/synchronizer/{name}"]
        assert {"server auth", "client auth"} <= {*certificates[name]["usages"]}
    for name in learner_ids(resources):
        assert certificates[f"learner-{name}"]["uris"] == [f"spiffe://diloco/learner/{name}"]
    for name, spec in certificates.items():
        if name not in ("synchronizer-0", "synchronizer-1", "redis"):
            assert "server auth" not in spec["usages"], name


def test_a_namespace_suffices() -> None:
    assert all("namespace" in x["metadata"] for x in render())


def test_names_are_looked_up_where_clusters_answer() -> None:
    """In pods, in NodeLocal DNSCache, and in Cloud DNS; at no other port of a machine."""
    [rule] = find(render(), "NetworkPolicy", "allow-dns")["spec"]["egress"]
    assert {(x["protocol"], x["port"]) for x in rule["ports"]} == {("UDP", 53), ("TCP", 53)}
    blocks = {x["ipBlock"]["cidr"] for x in rule["to"] if "ipBlock" in x}
    assert blocks == {"169.254.20.10/32", "169.254.169.254/32"}
    [pods_of] = [x for x in rule["to"] if "podSelector" in x]
    assert pods_of["podSelector"]["matchLabels"] == {"k8s-app": "kube-dns"}
    assert [*pods_of["namespaceSelector"]["matchLabels"].values()] == ["kube-system"]


def test_the_hub_and_the_datacenters_divide_the_alert_rules() -> None:
    groups = [
        group
        for case in ("hub", "datacenter")
        for rule in of_kind(render(**CASES[case]), "PrometheusRule")
        for group in rule["spec"]["groups"]
    ]
    assert groups == yaml.safe_load((CHART / "files/alerts.yml").read_text())["groups"]


def test_jobs_of_prometheus_are_called_as_alerts_call_them() -> None:
    resources = with_plain_names(render(**MONITORING))
    for kind, name in (("ServiceMonitor", "synchronizer"), ("PodMonitor", "learner")):
        label = find(resources, kind, name)["spec"]["jobLabel"]
        if kind == "ServiceMonitor":
            labels = find(resources, "Service", name)["metadata"]["labels"]
        else:
            [labels] = [x.labels[0] for x in pods(resources) if x.name == f"Job/{name}-0"]
        assert labels[label] == name


def test_commands_of_the_document_exist() -> None:
    lines = command_lines({"command": [PAGES.replace("`", "|")]})
    assert lines
    for words in lines:
        if words[0] in PROGRAMS and len(words) > 1:
            group = PROGRAMS[words[0]]
            command = group.get_command(click.Context(group), words[1])
            if isinstance(command, click.Group) and len(words) > 2:
                command = command.get_command(click.Context(command), words[2])
            assert command is not None, words
            flags = {flag for parameter in command.params for flag in parameter.opts}
            assert {x for x in words[2:] if x.startswith("--")} <= flags, words


def test_the_document_names_what_is_there() -> None:
    for name in set(re.findall(r"(?<!\.make/)\bk8s/[\w/-]+(?:\.\w+)?", PAGES)):
        assert (ROOT / name.removesuffix("/chart.yaml")).exists(), name
    for name in set(re.findall(r"\bscripts/[\w.-]+", PAGES)):
        assert (ROOT / name).is_file(), name
