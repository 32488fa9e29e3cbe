"""Real islands that are submitted as in docs/launching.md, with TLS between the hosts."""

import re
from pathlib import Path

import pytest

from benchmarks.harness.polling import wait_for
from tests.deploy.slurm.cluster import JOB_SCRIPT, NODES, Job, sbatch
from tests.support.clusters.host import run

pytestmark = pytest.mark.release

SCRIPT = Path(__file__).with_name("train.py")
SERVE = """diloco-synchronizer serve --address 0.0.0.0:50051 --num-learners 2 \
    --total-global-steps 200 --recipe fast --num-fragments 4 --sync-interval 8 \
    --advertise node0:50051"""


def submit(folder: Path, *arguments: str | Path, **variables: str) -> Job:
    small = ("--gpus-per-node=1", "--cpus-per-task=2", "--mem=2G")
    # Only the checkpoint that follows SIGTERM is ever written.
    variables |= {"DILOCO_CHECKPOINT_EVERY_S": "3600"}
    return Job(sbatch(folder, *small, *arguments, **variables) + "_0")


def states(folder: Path, island: str, attempt: int, node: str = "node1") -> list[tuple[int, str]]:
    """The optimizer's steps and digest at the start of an attempt, and after each of its steps."""
    path = folder / f"{island}-0.{attempt}.{node}.states"
    lines = path.read_text().splitlines() if path.exists() else []
    return [(int(num_steps), digest) for num_steps, digest in map(str.split, lines)]


def wait_for_training(folder: Path, attempt: int) -> None:
    def both_train() -> bool:
        assert not [*folder.glob("islands/*/failures-*")]
        return all(len(states(folder, x, attempt)) > 5 for x in "ab")

    wait_for(both_train, "both islands train")


def test_two_islands_keep_their_state_through_a_requeue_and_a_time_limit(folder):
    sbatch(folder, "--nodelist=node0", "--mem=2G", "--output=hub.log", "--wrap", SERVE)
    log = folder / "hub.log"
    printed = wait_for(lambda: log.exists() and re.search(r"diloco join (\S+) --", log.read_text()))
    code = {"DILOCO_JOIN_CODE": printed[1]}
    # Island a never asks a peer, so its state shows whether both nodes saved their last step.
    a = submit(folder, JOB_SCRIPT, SCRIPT, DILOCO_RECOVER="checkpoint", **code)
    b = submit(folder, "--job-name=b", "--nodes=1", "--nodelist=node1", JOB_SCRIPT, SCRIPT, **code)
    wait_for_training(folder, 0)

    run("scontrol", "requeue", f"{a.id},{b.id}")
    wait_for_training(folder, 1)

    # The end is now within the 300 s of --signal. The next attempt needs a longer limit again.
    for job in (a, b):
        run("scontrol", "update", f"JobId={job.id}", "TimeLimit=5")
    wait_for(lambda: a["Restarts"] == b["Restarts"] == "2", "both islands requeue themselves")
    for job in (a, b):
        run("scontrol", "update", f"JobId={job.id}", "TimeLimit=60")
    wait_for_training(folder, 2)

    (folder / "hurry").touch()
    assert [job.end() for job in (a, b)] == [("COMPLETED", 0, 2)] * 2
    assert "complete at global step 200" in (folder / "hub.log").read_text()
    assert not [*folder.glob("islands/*/failures-*")]
    of_peer = {state for attempt in range(3) for state in states(folder, "a", attempt)[1:]}
    for attempt in (1, 2):
        for node in NODES:
            assert states(folder, "a", attempt, node)[0] == states(folder, "a", attempt - 1)[-1]
        assert states(folder, "b", attempt)[0] in {states(folder, "b", attempt - 1)[-1], *of_peer}


def test_a_script_that_cannot_start_on_one_node_fails_the_job_without_a_requeue(folder):
    """Rank 0 then waits for its peer until the process group's timeout of 30 minutes."""
    variables = {
        "DILOCO_ADDRESS": "node0:50051",
        "CERTS": "",
        "DILOCO_INSECURE": "true",
        "DILOCO_STOP_TIMEOUT_S": "1",
    }
    job = submit(folder, JOB_SCRIPT, SCRIPT, "--break-rank-1", **variables)
    assert job.end() == ("FAILED", 64, 0)
    assert "a restart cannot help: ModuleNotFoundError" in (folder / "a-0.log").read_text()
