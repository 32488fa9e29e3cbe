"""k8s/ agrees with the programs, settings, exit codes, compose/ and the docs."""

from __future__ import annotations

import os
import re
import runpy
import subprocess
import sys
from contextlib import suppress
from pathlib import Path
from typing import Any

import click
import pytest
import yaml

from benchmarks.harness.polling import wait_for
from decoupled_diloco.config.fields import settings_of
from decoupled_diloco.config.loading import ENV_PREFIX
from decoupled_diloco.errors import (
    EXIT_INCOMPATIBLE,
    EXIT_RETRY,
    EXIT_TERMINATED,
    EXIT_TOLD_TO_LEAVE,
    EXIT_USAGE,
    DilocoError,
)
from decoupled_diloco.health import check_serving
from decoupled_diloco.health import cli as diloco_health
from decoupled_diloco.rpc.channel import parse_address
from decoupled_diloco.settings import RunSettings
from diloco_fleet.cli import diloco
from diloco_fleet.local.plan import free_ports
from diloco_fleet.local.settings import resolve
from learner_client.cli import cli as diloco_learner
from learner_client.config.settings import EvaluatorSettings, LearnerSettings
from synchronizer_server.cli import cli as diloco_synchronizer
from synchronizer_server.membership import RedisClient
from synchronizer_server.settings import ServerSettings
from tests.support.deploy.manifests import (
    FOLDERS,
    K8S,
    ROOT,
    Pod,
    Resource,
    build,
    environment,
    find,
    jobs_of,
    of_kind,
    pods,
    walk,
)
from tests.support.messages import mentions

pytestmark = pytest.mark.integration


PROGRAMS: dict[str, Any] = {
    "diloco": diloco,
    "diloco-health": diloco_health,
    "diloco-learner": diloco_learner,
    "diloco-synchronizer": diloco_synchronizer,
}
SETTINGS: dict[str, tuple[type, ...]] = {
    "synchronizer": (ServerSettings, RunSettings),
    "shard": (ServerSettings,),
    "owner": (ServerSettings,),
    "learner": (LearnerSettings, EvaluatorSettings),
    "evaluator": (EvaluatorSettings, LearnerSettings),
}
"""Settings that each container may find in its environment; it refuses all others."""
DEPLOY = (ROOT / "k8s/README.md").read_text(encoding="utf-8")
COMPOSE = yaml.safe_load((ROOT / "compose/compose.yaml").read_text(encoding="utf-8"))["services"]


def containers(folder: str) -> list[tuple[Pod, Resource]]:
    return [(pod, container) for pod in pods(build(folder)) for _, container in pod.containers()]


def command_lines(container: Resource) -> list[list[str]]:
    """Every call of a program of ours in a container, a shell's words apart."""
    lines = []
    probes = [x["exec"]["command"] for x in walk(container, "readinessProbe") if "exec" in x]
    for words in ([*container["command"], *container.get("args", [])], *probes):
        text = " ".join(words).replace("\\\n", " ")
        calls = re.finditer(r"(?m)(?<![\w./-])(?<!-n )(diloco(?:-[a-z]+)?) ([^|\n]*)", text)
        lines += [[found[1], *found[2].split()] for found in calls]
    return lines


@pytest.mark.parametrize("folder", FOLDERS)
def test_commands_and_flags_exist(folder: str) -> None:
    checked = set()
    for _, container in containers(folder):
        for words in command_lines(container):
            group = PROGRAMS[words[0]]
            command = group.get_command(click.Context(group), words[1])
            assert command is not None, words
            flags = {flag for parameter in command.params for flag in parameter.opts}
            used = {x.partition("=")[0] for x in words[2:] if x.startswith("--")}
            assert used <= flags, words
            checked.add(words[0])
    assert "diloco-learner" in checked


@pytest.mark.parametrize("folder", FOLDERS)
def test_variables_are_settings_of_the_program_that_gets_them(folder: str) -> None:
    for _, container in containers(folder):
        found = {x for x in environment(container) if x.startswith(ENV_PREFIX)}
        if container["name"] == "prepare":
            assert not found, "the settings of the run are in its ConfigMap"
        elif found:
            known = {s.name for cls in SETTINGS[container["name"]] for s in settings_of(cls)}
            unknown = {x for x in found if x.removeprefix(ENV_PREFIX).lower() not in known}
            assert not unknown, container["name"]


