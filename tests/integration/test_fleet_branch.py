"""`diloco run --branch-from` beside the running parent, for a script and for an island."""

import sys
from contextlib import closing
from pathlib import Path

import pytest

from learner_client import load_training_state
from tests.support.fleet import optimizer_probe
from tests.support.fleet.harness import Fleet, assert_refused, diloco
from tests.support.fleet.island_script import ISLAND

pytestmark = pytest.mark.integration

SETTINGS = "[run]\nrecipe = 'fast'\nnum_fragments = 3\nsync_interval = 6\n[fleet]\npace = 0.02\n"
SCRIPT = """
import torch
from learner_client import Learner

model = torch.nn.Sequential(*[torch.nn.Linear(7, 7) for _ in range(3)])
optimizer = torch.optim.AdamW(model.parameters())
data = torch.randn(100, 8, 7)  # before the join, which restores the generator
with Learner(model, optimizer, tokens_per_step=8) as learner:
    for batch in learner.batches(data):
        optimizer.zero_grad()
        model(batch).square().mean().backward()
        optimizer.step()
"""
SEED = "import os, torch; torch.manual_seed(int(os.environ['DILOCO_LEARNER_ID'][-1]))"
TORCHRUN = ("-m", "torch.distributed.run", "--nproc-per-node", "2")


def contents(folder):
    """Not the ctime, which the parent changes when it prunes its store's links to these files."""
    return {x: (x.read_bytes(), x.stat().st_mtime_ns) for x in folder.rglob("*") if x.is_file()}


@pytest.mark.parametrize(
    "launcher", [(), pytest.param(TORCHRUN, marks=pytest.mark.release)], ids=["script", "island"]
)
def test_a_branch_inherits_settings_and_state_and_leaves_its_parent_alone(tmp_path, launcher):
    for name in ("main", "branch", "states"):
        (tmp_path / name).mkdir()
    # The parent trains for an unknown time, and the end of its data would add a warning.
    source = (ISLAND if launcher else SCRIPT).replace("randn(100,", "randn(10_000,")
    (script := tmp_path / "train.py").write_text(SEED + source)
    command = (sys.executable, *launcher, optimizer_probe.__file__, tmp_path / "states", script)
    flags = ("--learners=1", "--global-steps=0", "--snapshot-every=0", "--", *map(str, command))
    with closing(Fleet(tmp_path / "main", *flags, settings=SETTINGS)) as main:
        main.wait_for_rounds(6)
        assert diloco("snapshot", "--run-dir", str(main.files.root)).returncode == 0
        (snapshot,), before = main.files.snapshots.iterdir(), contents(main.files.snapshots)
        of_parent = set((tmp_path / "states").iterdir())
        end = int(snapshot.suffix[1:]) + 12
        flags = ("--branch-from", str(main.files.root), "--global-steps", str(end))
        larger = ("--learners", "2", "--quorum", "2")
        with closing(Fleet(tmp_path / "branch", *flags, *larger, settings="")) as branch:
            assert branch.wait() == 0, branch.text()
            assert [x["global_step"] for x in branch.rounds()] == list(range(end - 11, end + 1))
            warned = {x["reason"] for x in branch.synchronizer_lines("warning")}
            assert warned <= {"DATA_NOT_RESUMED"}, "a further learner repeats no data"
            assert any(branch.files.snapshots.glob(f"*.{end}/manifest.json")), "the final one"
        main.wait_for_rounds(2)
        assert contents(main.files.snapshots) == before
    local_step = int(load_training_state(snapshot / "learner-0.safetensors").learner["local_step"])
    ranks = range(2 if launcher else 1)
    for rank in ranks:
        (theirs,) = (x for x in of_parent if x.name.startswith(f"learner-0.{rank}."))
        ours = set((tmp_path / "states").glob(f"learner-*.{rank}.*")) - of_parent
        first = {x.name.partition(".")[0]: first_line(x) for x in ours}
        assert first["learner-0"] == theirs.read_text().splitlines()[local_step]
        assert int(first["learner-1"].split()[0]) >= local_step

    again = ("run", "--run-dir", str(tmp_path / "short"), *flags[:-1], "3")
    assert_refused(diloco(*again), "CONFIG_CONFLICT", "--global-steps")


def first_line(path: Path) -> str:
    return path.read_text().partition("\n")[0]


@pytest.mark.release
def test_a_branch_of_the_shipped_trainer_changes_its_data_size_and_standby(tmp_path):
    for name in ("main", "branch"):
        (tmp_path / name).mkdir()
    (text := tmp_path / "other.txt").write_text("Another text, for a cool-down. " * 4000)
    flags = ("--learners", "2", "--global-steps", "24", "--snapshot-every", "16")
    with closing(Fleet(tmp_path / "main", *flags, "--data-mode", "leases")) as main:
        assert main.wait() == 0, main.text()
    flags = ("--branch-from", str(main.files.root), "--snapshot", "16", "--data", str(text))
    flags += ("--learners", "1", "--global-steps", "40", "--data-mode", "shards")
    with closing(Fleet(tmp_path / "branch", *flags, settings="", standby=True)) as branch:
        assert branch.wait() == 0, branch.text()
        assert branch.rounds()[0]["global_step"] == 17
        assert [x["source"] for x in branch.lines("learner-0", "recovered")] == ["snapshot"]
