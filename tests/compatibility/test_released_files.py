"""Files that the released commit wrote open today, with the values that it read from them."""

from __future__ import annotations

import json
import platform
import shutil
from http import HTTPStatus
from pathlib import Path
from urllib.request import ProxyHandler, build_opener

import pytest
import torch
from click.testing import CliRunner
from safetensors.torch import load_file

from diloco_fleet.cli import diloco
from learner_client.integrations.dcp import load_checkpoint
from tests.compatibility import stored
from tests.compatibility.versions import PATIENCE_S, RECORDED, TODAY

READINGS = json.loads((RECORDED / "readings.json").read_text())
SURFACE = json.loads((RECORDED / "surface.json").read_text())
RUNS = list(READINGS["replay"])

same_kernels = pytest.mark.skipif(
    [platform.machine(), torch.__version__] != READINGS["platform"],
    reason=f"the tapes replay bit for bit only with {READINGS['platform']}",
)


def copy_of(name: str, folder: Path) -> Path:
    return shutil.copytree(RECORDED / name, folder / name)


def output_of(*arguments: object) -> str:
    result = CliRunner().invoke(diloco, list(map(str, arguments)), catch_exceptions=False)
    assert result.exit_code == 0, result.output
    return result.output


@pytest.fixture(scope="module")
def served(tmp_path_factory):
    """Today's synchronizer on the released store: its HTTP URL and what it publishes."""
    run = copy_of("finished", tmp_path_factory.mktemp("released"))
    with stored.serving(TODAY, run) as (address, url):
        yield url, stored.read_published(run, address)


def test_store_publishes_the_same_model(served):
    _, published = served
    assert published == READINGS["store"]
    assert published["weights"] == READINGS["export"]["weights"]


def test_http_routes_answer_and_status_keeps_its_keys(served):
    url, _ = served
    opener = build_opener(ProxyHandler({}))
    for route in SURFACE["routes"]:
        with opener.open(url + route, timeout=PATIENCE_S) as response:
            assert response.status == HTTPStatus.OK, route
    with opener.open(url + "/status.json", timeout=PATIENCE_S) as response:
        assert not set(SURFACE["status_keys"]) - set(json.load(response))


@pytest.mark.integration
def test_snapshot_restores_the_same_model(tmp_path):
    run = copy_of("finished", tmp_path)
    stored.restore_snapshot(TODAY, run)
    with stored.serving(TODAY, run) as (address, _):
        assert stored.read_published(run, address) == READINGS["snapshot"] != READINGS["store"]


@pytest.mark.parametrize("name", READINGS["checkpoints"])
def test_learner_checkpoint_has_the_same_state(name):
    assert stored.read_checkpoint(RECORDED / "finished" / name) == READINGS["checkpoints"][name]


def test_distributed_checkpoint_restores_model_optimizer_and_learner():
    model, optimizer, learner = stored.small_loop()
    load_checkpoint(RECORDED / "dcp", model, optimizer, learner=learner)
    with learner:
        assert stored.read_loop(model, optimizer, learner) == READINGS["dcp"]


@pytest.mark.parametrize(
    ("source", "reading"), [(".", "store"), ("store", "store"), ("snapshots/1.12", "snapshot")]
)
def test_run_store_and_snapshot_export_the_same_model(source, reading, tmp_path):
    output_of("export", RECORDED / "finished" / source, "--out", tmp_path)
    assert stored.digests(load_file(tmp_path / "model.safetensors")) == READINGS[reading]["weights"]


def test_export_has_the_same_model():
    assert stored.read_export(RECORDED / "finished") == READINGS["export"]


@pytest.mark.parametrize("name", RUNS)
def test_full_tape_gives_the_same_decisions(name, tmp_path):
    """A tape of level ``full`` stores the class and field names of events and effects."""
    assert "the same decisions" in output_of("replay", copy_of(name, tmp_path), "--decisions")


@same_kernels
@pytest.mark.parametrize("name", RUNS)
def test_tape_replays_bit_for_bit_on_its_corpus(name, tmp_path):
    assert stored.replay_hash(TODAY, copy_of(name, tmp_path)) == READINGS["replay"][name]


@same_kernels
@pytest.mark.integration
@pytest.mark.parametrize("start", [(), ("--snapshot", "latest")], ids=["store", "snapshot"])
def test_run_resumes_with_all_of_its_state(start, tmp_path):
    """The replay computes momentum and inner state anew, so it matches only if they were loaded."""
    run = copy_of("finished", tmp_path)
    resume = ("run", "--resume", "--run-dir", run, "--global-steps", 32, *start)
    TODAY.run("diloco_fleet.cli", *resume, folder=tmp_path)
    assert stored.read_export(run)["metadata"]["global_step"] == 32
    assert stored.replay_hash(TODAY, run) != READINGS["replay"]["finished"]
    stats = json.loads(output_of("tape", "stats", run, "--json"))
    assert stats["recoveries"]["checkpoint"] == (2 if start else 1), "learner-1 has none of its own"