@pytest.mark.parametrize("folder", FOLDERS)
def test_the_settings_of_the_run_are_accepted(folder: str) -> None:
    run = find(build(folder), "ConfigMap", "run")["data"]
    resolved = resolve({}, run, None, default_run_id="x")
    assert bool(resolved.command) == folder.endswith("own-command")
    if not resolved.command:
        assert resolved.run.value.data_mode == "leases", "any number of learners may come and go"


@pytest.mark.parametrize("folder", FOLDERS)
def test_the_addresses_are_such_as_are_read(folder: str) -> None:
    for _, container in containers(folder):
        variables = environment(container)
        for name in ("DILOCO_ADDRESS", "DILOCO_HTTP_ADDRESS", "DILOCO_METRICS_ADDRESS"):
            said = variables.get(name, "{")
            for address in [] if said.startswith("{") else said.split(","):
                parse_address(address)
        if "DILOCO_REDIS" in variables:
            address = variables["DILOCO_REDIS"].replace("$(REDIS_PASSWORD)", "secret")
            assert RedisClient(address, "run").where == "redis:6379"
            assert address.startswith("rediss:" if "DILOCO_TLS_CA" in variables else "redis:")


@pytest.mark.parametrize("folder", FOLDERS)
def test_connections_use_certificates_or_explicit_plaintext(folder: str) -> None:
    for _, container in containers(folder):
        if container["name"] in SETTINGS:
            variables = environment(container)
            plain = variables.get("DILOCO_INSECURE") == "true"
            assert plain != ("DILOCO_TLS_CERT" in variables), container["name"]
            assert plain == folder.startswith(("overlays/local", "tests/local"))


@pytest.mark.parametrize("folder", FOLDERS)
def test_exit_codes_decide_what_becomes_of_a_learner(folder: str) -> None:
    for resource in build(folder):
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
    [pod] = [x for x in pods(build("overlays/local")) if x.name == "StatefulSet/synchronizer"]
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
    services = {x["metadata"]["name"] for x in of_kind(build("overlays/local"), "Service")}
    assert {name, other} <= services


@pytest.mark.parametrize("folder", ["tests/local-shards", "tests/local-owners", "tests/tls-owners"])
def test_grpc_probes_ask_at_the_health_address(folder: str) -> None:
    probed = [container for _, container in containers(folder) if [*walk(container, "grpc")]]
    assert probed
    for container in probed:
        address = parse_address(environment(container)["DILOCO_HEALTH_ADDRESS"])
        assert {probe["port"] for probe in walk(container, "grpc")} == {address.port}


@pytest.mark.parametrize(
    ("folder", "without"),
    [("tests/local-owners", "overlays/local"), ("tests/tls-owners", "tests/tls")],
)
def test_deprecated_owners_change_nothing_that_the_run_depends_on(
    folder: str, without: str
) -> None:
    assert [x for x in build(folder) if x["metadata"]["name"] != "owner"] == build(without)


def test_deprecated_owner_becomes_healthy_with_the_settings_of_its_pod() -> None:
    container = pod_container(build("tests/local-owners"), "owner")
    ports = dict(zip(("DILOCO_ADDRESS", "DILOCO_HEALTH_ADDRESS"), free_ports(0, 0), strict=True))
    variables = environment(container) | {name: f"127.0.0.1:{x}" for name, x in ports.items()}
    command = [sys.executable, "-m", "synchronizer_server.cli", *container["command"][1:]]

    def is_healthy() -> bool:
        assert owner.poll() is None
        with suppress(DilocoError):
            check_serving(variables["DILOCO_HEALTH_ADDRESS"], timeout_s=3.0)
            return True
        return False

    with subprocess.Popen(command, env=os.environ | variables) as owner:
        try:
            wait_for(is_healthy, "the owner answers its probe")
        finally:
            owner.terminate()
    assert owner.returncode == EXIT_TERMINATED


