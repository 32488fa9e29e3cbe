"""Every command takes a run by its name, its folder or its address, also once it has stopped."""

import json
from pathlib import Path

import pytest

from diloco_fleet.run_files import FleetFile, RunFiles, hold_run
from tests.support.fleet.command_line import diloco, refused
from tests.support.fleet.fake_admin import Admin, served
from tests.support.fleet.journals import mark, text
from tests.support.learner.published_kit import StoredRun, tied_model
from tests.support.messages import mentions


@pytest.fixture
def files(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> RunFiles:
    monkeypatch.chdir(tmp_path)
    files = RunFiles(Path("runs/amber"))
    files.metrics.mkdir(parents=True)
    return files


def describe_fleet(files: RunFiles, address: str, state: str) -> None:
    FleetFile(run_id="amber", address=address, pid=1, state=state, started=1.0, processes=()).write(
        files.fleet
    )


def add_record(store: Path, term: int, global_step: int) -> None:
    folder = store / f"group-000/term-{term:08d}"
    folder.mkdir(parents=True)
    (folder / f"round-{global_step:010d}.json").touch()


@pytest.mark.parametrize(
    "command", ["status", "quorum", "quorum set 2", "drain a", "snapshot --no-wait"]
)
def test_a_running_fleet_answers_to_each_of_its_names(files: RunFiles, command: str) -> None:
    with served(Admin("leading")) as address, hold_run(files):
        describe_fleet(files, address, "running")
        for run in ("amber", "runs/amber", address):
            done = diloco(*command.split(), run)
            assert done.exit_code == 0, done.output
        refused(diloco(*command.split(), "ambre"), "RUN_NOT_FOUND", "runs/ambre")
        refused(diloco(*command.split(), "amber", "--address", address), "CONFIG_CONFLICT")


@pytest.mark.parametrize("run", [(), ("amber",), ("--run-dir", "runs/amber")])
def test_the_status_of_a_stopped_run_says_where_it_stopped(files: RunFiles, run: tuple) -> None:
    add_record(files.store_of(0), 1, 900)
    add_record(files.store_of(1), 2, 1234)
    files.metrics_of("fleet").write_text(text(mark("end", 1.0, outcome="drained")))
    with served(stranger := Admin("leading")) as address:
        describe_fleet(files, address, "ended")  # Another fleet has got its port.
        done = diloco("status", *run)
        as_json = json.loads(diloco("status", "--json", *run).output)
        refused(diloco("drain", "a", "amber"), "UNAVAILABLE", "has ended", code=75)
    assert mentions(done.stdout, "runs/amber", "stopped cleanly at global step 1,234")
    assert done.exit_code == 75
    assert (as_json["status"], as_json["stopped"]["global_step"]) == (None, 1234)
    assert not stranger.asked


def test_a_killed_run_is_not_said_to_have_stopped_cleanly(files: RunFiles) -> None:
    add_record(files.store, 1, 7)
    describe_fleet(files, "127.0.0.1:1", "running")
    assert mentions(diloco("status", "amber").stdout, "recorded no end", "global step 7")


def test_a_stopped_run_is_exported_by_its_name(files: RunFiles) -> None:
    StoredRun(files.store, tied_model())
    assert diloco("export", "amber", "--out", "model").exit_code == 0
    assert Path("model/model.safetensors").is_file()
