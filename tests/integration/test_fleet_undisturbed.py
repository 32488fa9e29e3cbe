"""Four learners at equal speeds on a folder of the user's own files, from start to report."""

import json
import math
import pydoc_data.topics
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from tests.support.fleet.harness import Fleet, diloco, small

pytestmark = pytest.mark.integration

GLOBAL_STEPS = 64
SYNC_INTERVAL = 16
"""Two inner steps per round. With one, every delay of a round on a busy machine would stretch H."""
KEYS = (
    *("evaluation_loss_before", "evaluation_loss_after", "tokens", "rounds", "rounds_lost"),
    *("goodput", "uptime", "participation", "measured_h", "contributors_histogram"),
    *("bytes_per_parameter_per_sync", "restarts", "step_overhead"),
)


@pytest.fixture(scope="module")
def fleet(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Fleet]:
    folder = tmp_path_factory.mktemp("undisturbed")
    own = folder / "own" / "deeper"
    own.mkdir(parents=True)
    topics = list(pydoc_data.topics.topics.values())
    (own / "notes.txt").write_text("\n".join(topics[::2]))
    records = [json.dumps({"text": text}) for text in topics[1::2]]
    (own.parent / "records.jsonl").write_text("\n".join(records))
    fleet = Fleet(
        folder,
        *("--learners", "4", "--global-steps", str(GLOBAL_STEPS), "--pace", "0.25"),
        *("--data", str(folder / "own"), "--evaluate-every", "1000"),
        settings=small().replace("sync_interval = 8", f"sync_interval = {SYNC_INTERVAL}"),
    )
    try:
        assert fleet.wait() == 0, fleet.text()
        yield fleet
    finally:
        fleet.close()


@pytest.fixture(scope="module")
def report(fleet: Fleet) -> dict[str, Any]:
    return fleet.report()


def test_it_ends_with_everything_that_a_run_leaves(fleet: Fleet, report: dict[str, Any]) -> None:
    assert report["outcome"] == "complete"
    assert report["problems"] == []
    root = fleet.files.root
    for name in ("config.toml", "report.md", "loss.png", "model/model.safetensors"):
        assert (root / name).stat().st_size > 0, name
    assert (root / "loss.png").read_bytes().startswith(b"\x89PNG")
    states = {entry.name: (entry.state, entry.restarts) for entry in fleet.state().processes}
    learners = {f"learner-{index}": ("done", 0) for index in range(4)}
    assert states == {"synchronizer": ("stopped", 0), "evaluator": ("done", 0)} | learners
    assert not fleet.pids(), "no process outlives the run"


def test_the_report_has_every_promised_figure(report: dict[str, Any]) -> None:
    missing = [key for key in KEYS if report.get(key) is None]
    assert not missing
    assert report["rounds"] == GLOBAL_STEPS
    assert report["rounds_lost"] == 0
    assert report["restarts"] == 0
    assert 0.5 < report["goodput"] <= 1.0
    assert 0.9 < report["uptime"] <= 1.0
    assert sum(report["contributors_histogram"].values()) == GLOBAL_STEPS
    assert set(report["contributors_histogram"]) <= {"1", "2", "3", "4"}


def test_the_loss_falls(report: dict[str, Any]) -> None:
    """From a uniform guess over bytes to clearly below, over the files that --data named."""
    before, after = report["evaluation_loss_before"], report["evaluation_loss_after"]
    assert before == pytest.approx(math.log(256), abs=0.3)
    assert after < before - 1.0
    assert report["evaluation_global_step"] == GLOBAL_STEPS


def test_every_learner_takes_part_at_the_configured_interval(report: dict[str, Any]) -> None:
    """The counting rule's floor for participation, 0.7: two cores are busy with other tests, too.

    The figure for a machine of its own, 0.9, is asserted by the long form, ``make proof-fleet``.
    """
    assert report["participation"] >= 0.7
    assert 0.8 * SYNC_INTERVAL <= report["measured_h"] <= 1.2 * SYNC_INTERVAL
    assert set(report["contributions"]) == {f"learner-{index}" for index in range(4)}


def test_the_wire_carries_half_a_byte_per_parameter_each_way(report: dict[str, Any]) -> None:
    """The figures count pushes and updates, but neither the first copies nor the evaluator."""
    num_parameters = 467_808
    assert report["bytes_per_parameter_per_sync"] == pytest.approx(0.5 + 0.5, rel=0.25)
    contributions = sum(report["contributions"].values())
    assert report["bytes_up"] == pytest.approx(0.5 * num_parameters / 8 * contributions, rel=0.1)


def test_the_time_inside_step_is_reported(fleet: Fleet, report: dict[str, Any]) -> None:
    overhead = report["step_overhead"]
    assert set(overhead) == {"median_s", "p99_s", "share"}
    assert 0.0 < overhead["median_s"] <= overhead["p99_s"]
    assert 0.0 < overhead["share"] < 0.5
    overheads = sorted(step["overhead_s"] for index in range(4) for step in fleet.steps(index))
    assert overheads[0] <= overhead["median_s"] <= overheads[-1]


def test_learners_never_go_back(fleet: Fleet) -> None:
    for index in range(4):
        steps = fleet.steps(index)
        assert [step["local_step"] for step in steps] == list(range(1, len(steps) + 1))
        versions = [step["global_step"] for step in steps]
        assert versions == sorted(versions)


def test_the_model_generates_text(fleet: Fleet, report: dict[str, Any]) -> None:
    result = diloco(
        *("generate", "--run-dir", str(fleet.files.root), "--prompt", "The ", "--tokens", "40")
    )
    assert result.returncode == 0, result.stderr
    assert result.stdout.startswith("The ")
    assert len(result.stdout.strip()) > len("The ")
    assert report["sample"].startswith("The ")


def test_the_report_can_be_computed_again(fleet: Fleet, report: dict[str, Any]) -> None:
    result = diloco("report", str(fleet.files.root))
    assert result.returncode == 0, result.stderr
    again = fleet.report()
    assert {key: again[key] for key in KEYS} == {key: report[key] for key in KEYS}


def test_a_run_directory_is_not_used_twice(fleet: Fleet, tmp_path: Path) -> None:
    before = sorted(path.name for path in fleet.files.root.iterdir())
    result = diloco("run", "--run-dir", str(fleet.files.root), "--learners", "1")
    assert result.returncode == 64
    assert result.stderr.startswith("error: CONFIG_CONFLICT: ")
    assert str(fleet.files.root) in result.stderr
    assert sorted(path.name for path in fleet.files.root.iterdir()) == before
