"""Real fleets whose learners train through relays."""

import json
import sys
from contextlib import ExitStack, closing, suppress
from pathlib import Path

import pytest
from safetensors.numpy import load_file

from benchmarks.harness.process import Process, environment, wait_while_running
from decoupled_diloco.errors import EXIT_TERMINATED, DilocoError
from decoupled_diloco.security.identity import Role
from diloco_fleet.admin.status import StatusClient, find_leader
from diloco_fleet.local.plan import make_plan
from diloco_fleet.local.prepare import write_run
from diloco_fleet.local.settings import resolve
from diloco_fleet.local.standby import write_standby
from diloco_fleet.report.lineage import count_lost_rounds
from diloco_fleet.report.records import read_metrics
from diloco_fleet.run_files import RunFiles
from tests.support.fleet.harness import Fleet, run_command, small
from tests.support.fleet.replaying import assert_replays
from tests.support.fleet.view import pids_naming
from tests.support.tls_files import Authority

pytestmark = pytest.mark.integration

SCRIPT = Path(__file__).parents[1] / "support" / "fleet" / "wide_island.py"


@pytest.mark.release
def test_run_with_sites_outlives_a_relay_and_replays_bit_for_bit(tmp_path):
    def sums_of(site):
        return next((x["sites"][site][0] for x in reversed(fleet.rounds())), 0)

    flags = ["--sites", "2", "--learners", "4", "--quorum", "4", "--global-steps", "0"]
    flags += ["--error-feedback", "--pace", "0.2"]
    with closing(Fleet(tmp_path, *flags, settings=small(4))) as fleet:
        fleet.wait_until(lambda: sums_of("site-0") and sums_of("site-1") > 1, "sums of both sites")
        killed_at = fleet.kill("relay-1")
        fleet.wait_until(lambda: len(fleet.synchronizer_lines("relay")) == 4, "the relay's return")
        before = fleet.wait_for_rounds(1)[-1]["sites"]["site-1"][0]
        fleet.wait_until(lambda: sums_of("site-1") > before + 1, "sums of the new relay")
        sites = {x["name"]: x["learners"] for x in fleet.status()["sites"]}
        assert sites == {"site-0": ["learner-0", "learner-1"], "site-1": ["learner-2", "learner-3"]}
        rounds = fleet.rounds()
        fleet.interrupt()
        fleet.wait()

        assert [x["global_step"] for x in rounds] == list(range(1, len(rounds) + 1))
        assert all(len(x["contributors"]) == 4 for x in rounds if x["time"] > killed_at)
        report = fleet.report()
        assert (report["rounds_lost"], report["restarts_by_process"]) == (0, {"relay-1": 1})
        assert {x["name"]: x["learners"] for x in report["sites"]} == sites
        assert 0 < report["sites"][0]["bytes_up"] < 0.4 * report["bytes_up"]
        relays = [x for x in fleet.state().processes if x.name.startswith("relay")]
        assert [x.exit_code for x in relays] == [EXIT_TERMINATED] * 2
        assert_replays(fleet, until=len(rounds))


def start_with_tls(stack, authority, spec, command):
    """Starts a process of ``diloco run``, which itself has no TLS, with a certificate."""
    principals = {"learner": (Role.LEARNER, spec.name), "relay": (Role.RELAY, "site-0")}
    role, name = principals.get(spec.name.partition("-")[0], (Role.SYNCHRONIZER, spec.name))
    cert, key = authority.write(authority.pair(role, name), spec.name)
    files = {"DILOCO_TLS_CERT": cert, "DILOCO_TLS_KEY": key, "DILOCO_TLS_CA": authority.ca}
    process = Process(stack, command, spec.log, {**spec.environment, **files}, cwd=spec.log.parent)
    if role is Role.LEARNER:
        stack.callback(process.stop)  # Its ranks are not in its process group.
    return process


@pytest.mark.release
def test_island_and_single_process_share_a_relay_through_a_failover_with_tls(tmp_path):
    def leader_with_sums(term):
        with suppress(DilocoError):
            if (seen := find_leader(client.look())) is not None and seen.term >= term:
                has_standby = any(x.in_sync for x in seen.status.replication.replicas)
                has_sums = any(x.num_sums >= 3 for x in seen.status.sites)
                return seen if has_sums and (has_standby or term > 1) else None
        return None

    flags = {"num_learners": 2, "quorum": 2, "num_fragments": 3, "sync_interval": 6, "sites": 1}
    flags |= {"shards": 2, "standby": True, "total_global_steps": 45, "device": "cpu"}
    flags |= {"recipe": "fast", "command": (sys.executable, str(SCRIPT))}
    files, authority = RunFiles(tmp_path / "run"), Authority(tmp_path)
    resolved = resolve(flags, {}, None, default_run_id="run")
    files.root.mkdir()
    plan = make_plan(resolved, files, environment())
    write_run(files, resolved)
    write_standby(files, plan.redis)
    files.logs.mkdir(exist_ok=True)
    shards = [x for group in plan.shards.values() for x in group]
    specs = [plan.redis.process, *shards, *plan.synchronizers, *plan.relays, *plan.learners]
    torchrun = (sys.executable, "-m", "torch.distributed.run", "--nproc-per-node", "2", str(SCRIPT))
    with ExitStack() as stack:
        processes = {
            x.name: start_with_tls(
                stack, authority, x, torchrun if x.name == "learner-0" else x.command
            )
            for x in specs
        }
        client = StatusClient(plan.address, authority.security(Role.OPERATOR, "test"))
        stack.callback(client.close)
        learners = [processes[x.name] for x in plan.learners]
        first = wait_while_running(learners, lambda: leader_with_sums(1), "sums and a standby")
        processes[plan.synchronizer_at(first.address)].kill()
        wait_while_running(
            learners, lambda: leader_with_sums(first.term + 1), "the new leader's sums"
        )
        for learner in learners:
            learner.finish()
    metrics = read_metrics(files.metrics)
    assert (metrics.rounds[-1].global_step, count_lost_rounds(metrics)) == (45, 0)
    island, single = (load_file(files.logs / f"{x.name}.safetensors") for x in plan.learners)
    assert all(x.any() and (x == single[name]).all() for name, x in island.items())


@pytest.mark.release
def test_relay_kill_scenario_passes(tmp_path):
    out = tmp_path / "out"
    arguments = ("chaos", "run", "relay-kill", "--short", "--out", str(out))
    done = run_command("diloco_fleet.cli", *arguments, timeout_s=280)
    assert done.returncode == 0, done.stdout + done.stderr
    assert json.loads((out / "chaos.json").read_text())["restarts"] == 1
    assert all(num_sums for num_sums, *_ in read_metrics(out / "metrics").rounds[-1].sites.values())
    assert not set(pids_naming(str(out)))
