"""A fleet of containers trains, loses its leader and a learner, is scaled and looked at."""

import contextlib
import json
import os
import signal
import sys
from pathlib import Path

import pytest

from tests.deploy.containers.compose_fleet import (
    SERVICES,
    ComposeFleet,
    health,
    inspect,
    require_containers,
    run,
    wait_for,
)

require_containers()


def processes(container: str) -> list[dict[str, str]]:
    """The kernel's view of a container's first process and its descendants.

    Not of health checks: the engine enters as root for each, and they end at any moment.
    """
    found = {}
    for pid in run("docker", "top", container, "-eo", "pid").split()[1:]:
        with contextlib.suppress(FileNotFoundError, ProcessLookupError):
            lines = Path(f"/proc/{pid}/status").read_text().splitlines()
            found[pid] = {key: x.strip() for key, _, x in (line.partition(":") for line in lines)}
    family = [found[str(inspect(container)["State"]["Pid"])]]
    for parent in family:
        family += [x for x in found.values() if x["PPid"] == parent["Pid"]]
    return family


@pytest.mark.parametrize(
    "overlay", ["", "observability", "chaos", "small-disks", "shards three-nodes"]
)
def test_compose_accepts_the_files(overlay: str) -> None:
    ComposeFleet().compose("--profile", "tools", "config", "--quiet", overlay=overlay)


@pytest.mark.integration
def test_it_trains_and_every_learner_has_an_id_of_its_own(fleet: ComposeFleet) -> None:
    wait_for(lambda: len(fleet.learners("live")) == 3, "three live learners")
    hosts = {x["labels"]["host"] for x in fleet.learners("live").values()}
    assert hosts == {container[:12] for container in fleet.containers("learner")}
    fleet.rises()


@pytest.mark.integration
def test_the_owner_needs_no_step_and_a_client_without_a_certificate_gets_no_answer(
    fleet: ComposeFleet, tmp_path: Path
) -> None:
    (tmp_path / "compose.env").write_text(f"COMPOSE_PROJECT_NAME={fleet.project}\n")
    plain = {name: x for name, x in os.environ.items() if not name.startswith("COMPOSE_")}
    status = (sys.executable, "-m", "diloco_fleet.cli", "status")
    assert "learner-b-0" in run("env", f"--chdir={tmp_path}", *status, environ=plain)
    with pytest.raises(AssertionError, match="TLS_FAILED"):
        run(*status, f"--address=127.0.0.1:{fleet.ports[0]}", environ=plain)
    both = "--address=synchronizer:50051,standby:50051"
    fleet.compose("exec", "-T", "synchronizer", "diloco", "quorum", "set", "1", both)


def test_nothing_runs_as_root_has_a_capability_or_writes_its_root(fleet: ComposeFleet) -> None:
    for role in SERVICES:
        for container in fleet.containers(role):
            for status in processes(container):
                assert "0" not in status["Uid"].split(), role
                assert int(status["CapEff"], 16) == 0, role
                assert status["NoNewPrivs"] == "1", role
            # As root, so that only the file system itself can refuse the write.
            attempt = ("sh", "-c", "touch /opt/x 2>&1 || true")
            refusal = run("docker", "exec", "--user", "0", container, *attempt)
            assert "Read-only file system" in refusal, role


def test_status_page_and_metrics_are_served(fleet: ComposeFleet) -> None:
    assert "<html" in fleet.page("/")
    assert json.loads(fleet.page("/status.json"))
    assert "diloco_build_info" in fleet.page("/metrics")
    read = "import urllib.request as r; print(r.urlopen('http://127.0.0.1:8080/metrics').read())"
    for service in ("learner", "learner-b"):
        said = fleet.compose("exec", "-T", service, "python", "-c", read)
        assert "diloco_learner_step" in said, service


def test_redis_is_reached_by_synchronizers_alone(fleet: ComposeFleet) -> None:
    attempt = "import socket; socket.create_connection(('redis', 6379), 3); print('reached')"
    for service, reached in (("standby", True), ("learner", False), ("learner-b", False)):
        said = fleet.compose("exec", "-T", service, "python", "-c", attempt, check=False)
        assert ("reached" in said) is reached, service


