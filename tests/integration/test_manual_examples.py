"""The example at the top of each page of the manual runs as written.

test_guide.py has those that need the guide's fleet, and test_readme_loop.py the plain loops.
"""

import json
import re
from pathlib import Path

import pytest

from tests.support.documents import ROOT, blocks, page, run_shell
from tests.support.programs import require

pytestmark = pytest.mark.release

README = (ROOT / "README.md").read_text(encoding="utf-8")
LOOP_SETUP = """
import torch

model, data = torch.nn.Sequential(torch.nn.Linear(4, 4), torch.nn.Linear(4, 4)), torch.rand(4096, 4)
if torch.distributed.is_torchelastic_launched():
    torch.distributed.init_process_group("gloo")
    model = torch.nn.parallel.DistributedDataParallel(model)
optimizer = torch.optim.AdamW(model.parameters())

def train_step(batch):
    optimizer.zero_grad()
    model(batch).square().mean().backward()
    optimizer.step()
"""


@pytest.fixture
def clone(tmp_path: Path) -> Path:
    for name in ("examples", "k8s", "LICENSE"):
        (tmp_path / name).symlink_to(ROOT / name)
    (tmp_path / "train.py").write_text(blocks(README)[0])
    return tmp_path


def opening(name: str) -> str:
    return blocks(page(name), "sh")[0]


def assert_complete(clone: Path, name: str = "*") -> None:
    [path] = clone.glob(f"runs/{name}/report.json")
    report = json.loads(path.read_text())
    assert (report["outcome"], report["rounds_lost"]) == ("complete", 0)


@pytest.mark.parametrize(
    "name",
    [
        *("launching", "models", "outer-optimizers", "sites", "tapes"),
        pytest.param("redis", marks=pytest.mark.redis),
    ],
)
def test_the_first_fleet_of_a_page_completes(clone, name):
    run_shell(opening(name), clone)
    assert_complete(clone)


@pytest.mark.parametrize(
    ("name", "expected"),
    [
        ("concepts", "merged"),
        ("scale-out", "shard"),
        ("security", "ada"),
        pytest.param("protocol", "complete at global step 48", marks=pytest.mark.release),
    ],
)
def test_the_first_commands_of_a_page_succeed(clone, name, expected):
    assert expected in run_shell(opening(name), clone)


def test_the_first_install_of_the_chart_renders(clone):
    require("helm", "install it")
    assert "learner-3" in run_shell(opening("helm").replace("install", "template"), clone)


def test_the_pages_on_faults_begin_with_the_experiment_of_the_readme():
    """test_readme_loop.py runs it."""
    for name in ("chaos", "resilience"):
        assert opening(name).strip() in README


@pytest.mark.timeout(600)
def test_the_tutorial_trains_on_one_machine_and_compares_the_runs(clone):
    """test_joined_sites.py runs the section on three machines."""
    tour = clone / "tour"
    train, compare, *_ = blocks(page("getting-started"), "sh")
    assert "Healthy: the run is complete" in run_shell(train, clone)
    first, second = (x.read_bytes() for x in tour.glob("learner-*.safetensors"))
    assert first == second

    printed = run_shell(compare, tour)
    for name in ("first", "every-6", "every-48"):
        assert_complete(tour, name)
    assert re.search(r"sync_interval\D+12\D+6\D+48", printed), printed
    assert (tour / "compare.png").is_file()


def test_a_run_is_resumed_branched_and_exported(clone):
    [branch] = [x for x in blocks(page("checkpoints"), "sh") if "--branch-from runs/" in x]
    run_shell(opening("checkpoints") + branch, clone)
    assert_complete(clone, "tuned")
    (clone / "runs/first").symlink_to("main")
    model = re.search(r"(?m)^model = .*", README)[0]
    script = ["from torch import nn", model, *blocks(page("export")), "assert global_step == 90"]
    (clone / "load.py").write_text("\n".join(script))
    run_shell(opening("export") + "python load.py", clone)
    assert (clone / "model/model.safetensors").is_file()


@pytest.mark.parametrize(
    ("name", "launch"),
    [
        ("islands", "-- torchrun --nproc-per-node 2"),
        ("training-loop", "--data-mode leases -- python"),
    ],
)
def test_the_loops_that_split_their_data_complete_a_run(clone, name, launch):
    [loop] = [x for x in blocks(page(name)) if "DataLoader(" in x and "train_step" in x]
    (clone / "loop.py").write_text(LOOP_SETUP + loop)
    run_shell(f"diloco run --learners 1 --global-steps 8 {launch} loop.py", clone)
    assert_complete(clone)
