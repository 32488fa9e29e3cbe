"""The training loops in the documentation run as written."""

import json
import re
from pathlib import Path
from pydoc_data.topics import topics

import pytest
import torch
from safetensors.torch import load_model
from torch import nn

import learner_client
from learner_client import Learner
from tests.support.documents import ROOT, blocks, page, run_shell
from tests.support.learner.learner_kit import descend, make_model
from tests.support.learner.published_kit import synchronizer

README, LOOP, TUTORIAL = (
    (ROOT / name).read_text(encoding="utf-8")
    for name in ("README.md", "docs/training-loop.md", "examples/train.py")
)


def readme_commands(folder: Path, *prefixes: str) -> str:
    """Writes the README's script into a folder; returns its commands that begin with a prefix."""
    script = blocks(README)[0]
    assert len([line for line in script.splitlines() if line]) <= 15
    (folder / "train.py").write_text(script)
    [commands] = [block for block in blocks(README, "sh") if "python train.py" in block]
    return "\n".join(line for line in commands.splitlines() if line.startswith(prefixes))


@pytest.mark.integration
def test_the_readme_script_trains_under_diloco_run_and_is_exported(tmp_path):
    printed = run_shell(readme_commands(tmp_path, "diloco run --name", "diloco export"), tmp_path)
    run = tmp_path / "runs/first"
    report = json.loads((run / "report.json").read_text())
    assert (report["outcome"], report["rounds"], report["restarts"]) == ("complete", 60, 0)
    assert report["training_loss_last"] < report["training_loss_first"]
    assert f"diloco export {run} --out" in printed
    assert (run / "loss.png").is_file()
    model = eval(re.search(r"(?m)^model = (.*)", README)[1], {"nn": nn})
    load_model(model, tmp_path / "model/model.safetensors")
    text = torch.tensor(list(Path(torch.__file__).read_bytes())).unfold(0, 9, 1)
    is_right = model(text[:, :8]).argmax(1) == text[:, 8]
    assert is_right.sum() > text[:, 8].bincount().max(), "better than the most frequent byte"


@pytest.mark.release
def test_two_copies_of_the_readme_script_merge_each_sample_once(tmp_path):
    printed = run_shell(readme_commands(tmp_path, "diloco run --learners"), tmp_path)
    [path] = tmp_path.glob("runs/*/report.json")
    report = json.loads(path.read_text())
    assert (report["outcome"], report["restarts"]) == ("complete", 0)
    assert report["training_loss_last"] < report["training_loss_first"]
    num_samples = Path(torch.__file__).stat().st_size - 8
    assert f"{num_samples:,} merged, 0 open; 0 merged twice, 0 skipped" in printed


@pytest.mark.release
@pytest.mark.redis
def test_the_readme_script_passes_leader_kill(tmp_path):
    printed = run_shell(readme_commands(tmp_path, "diloco chaos run leader-kill"), tmp_path)
    [path] = tmp_path.glob("runs/chaos-leader-kill-*/chaos.json")
    result = json.loads(path.read_text())
    assert result["verdict"] == "passed", printed
    assert (result["leader_changes"], result["learners"]) == (1, 3)


@pytest.mark.parametrize(
    ("name", "marker"),
    [
        ("training-loop", "tokens_per_step"),
        ("training-loop", "learner.step("),
        ("automatic", "automatic="),
    ],
)
def test_the_loops_of_the_manual_count_every_step(name, marker, monkeypatch):
    model = make_model()
    optimizer = torch.optim.AdamW(model.parameters())
    names = {"model": model, "optimizer": optimizer, "loader": iter(torch.ones(3, 4))}
    with synchronizer(num_learners=1, epochs=1) as running:
        monkeypatch.setenv("DILOCO_ADDRESS", running.address)
        monkeypatch.setenv("DILOCO_LEARNER_ID", "a")
        names["train_step"] = lambda _: descend(model, optimizer)
        exec(next(block for block in blocks(page(name)) if marker in block), names)
    assert names["learner"].local_step == 3


def test_the_script_of_the_tutorial_trains_to_the_end_of_its_schedule(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr("pydoc_data.topics.topics", {"short": topics["assignment"]})
    torch.manual_seed(0)
    names = {}
    exec(TUTORIAL, names)
    assert names["loss"] < 4.5
    assert names["optimizer"].param_groups[0]["lr"] < 0.01 * names["optimizer"].defaults["lr"]
    assert (tmp_path / "own.safetensors").is_file()


def test_documented_functions_and_learner_members_exist():
    text = README + LOOP + TUTORIAL
    for name in re.findall(r"`([a-z_]+)\(", text):
        assert hasattr(learner_client, name), name
    for name in re.findall(r"\blearner\.([a-z_]+)", text):
        assert hasattr(Learner, name), name