@pytest.mark.integration
def test_the_standby_leads_once_the_leader_is_killed_and_the_old_one_comes_back(
    fleet: ComposeFleet,
) -> None:
    service, term = wait_for(fleet.leader, "a leader")
    other = {"synchronizer": "standby", "standby": "synchronizer"}[service]
    container = fleet.container(service)
    wait_for(fleet.in_sync, "the standby is in sync")
    # The engine does not restart a container that it killed, so the other one must lead.
    run("docker", "kill", container)

    wait_for(lambda: fleet.leads_after(term) == other, f"{other} leads")
    fleet.rises()
    run("docker", "start", container)
    wait_for(lambda: health(container) == "healthy", "it is well")
    wait_for(fleet.in_sync, "it is in sync again")
    assert len(fleet.learners()) == 3


@pytest.mark.integration
def test_every_container_gets_well(fleet: ComposeFleet) -> None:
    """It comes this late because a learner's first health check is 20 s after its start."""
    for role, number in SERVICES.items():
        containers = fleet.containers(role)
        assert len(containers) == number, role
        for container in containers:
            wait_for(lambda c=container: health(c) == "healthy", f"{role} is well")


def test_a_leader_whose_process_is_killed_is_started_again(fleet: ComposeFleet) -> None:
    wait_for(fleet.in_sync, "the standby is in sync")
    service, term = wait_for(fleet.leader, "a leader")
    container = fleet.container(service)
    before = inspect(container)["RestartCount"]
    os.kill(inspect(container)["State"]["Pid"], signal.SIGKILL)
    wait_for(lambda: inspect(container)["RestartCount"] > before, "it was started again")
    wait_for(lambda: fleet.leads_after(term), "one of them leads a later term")
    fleet.rises()
    wait_for(lambda: health(container) == "healthy", "it is well")
    wait_for(fleet.in_sync, "it is in sync again")
    assert len(fleet.learners()) == 3


def test_a_killed_learner_comes_back_as_the_same_one(fleet: ComposeFleet) -> None:
    container = fleet.containers("learner")[0]
    wait_for(lambda: len(fleet.learners("live")) == 3, "three live learners")
    known = set(fleet.learners())
    os.kill(inspect(container)["State"]["Pid"], signal.SIGKILL)
    wait_for(lambda: inspect(container)["RestartCount"] >= 1, "it was started again")
    fleet.rises()
    wait_for(lambda: len(fleet.learners("live")) == 3, "three live learners")
    assert set(fleet.learners()) == known


def test_learners_are_scaled_up_and_a_drained_one_stays_away(fleet: ComposeFleet) -> None:
    known = set(fleet.learners())
    up = ("up", "--detach", "--no-build", "--no-recreate", "--scale", "learner=3")
    fleet.compose(*up)
    wait_for(lambda: len(fleet.learners("live")) == 4, "four live learners")
    (fresh,) = set(fleet.learners()) - known
    host = fleet.learners()[fresh]["labels"]["host"]
    fleet.diloco("drain", fresh)
    wait_for(lambda: inspect(host)["State"]["Status"] == "exited", "it has ended")
    assert inspect(host)["State"]["ExitCode"] == 0
    assert fresh in fleet.learners("drained")
    fleet.rises()
    assert inspect(host)["State"]["Status"] == "exited"
    run("docker", "rm", "--volumes", host)


def test_the_model_is_written_and_used_while_the_fleet_trains(fleet: ComposeFleet) -> None:
    fleet.compose("run", "--rm", "--no-deps", "-T", "export")
    text = fleet.compose(
        "run", "--rm", "--no-deps", "-T", "generate", "--prompt", "The ", "--tokens", "20"
    )
    assert text.startswith("The ")


def test_the_link_of_a_datacenter_is_slow_until_the_overlay_is_taken_away(
    fleet: ComposeFleet,
) -> None:
    up = ("up", "--detach", "--no-build", "--no-deps", "--no-recreate")
    fleet.compose(*up, "link", overlay="chaos")
    (link,) = fleet.containers("link")
    wait_for(lambda: health(link) == "healthy", "the link is slow")
    attach = ("--network", f"container:{fleet.container('learner-b')}", "--entrypoint", "tc")
    image = inspect(link)["Config"]["Image"]
    show = ("docker", "run", "--rm", *attach, image, "qdisc", "show", "dev", "eth0")
    assert "tbf" in run(*show)
    # A restarted container has a new network namespace, which is not throttled yet.
    os.kill(inspect(fleet.container("learner-b"))["State"]["Pid"], signal.SIGKILL)
    wait_for(lambda: inspect(link)["RestartCount"] > 0, "the link was made anew")
    wait_for(lambda: "tbf" in run(*show, check=False), "the link is slow again")
    fleet.compose("rm", "--stop", "--force", "link", overlay="chaos")
    assert "tbf" not in run(*show)
    fleet.rises()
