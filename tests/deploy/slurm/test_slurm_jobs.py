"""The job script's decisions on a real Slurm. A shell script stands in for the launcher."""

import os
import shlex
from pathlib import Path

import pytest

from benchmarks.harness.polling import wait_for
from tests.deploy.slurm.cluster import JOB_SCRIPT, Job, sbatch
from tests.support.clusters.host import run

pytestmark = pytest.mark.release


def submit(folder: Path, launcher: str, *arguments: str | Path, **variables: str) -> str:
    stand_in = folder / "diloco-learner"
    stand_in.write_text(f"#!/bin/bash\n{launcher}\n")
    stand_in.chmod(0o755)
    defaults = {"PATH": f"{folder}:{os.environ['PATH']}", "DILOCO_ADDRESS": "head:50051"}
    return sbatch(folder, *arguments, **defaults | variables)


def test_the_defaults_give_each_node_its_resources_and_rank(folder):
    arguments = ["my train.py", "--name", "it's $HOME", "", "two\nlines in Zürich"]
    job = Job(submit(folder, "env -0 > $SLURMD_NODENAME.env", JOB_SCRIPT, *arguments))
    assert job.end() == ("COMPLETED", 0, 0)
    for rank in range(2):
        lines = (folder / f"node{rank}.env").read_text().split("\0")[:-1]
        variables = dict(line.split("=", 1) for line in lines)
        assert shlex.split(variables["DILOCO_COMMAND"]) == ["torchrun", *arguments]
        expected = {
            "DILOCO_LEARNER_ID": "a-0",
            "PET_NNODES": "2",
            "PET_NODE_RANK": str(rank),
            "PET_NPROC_PER_NODE": "8",
            "PET_MASTER_ADDR": "node0",
            "CUDA_VISIBLE_DEVICES": "0,1,2,3,4,5,6,7",
            "SLURM_CPUS_PER_TASK": "32",
            "SLURM_MEM_PER_NODE": str(256 * 1024),
        }
        assert {name: variables.get(name) for name in expected} == expected


def test_the_gravest_outcome_of_an_islands_nodes_decides_its_end(folder):
    ends = {
        "0 0": ("COMPLETED", 0, 0),
        "64 75": ("FAILED", 64, 0),
        "hang 64": ("FAILED", 64, 0),
        "143 65": ("FAILED", 65, 0),
        "1 143": ("FAILED", 70, 1),
        "0 75": ("FAILED", 70, 1),
        "143 143": ("FAILED", 70, 2),
    }
    for index, codes in enumerate(ends):
        (folder / f"a-{index}.codes").write_text(codes)
    launcher = """
        codes=($(cat $DILOCO_LEARNER_ID.codes))
        [[ ${codes[PET_NODE_RANK]} == hang ]] && sleep 600
        exit ${codes[PET_NODE_RANK]}
    """
    options = (f"--array=0-{len(ends) - 1}", "--gpus-per-node=1", "--cpus-per-task=1", "--mem=1G")
    limits = {"MAX_FAILURES": "2", "MAX_RESTARTS": "2", "DILOCO_STOP_TIMEOUT_S": "0"}
    array = submit(folder, launcher, *options, JOB_SCRIPT, "train.py", **limits)
    assert {codes: Job(f"{array}_{index}").end() for index, codes in enumerate(ends)} == ends


def test_a_slow_save_finishes_after_sigterm_which_requeues_and_scancel_which_does_not(folder):
    launcher = """
        name=${SLURM_RESTART_COUNT:-0}-$PET_NODE_RANK
        trap 'sleep $((PET_NODE_RANK ? 0 : 4)); echo saved >&2; touch saved-$name; exit 143' TERM
        touch started-$name
        sleep 600 & wait
    """
    job = Job(submit(folder, launcher, "--gpus-per-node=0", JOB_SCRIPT, "train.py"))
    wait_for(lambda: len([*folder.glob("started-0-*")]) == 2, "both nodes run")
    run("scancel", "--signal=TERM", job.id)
    wait_for(lambda: len([*folder.glob("started-1-*")]) == 2, "both nodes run again")
    run("scancel", job.id)
    state, _, restarts = job.end()
    assert (state, restarts) == ("CANCELLED", 1)
    assert len([*folder.glob("saved-*")]) == 4


def test_with_min_nodes_a_job_outlives_a_failed_node_and_completes(folder):
    launcher = """
        echo $DILOCO_MIN_NODES > started-$PET_NODE_RANK
        if ((PET_NODE_RANK)); then sleep 600; fi
        until [[ -f failed ]]; do sleep 0.1; done
        sleep 20 # Longer than srun's --wait.
    """
    variables = {"DILOCO_MIN_NODES": "1", "DILOCO_STOP_TIMEOUT_S": "0"}
    job = Job(submit(folder, launcher, "--no-kill", JOB_SCRIPT, "train.py", **variables))
    wait_for(lambda: len([*folder.glob("started-*")]) == 2, "both nodes run")
    run("ip", "link", "set", "node1", "down")
    try:
        run("scontrol", "update", "NodeName=node1", "State=DOWN", "Reason=test")
        (folder / "failed").touch()
        assert job.end() == ("COMPLETED", 0, 0)
    finally:
        run("ip", "link", "set", "node1", "up")
        run("scontrol", "update", "NodeName=node1", "State=RESUME")
    assert (folder / "started-0").read_text() == "1\n"


@pytest.mark.parametrize(
    ("arguments", "variables", "remedy"),
    [
        ((), {}, "name your script"),
        (("train.py",), {"DILOCO_ADDRESS": ""}, "set DILOCO_ADDRESS"),
        (("train.py",), {"PATH": "/usr/bin:/bin"}, "activate your Python environment"),
        (("train.py",), {"MAX_FAILURES": "3.5"}, "MAX_FAILURES is '3.5'"),
    ],
)
def test_a_wrong_submission_fails_at_once_with_the_remedy(folder, arguments, variables, remedy):
    job = Job(submit(folder, "exit 0", JOB_SCRIPT, *arguments, **variables))
    assert job.end() == ("FAILED", 64, 0)
    assert remedy in (folder / "a-0.log").read_text()
