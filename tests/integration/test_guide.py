"""The commands of docs/guide.md run as written, with CPUs for GPUs and one machine for all."""

from __future__ import annotations

import contextlib
import json
import re
from pathlib import Path

import pytest
import torch
import yaml
from safetensors.torch import load_model

from diloco_fleet.plan import free_ports
from examples.pretrain import Transformer
from tests.support.documents import ROOT, blocks, run_shell, started_shell
from tests.support.programs import require

pytestmark = pytest.mark.release

GUIDE = (ROOT / "docs/guide.md").read_text(encoding="utf-8")
LEARNED = 4.0
"""A held-out loss in nats per byte. Guessing gives 5.55."""


def block_with(words: str, text: str = GUIDE) -> str:
    [block] = [x for x in blocks(text, "sh") if words in x]
    return block


def losses_in(printed: str) -> list[float]:
    return [float(x) for x in re.findall(r"held-out loss ([\d.]+) after", printed)]


def two_nodes() -> list[tuple[str, dict[str, str]]]:
    """Returns each node's `export` line, and the variables that put both on this machine."""
    line = block_with("export PET_NNODES").replace("node-0", "127.0.0.1")
    line = line.replace("PET_NPROC_PER_NODE=8", "PET_NPROC_PER_NODE=1")
    port = {"PET_MASTER_PORT": str(free_ports(0)[0])}
    return [(line.replace("PET_NODE_RANK=0", f"PET_NODE_RANK={rank}"), port) for rank in range(2)]


@pytest.fixture
def clone(tmp_path: Path) -> Path:
    for name in ("examples", "k8s"):
        (tmp_path / name).symlink_to(ROOT / name)
    return tmp_path


def test_one_job_and_two_islands_both_learn(clone):
    printed = run_shell(block_with("--alone"), clone)
    alone, split = losses_in(printed)
    assert max(alone, split) < LEARNED
    assert re.findall(r"(?m)^\| (participation|measured H) \| \d", printed) == [
        "participation",
        "measured H",
    ]


def test_the_readme_trains_two_islands(clone):
    block = block_with("make test-gpu", (ROOT / "README.md").read_text(encoding="utf-8"))
    run_shell(block.partition("\n")[2], clone)
    [run] = clone.glob("runs/*/report.json")
    report = json.loads(run.read_text())
    assert (report["outcome"], report["restarts"]) == ("complete", 0)
    assert report["training_loss_last"] < report["training_loss_first"]


def test_the_planned_values_render_for_the_hub_and_both_sites(clone):
    require("helm", "install it")
    run_shell(block_with("diloco plan"), clone)
    (clone / "run.yaml").write_text(blocks(GUIDE, "yaml")[0])
    render = block_with("helm install").replace("helm install", "helm template")
    run_shell(f"exec > manifests.yaml\n{render}", clone)
    printed = (clone / "manifests.yaml").read_text()
    jobs = [x for x in yaml.safe_load_all(printed) if x and x["kind"] == "Job"]
    islands = [x["spec"] for x in jobs if x["metadata"]["name"].startswith("learner")]
    assert [x["parallelism"] for x in islands] == [2, 2]
    assert re.search(r"DILOCO_RECIPE: \"?fast", printed)


def test_two_nodes_pass_the_check_of_an_island(clone):
    doctor = block_with("doctor --island").partition("\n")[0]
    with contextlib.ExitStack() as stack:
        nodes = [
            stack.enter_context(started_shell(line + doctor, clone, **port))
            for line, port in two_nodes()
        ]
        assert all("collective" in finish() for finish in nodes)


def test_two_sites_train_over_tls_and_the_model_is_exported(clone):
    """One site has two nodes, and the other is started as for a rehearsal."""
    port = str(free_ports(0)[0])
    hub, east, watch = (
        block_with(words).replace("50051", port)
        for words in ("diloco-synchronizer serve", "diloco-learner train", "diloco status")
    )
    issue, _, serve = hub.partition("\n")
    run_shell(issue, clone, HUB="localhost")
    rehearsal = re.search(r"give each site `(PET_[^`]*)`", GUIDE)[1]
    west = f"export {rehearsal}\n" + east.replace("east-0", "west-0")
    with contextlib.ExitStack() as stack:

        def start(commands, **variables):
            return stack.enter_context(started_shell(commands, clone, HUB="localhost", **variables))

        start(serve)
        nodes = [*(start(line + east, **port) for line, port in two_nodes()), start(west)]
        east_loss, west_loss = losses_in("".join(finish() for finish in nodes))
        status = start(watch)()
    assert east_loss == west_loss < LEARNED
    assert "east-0" in status
    assert "west-0" in status
    model = Transformer(32, 4, 32)
    load_model(model, clone / "model/model.safetensors")
    assert model(torch.tensor([list(b"the value of the expression is th")])) < LEARNED
