"""The documents' lines for a loop of one's own are lines that run."""

from __future__ import annotations

import contextlib
import os
import re
import shutil
import signal
import socket
import subprocess
import sys
from pathlib import Path

import pytest
import torch
from learner_kit import descend, make_model
from safetensors.torch import load_model
from served_synchronizer import served
from torch import nn

import learner_client
from learner_client import Learner

ROOT = Path(__file__).parents[2]
README, LOOP, TUTORIAL, FAQ = (
    (ROOT / name).read_text(encoding="utf-8")
    for name in ("README.md", "docs/training-loop.md", "docs/tutorials/own-model.md", "docs/faq.md")
)


def blocks(text: str, language: str = "python") -> list[str]:
    return re.findall(rf"```{language}\n(.*?)```", text, re.DOTALL)


@pytest.fixture
def port():
    """Bound and not listening: a server may take it by number, and nobody gets it by chance."""
    with socket.socket() as holder:
        holder.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        holder.bind(("127.0.0.1", 0))
        yield holder.getsockname()[1]


def run_shell(commands: str, folder: Path) -> str:
    """Runs commands as in an activated environment; none of them may fail."""
    path = f"{Path(sys.executable).parent}:{os.environ['PATH']}"
    with (folder / "output").open("w") as output:
        shell = subprocess.Popen(
            ["bash", "-ec", commands],
            cwd=folder,
            env=os.environ | {"PATH": path},
            stdout=output,
            stderr=output,
            start_new_session=True,
        )
    with contextlib.suppress(subprocess.TimeoutExpired):
        shell.wait(240)
    with contextlib.suppress(ProcessLookupError):
        os.killpg(shell.pid, signal.SIGKILL)
    said = (folder / "output").read_text()
    assert shell.wait() == 0, said
    return said


@pytest.mark.integration
def test_fifteen_lines_of_the_readme_train_one_model_in_a_fleet_of_two(tmp_path, port):
    [script] = blocks(README)
    [commands] = [block for block in blocks(README, "sh") if "train.py" in block]
    assert len([line for line in script.splitlines() if line]) <= 15
    (tmp_path / "train.py").write_text(script)
    shutil.copy(ROOT / "LICENSE", tmp_path)
    said = run_shell(commands.replace("50051", str(port)), tmp_path)
    assert said.count("has the fleet's model of global step") == 2, said
    assert (tmp_path / "a.safetensors").read_bytes() == (tmp_path / "b.safetensors").read_bytes()
    model = eval(re.search(r"(?m)^model = (.*)", script)[1], {"nn": nn})
    load_model(model, tmp_path / "a.safetensors")
    text = torch.tensor(list((ROOT / "LICENSE").read_bytes())).unfold(0, 9, 1)
    is_right = model(text[:, :8]).argmax(1) == text[:, 8]
    assert is_right.sum() > text[:, 8].bincount().max(), "better than the most frequent byte"


@pytest.mark.parametrize("number", range(3), ids=["hook", "call", "local"])
def test_the_loops_of_the_reference_count_every_step(number):
    model = make_model()
    optimizer = torch.optim.AdamW(model.parameters())
    names = {"model": model, "optimizer": optimizer, "loader": iter(torch.ones(3, 4))}
    with served() as running:
        names |= {"address": running.address, "train_step": lambda _: descend(model, optimizer)}
        exec(blocks(LOOP)[number], names)
    assert names["learner"].local_step == 3


def test_a_learner_that_survives_everything_is_made_as_the_reference_says():
    [block] = blocks(LOOP)[3:]
    model = make_model()
    optimizer = torch.optim.AdamW(model.parameters())
    descend(model, optimizer)
    names = {"model": model, "optimizer": optimizer, "num_batches": 7}
    exec(block, names)
    assert isinstance(names["learner"], Learner)
    assert names["inner_state"].capture()


def test_the_script_of_the_tutorial_trains_to_the_end_of_its_schedule(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(sys, "argv", ["own.py", "local", "a", str(ROOT / "LICENSE"), "5"])
    torch.manual_seed(0)
    names = {}
    exec(blocks(TUTORIAL)[0], names)
    assert names["loss"] < 4.5
    assert names["optimizer"].param_groups[0]["lr"] == pytest.approx(0)
    assert (tmp_path / "a.safetensors").is_file()


def test_what_the_documents_call_is_there():
    text = README + LOOP + TUTORIAL + FAQ
    for name in re.findall(r"`([a-z_]+)\(", text):
        assert hasattr(learner_client, name), name
    for name in re.findall(r"\blearner\.([a-z_]+)", text):
        assert hasattr(Learner, name), name
