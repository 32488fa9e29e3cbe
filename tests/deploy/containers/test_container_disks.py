"""Stores on small disks: a fleet changes over to them while it trains, and outlives a full one."""

from pathlib import Path

from tests.deploy.containers.compose_fleet import (
    ComposeFleet,
    health,
    require_containers,
    run,
    wait_for,
)

require_containers()

SMALL_STORE = "/var/lib/diloco/small-store"

FULL = """
about = "The disk of the leader is full for a while. Its standby takes over meanwhile."
duration_s = 26
[steady]
uptime = 1.0
rounds_lost = 0
crashes = 0
expired = 0
[[faults]]
fault = "disk-full"
who = "the leader"
at_s = [1]
duration_s = 24
resumes_s = 20
recovery_s = 60
"""


def test_a_fleet_changes_over_to_small_disks_one_at_a_time(fleet: ComposeFleet) -> None:
    """As in compose/README.md, a synchronizer without a store refills from the other."""
    fleet.wait_whole()
    known = set(fleet.learners("live"))
    before, (leader, term) = fleet.global_step(), wait_for(fleet.leader, "a leader")
    follower = {"synchronizer": "standby", "standby": "synchronizer"}[leader]
    up = ("up", "--detach", "--no-build", "--no-deps")
    for service in (follower, leader):
        fleet.compose(*up, service, overlay="small-disks")
        container = fleet.container(service)
        wait_for(lambda c=container: health(c) == "healthy", f"{service} is well")
        wait_for(fleet.in_sync, "a standby is in sync")
        mounted = run("docker", "exec", container, "df", "--output=fstype", SMALL_STORE)
        assert mounted.split()[-1] == "tmpfs"
    fleet.wait_whole()
    assert set(fleet.learners("live")) == known
    assert wait_for(fleet.leader, "a leader")[1] > term
    assert fleet.global_step() > before


def test_a_full_disk_of_the_leader_loses_nothing(fleet: ComposeFleet, tmp_path: Path) -> None:
    fleet.wait_whole()
    before = fleet.global_step()
    scenario = tmp_path / "disk-full.toml"
    scenario.write_text(FULL)
    since = run("date", "--utc", "+%FT%TZ").strip()
    result = fleet.strike(str(scenario), tmp_path / "result")
    assert result["verdict"] == "passed"
    assert result["uptime"] == 1.0
    assert (result["rounds_lost"], result["leader_changes"]) == (0, 1)
    assert all(x is not None for x in result["recovery_s"].values())
    assert fleet.global_step() > before
    logs = fleet.compose("logs", "--since", since, "--no-color", "synchronizer", "standby")
    assert "DISK_FULL" in logs, "the leader has felt it"
    fleet.wait_whole()