def test_the_remote_standby_and_the_hub_are_each_others_peers() -> None:
    """By names that each finds there, and that are in the certificates of the hub."""
    hub, there = build("overlays/hub-standby"), build("overlays/dc-b-standby")
    [far] = [x for x in pods(there) if x.name == "StatefulSet/synchronizer"]
    assert [x["statefulset.kubernetes.io/pod-name"] for x in far.labels] == ["synchronizer-2"]
    told = pod_container(there, "synchronizer")["args"][0]
    assert '--peers="synchronizer-0:50051,synchronizer-1:50051"' in told
    assert "$peer:50051,synchronizer-2:50051" in pod_container(hub, "synchronizer")["args"][0]
    names = ("synchronizer-0", "synchronizer-1", "synchronizer-2")
    certificates = {x["metadata"]["name"]: x["spec"] for x in of_kind(hub, "Certificate")}
    for resources in (hub, there):
        assert {*names, "redis"} <= {x["metadata"]["name"] for x in of_kind(resources, "Service")}
    assert all(name in certificates[name]["dnsNames"] for name in (*names, "redis"))
    learner = find(there, "ConfigMap", "learner")["data"]
    assert learner["SYNCHRONIZERS"] == ",".join(f"{name}:50051" for name in names)
    runs = [find(x, "ConfigMap", "run")["data"] for x in (hub, there)]
    assert runs[0] == runs[1], "a standby is refused whose settings differ"


def test_a_learner_logs_that_it_waits_for_its_certificate(tmp_path: Path) -> None:
    container = pod_container(build("overlays/dc-a"), "certificate")
    script = container["args"][0].replace("/etc/diloco/tls", str(tmp_path))
    # Nothing there at first; the wait brings it.
    (tmp_path / "1").mkdir()
    sleep = tmp_path / "sleep"
    sleep.write_text(f"#!/bin/sh\necho pem > {tmp_path}/1/tls.crt\n")
    sleep.chmod(0o755)
    done = subprocess.run(
        [*container["command"], script],
        env={"PATH": f"{tmp_path}:{os.environ['PATH']}", "LEARNER_INDEX": "1"},
        capture_output=True,
        text=True,
        check=True,
        timeout=60,
    )
    assert mentions(done.stdout.splitlines()[0], "Secret", "learner-tls-1")
    assert len(done.stdout.splitlines()) == 1


def test_learners_know_both_synchronizers() -> None:
    expected = "synchronizer-0:50051,synchronizer-1:50051"
    assert [str(x) for x in map(parse_address, expected.split(","))] == expected.split(",")
    for folder in ("overlays/local", "overlays/dc-a", "overlays/dc-b"):
        resources = build(folder)
        assert find(resources, "ConfigMap", "learner")["data"]["SYNCHRONIZERS"] == expected
        for address in expected.split(","):
            service = find(resources, "Service", address.partition(":")[0])["spec"]
            assert service.get("externalName") or service["ports"][0]["port"] == 50051


def test_a_stop_lasts_longer_than_what_is_to_be_finished() -> None:
    [drain_s] = [x.default for x in settings_of(ServerSettings) if x.name == "drain_s"]
    for folder in FOLDERS:
        for pod in pods(build(folder)):
            seconds = pod.spec["terminationGracePeriodSeconds"]
            if pod.name == "StatefulSet/synchronizer":
                assert seconds > 2 * drain_s
            component = pod.labels[0]["app.kubernetes.io/component"]
            like = "synchronizer" if component in ("shard", "owner") else component
            service = COMPOSE[like].get("stop_grace_period", "0s")
            assert seconds >= int(service.removesuffix("s"))


def test_the_clusters_of_a_run_agree() -> None:
    folders = ("overlays/hub", "overlays/dc-a", "overlays/dc-b")
    runs = [find(build(folder), "ConfigMap", "run")["data"] for folder in folders]
    assert runs[0] == runs[1] == runs[2]
    uris = {
        uri
        for x in of_kind(build(folders[0]), "Certificate")
        for found in walk(x, "uris")
        for uri in found
    }
    learners = set()
    for folder in folders[1:]:
        resources = build(folder)
        datacenter = find(resources, "ConfigMap", "learner")["data"]["DATACENTER"]
        [job] = jobs_of(find(resources, "Job", "learner"))
        learners |= {f"spiffe://diloco/learner/{datacenter}-{i}" for i in range(job["completions"])}
    assert learners <= uris
    assert int(runs[0]["DILOCO_NUM_LEARNERS"]) == len(learners)


