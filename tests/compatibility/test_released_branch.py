"""A release's branch opens and resumes, and a new branch begins at a release's snapshot."""

import pytest
from safetensors.torch import load_file

from tests.compatibility import stored
from tests.compatibility.versions import (
    NEWEST_WITH_RUN,
    TODAY,
    in_ci,
    recorded,
    releases_from,
    unpack,
)
from tests.support.fleet.command_line import output_of
from tests.support.fleet.view import read_lines
from tests.support.synchronizer.recipe_choices import choose, listing

BRANCHING = releases_from("0.4.0", NEWEST_WITH_RUN)


def exported(source, out) -> dict[str, str]:
    output_of("export", source, "--out", out)
    return stored.digests(load_file(out / "model.safetensors"))


@pytest.mark.parametrize("release", BRANCHING)
def test_branch_holds_its_own_model_and_its_parents_snapshot(release, readings, tmp_path):
    run = tmp_path / "branch"
    own = unpack(recorded(release) / "branch.tar.xz", run)
    [snapshot] = (run / "snapshots").iterdir()
    assert exported(run, tmp_path / "last") == own["weights"]
    assert exported(snapshot, tmp_path / "first") == readings["snapshot"]["weights"]


@pytest.mark.release
@pytest.mark.parametrize("release", BRANCHING)
def test_branch_resumes_with_the_optimizer_state_of_its_parent(release, tmp_path):
    run = tmp_path / "branch"
    unpack(recorded(release) / "branch.tar.xz", run)
    resume = ("run", "--resume", "--run-dir", run, "--snapshot", "latest", "--global-steps", 24)
    TODAY.run("diloco_fleet.cli", *resume, folder=tmp_path)
    assert stored.read_export(run)["metadata"]["global_step"] == 24
    lines = read_lines(run / "metrics/learner-0.jsonl")
    assert [x["source"] for x in lines if x["kind"] == "recovered"] == ["snapshot"]


@pytest.mark.integration
@pytest.mark.parametrize("release", in_ci(NEWEST_WITH_RUN, last=NEWEST_WITH_RUN))
def test_new_branch_begins_with_the_model_of_a_released_snapshot(release, readings, tmp_path):
    parent = recorded(release) / "finished/snapshots"
    own = ("--store", "store", "--snapshots", "snapshots", "--run-id", "branch")
    TODAY.run("synchronizer_server.cli", "restore", *own, "--branch-from", parent, folder=tmp_path)
    assert exported(tmp_path / "store", tmp_path / "model") == readings["snapshot"]["weights"]
    # The chart and Compose start the branch with this file.
    assert choose(tmp_path / "store", listing(tmp_path, run_id="branch")).run.data_mode == "shards"
