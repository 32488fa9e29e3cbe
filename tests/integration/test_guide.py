"""The commands of the guide, of a start by hand and of the runbook run as written, on CPUs."""

import contextlib
import json
import re
from pathlib import Path

import pytest
import torch
from safetensors.torch import load_model

from benchmarks.harness.polling import wait_for
from diloco_fleet.local.plan import free_ports
from examples.pretrain import Transformer
from tests.support.documents import ROOT, blocks, page, run_shell, started_shell

pytestmark = pytest.mark.release

GUIDE = (ROOT / "docs/guide.md").read_text(encoding="utf-8")
LEARNED = 4.0
"""A held-out loss in nats per byte. Guessing gives 5.55."""


def block_with(words: str, text: str = GUIDE) -> str:
    [block] = [x for x in blocks(text, "sh") if words in x]
    return block


def on_free_ports(*texts: str) -> list[str]:
    grpc, http = map(str, free_ports(0, 0))
    return [x.replace(":50051", f":{grpc}").replace(":8080", f":{http}") for x in texts]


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
    for name in ("examples", "k8s", "LICENSE"):
        (tmp_path / name).symlink_to(ROOT / name)
    return tmp_path


def test_one_job_and_two_islands_both_learn(clone):
    printed = run_shell(block_with("--alone"), clone)
    alone, split = map(float, re.findall(r"held-out loss at the end +(\S+) +(\S+)", printed)[0])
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


def test_the_plan_prints_the_lines_that_the_guide_shows(clone):
    printed = run_shell(block_with("diloco plan"), clone)
    [shown] = blocks(GUIDE, "text")
    assert set(shown.splitlines()) <= set(printed.splitlines())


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
    export = "diloco export $HUB:50051 --out model"
    by_hand, runbook, export = on_free_ports(page("launching"), page("operations"), export)
    hub, east = (
        block_with(words, by_hand)
        for words in ("diloco-synchronizer serve", "diloco-learner train")
    )
    watch = block_with("diloco status $HUB", runbook) + export
    issue, _, serve = hub.partition("\n")
    run_shell(issue, clone, HUB="localhost")
    rehearsal = re.search(r"`(PET_STANDALONE[^`]*)`", by_hand)[1]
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


@pytest.mark.timeout(600)
def test_the_tasks_of_the_runbook_work_on_a_fleet_that_was_started_by_hand(clone):
    pages = (page(x) for x in ("launching", "operations", "upgrading"))
    by_hand, runbook, upgrading = on_free_ports(*pages)
    issue, _, serve = block_with("diloco-synchronizer serve", by_hand).partition("\n")
    serve = serve.replace("200k", "20M").replace(
        "--store", "--snapshot-every 100 --keep-snapshots 1000 --store"
    )
    as_hub = serve.partition("diloco-synchronizer")[0]
    show = block_with("diloco status $HUB", runbook)
    as_operator = show.partition("diloco status")[0]
    variables = {"HUB": "localhost", "PET_STANDALONE": "1", "PET_NPROC_PER_NODE": "1"}
    (clone / "held_out.py").write_text(blocks(runbook)[0])

    def start(stack, commands):
        return stack.enter_context(started_shell(commands, clone, **variables))

    def site(name):
        return block_with("diloco-learner train", by_hand).replace("east-0", name)

    def operate(commands):
        return run_shell(as_operator + commands, clone, **variables)

    def wait_for_status(pattern):
        ask = f"{show.strip()} || true"  # A synchronizer that is starting does not answer.
        wait_for(lambda: re.search(pattern, operate(ask)), pattern)

    run_shell(issue, clone, **variables)
    with contextlib.ExitStack() as hub, contextlib.ExitStack() as sites:
        start(hub, serve)
        start(sites, site("east-0"))
        west = start(sites, site("west-0").strip() + " || echo exit code $?")
        wait_for((clone / "snapshots/1.100/manifest.json").exists, "the first snapshot")
        operate(block_with("certs issue", runbook))
        start(sites, site("north-0"))
        operate(block_with("diloco drain", runbook))
        assert "exit code 80" in west()
        wait_for_status("north-0 +live")
        operate(blocks(upgrading, "sh")[0])
        hub.close()
        start(hub, as_hub + block_with("--sync-interval", runbook))
        wait_for_status(r"(?s)30(\.0)?M.*north-0 +live")

    operate(block_with("--skip-data", runbook))
    with contextlib.ExitStack() as stack:
        start(stack, serve.replace("20M", "150k"))
        evaluator = start(stack, block_with("held_out.py", runbook))
        [loss] = losses_in(start(stack, site("east-0"))())
        evaluator()
        assert loss < LEARNED
        assert re.search(r"evaluat.*loss", operate(show))