def test_certificates_carry_the_names_that_are_asked_for() -> None:
    resources = build("tests/tls")
    certificates = {x["metadata"]["name"]: x["spec"] for x in of_kind(resources, "Certificate")}
    for name in ("synchronizer-0", "synchronizer-1"):
        assert name in certificates[name]["dnsNames"]
        assert certificates[name]["uris"] == [f"spiffe://diloco/synchronizer/{name}"]
        assert {"server auth", "client auth"} <= {*certificates[name]["usages"]}
    learner = environment(pod_container(resources, "learner"))
    assert learner["DILOCO_LEARNER_ID"] == "$(DATACENTER)-$(LEARNER_INDEX)"
    datacenter = find(resources, "ConfigMap", "learner")["data"]["DATACENTER"]
    assert certificates["learner-local-1"]["uris"] == [f"spiffe://diloco/learner/{datacenter}-1"]
    for name, spec in certificates.items():
        if name not in ("synchronizer-0", "synchronizer-1", "redis"):
            assert "server auth" not in spec["usages"], name


def pod_container(resources: list[Resource], name: str) -> Resource:
    [found] = [c for pod in pods(resources) for _, c in pod.containers() if c["name"] == name]
    return found


def test_a_namespace_suffices() -> None:
    assert all("namespace" in x["metadata"] for x in build("tests/local-namespaced"))


def test_copies_from_compose_are_current() -> None:
    written = runpy.run_path(str(ROOT / "scripts/write_manifests.py"))["manifests"]()
    assert len(written) == 6
    for path, content in written.items():
        assert path.read_text(encoding="utf-8") == content, f"{path}: run `make manifests`"
    rules = [
        rule
        for path in written
        if path.name == "alerts.yaml"
        for group in yaml.safe_load(path.read_text(encoding="utf-8"))["spec"]["groups"]
        for rule in group["rules"]
    ]
    alerts = yaml.safe_load((ROOT / "compose/observability/alerts.yml").read_text())
    assert rules == [rule for group in alerts["groups"] for rule in group["rules"]]


def test_jobs_of_prometheus_are_called_as_alerts_call_them() -> None:
    resources = build("tests/tls-monitoring")
    for kind, name in (("ServiceMonitor", "synchronizer"), ("PodMonitor", "learner")):
        label = find(resources, kind, name)["spec"]["jobLabel"]
        if kind == "ServiceMonitor":
            labels = find(resources, "Service", name)["metadata"]["labels"]
        else:
            [labels] = [x.labels[0] for x in pods(resources) if x.name == f"Job/{name}"]
        assert labels[label] == name


def kustomizations(part: str) -> list[Path]:
    return sorted((K8S / part).glob("*/kustomization.yaml"))


def test_every_component_is_documented_and_built_somewhere() -> None:
    used = set()
    for part in ("overlays", "tests"):
        for path in kustomizations(part):
            named = yaml.safe_load(path.read_text(encoding="utf-8")).get("components", [])
            used |= {(path.parent / name).resolve() for name in named}
    for path in kustomizations("components"):
        folder = path.parent
        assert any(folder in (x, *x.parents) for x in used), f"{folder.name} is built nowhere"
        assert (folder / "README.md").is_file(), f"{folder.name} has no README.md"
        assert f"components/{folder.name}" in DEPLOY, f"{folder.name} is in no document"


def test_commands_of_the_document_exist() -> None:
    lines = command_lines({"command": [DEPLOY.replace("`", "|")]})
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
    for name in set(re.findall(r"(?<!\.make/)\bk8s/[\w/-]+(?:\.\w+)?", DEPLOY)):
        assert (ROOT / name).exists(), name
    for name in set(re.findall(r"\bscripts/[\w.-]+", DEPLOY)):
        assert (ROOT / name).is_file(), name
    made = set(re.findall(r"create secret generic ([\w-]+)", DEPLOY))
    assert "synchronizer" in made
