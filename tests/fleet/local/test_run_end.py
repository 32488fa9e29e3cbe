"""The ends of a run: the report at its end, and what ``--resume`` finds complete."""

import json
import signal
from pathlib import Path
from typing import Any

import pytest

from diloco_fleet.commands import run as run_module
from diloco_fleet.local.settings import resolve
from diloco_fleet.local.signals import on_stop_signals
from diloco_fleet.run_files import RunFiles
from diloco_fleet.view.screen import LineScreen
from tests.support.fleet.command_line import diloco
from tests.support.messages import mentions
from tests.support.run_settings import paper_settings


@pytest.fixture(autouse=True)
def somewhere(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    monkeypatch.chdir(tmp_path)
    return tmp_path


def test_writing_the_report_is_announced(somewhere: Path) -> None:
    said: list[str] = []
    run_module.finish(RunFiles(somewhere), LineScreen(said.append), "complete")
    assert said[0].endswith(" writing the report")
    assert " no report: " in said[1], "there is no run here"


@pytest.mark.parametrize("number", [signal.SIGINT, signal.SIGTERM, signal.SIGHUP])
def test_interrupted_report_still_shows_the_run_as_complete(
    somewhere: Path, monkeypatch: pytest.MonkeyPatch, number: signal.Signals
) -> None:
    said: list[str] = []
    monkeypatch.setattr(run_module, "make_report", lambda _: signal.raise_signal(number))
    before = signal.getsignal(number)
    run_module.finish(RunFiles(somewhere), LineScreen(said.append), "complete")
    assert "the run is complete" in said[-1]
    assert f"`diloco report {somewhere}`" in said[-1]
    assert signal.getsignal(number) is before


@pytest.mark.parametrize(
    ("inherited", "expected"),
    [(signal.SIG_DFL, ["SIGHUP", "SIGTERM"]), (signal.SIG_IGN, ["SIGTERM"])],
)
def test_a_hangup_is_a_stop_request_except_under_nohup(inherited, expected) -> None:
    asked: list[str] = []
    before = signal.signal(signal.SIGHUP, inherited)
    try:
        with on_stop_signals(lambda number: asked.append(number.name)):
            signal.raise_signal(signal.SIGHUP)
            signal.raise_signal(signal.SIGTERM)
    finally:
        signal.signal(signal.SIGHUP, before)
    assert asked == expected


ROUND = {
    "kind": "round",
    "time": 1,
    "global_step": 8,
    "fragment": 0,
    "contributors": [],
    "live": [],
    "tokens": 0,
    "measured_h": None,
    "bytes_up": 0,
    "bytes_down": 0,
}
END = {"kind": "end", "time": 2, "outcome": "complete"}


def write_metrics(files: RunFiles, process: str, *records: dict[str, Any]) -> None:
    files.metrics.mkdir(exist_ok=True)
    text = "".join(json.dumps(record) + "\n" for record in records)
    files.metrics_of(process).write_text(text)


def has_ended(files: RunFiles, stored: Path | None = None, **flags: object) -> bool:
    return run_module.has_ended(files, resolve(flags, {}, None, default_run_id="a", stored=stored))


def test_a_run_that_its_scripts_have_ended_trains_again_only_on_request(somewhere: Path) -> None:
    files = RunFiles(somewhere)
    files.config.write_text(resolve({"command": ("x",)}, {}, None, default_run_id="a").to_toml())
    write_metrics(files, "synchronizer", ROUND)
    assert not has_ended(files, files.config)
    write_metrics(files, "fleet", END)
    assert has_ended(files, files.config)
    for change in ({"epochs": 1}, {"command": ("x", "--more")}, {"total_global_steps": 0}):
        assert not has_ended(files, files.config, **change)


@pytest.mark.parametrize(("total", "complete"), [(9, False), (8, True), (0, False)])
def test_a_run_is_complete_with_the_round_of_the_last_global_step(
    somewhere: Path, total: int, complete: bool
) -> None:
    files = RunFiles(somewhere)
    assert not run_module.is_complete(files, paper_settings(total_global_steps=total))
    write_metrics(files, "synchronizer", ROUND)
    assert run_module.is_complete(files, paper_settings(total_global_steps=total)) is complete


def complete_run(root: Path) -> RunFiles:
    files = RunFiles(root)
    files.model.mkdir(parents=True)
    files.config.write_text("[run]\ntotal_global_steps = 8\n")
    write_metrics(files, "synchronizer", ROUND)
    write_metrics(files, "fleet", {"kind": "start", "time": 0}, END)
    return files


def test_resume_of_a_complete_run_starts_nothing_and_makes_a_missing_report(
    somewhere: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    files = complete_run(somewhere / "runs" / "amber")
    monkeypatch.setattr(run_module, "_run", lambda *_, **__: pytest.fail("a fleet was started"))
    made: list[Path] = []
    monkeypatch.setattr(run_module, "finish", lambda files, *_: made.append(files.root))
    for _ in range(2):
        result = diloco("run", "--resume", "--name", "amber")
        assert (result.exit_code, result.stderr) == (0, "")
        assert mentions(result.output, "already complete", 8)
        files.report.touch()
    assert made == [files.root], "only where it was missing"
    assert not files.store.exists()


@pytest.mark.parametrize(
    ("script", "words"), [("old.py", "if the script has changed"), ("new.py", "`python old.py`")]
)
@pytest.mark.parametrize("how", ["run --resume", "prepare"])
def test_a_script_on_a_complete_run_is_told_that_it_trains_nothing(
    somewhere: Path, monkeypatch: pytest.MonkeyPatch, how: str, script: str, words: str
) -> None:
    files = RunFiles(somewhere / "amber")
    with monkeypatch.context() as first:
        first.setenv("DILOCO_COMMAND", "python old.py")
        first.setenv("DILOCO_TOTAL_GLOBAL_STEPS", "8")
        assert "already" not in diloco("prepare", "--run-dir=amber").stderr
    write_metrics(files, "synchronizer", ROUND)
    write_metrics(files, "fleet", {"kind": "start", "time": 0}, END)
    files.report.touch()
    (somewhere / script).touch()
    typed = ["--", "python", script]
    if how == "prepare":
        monkeypatch.setenv("DILOCO_COMMAND", f"python {script}")
        typed = []
    result = diloco(*how.split(), "--run-dir=amber", *typed)
    assert result.exit_code == 0, result.output
    assert mentions(result.output, "already complete", "nothing is trained", words, "new run")


def test_run_that_is_no_longer_complete_resumes(somewhere: Path) -> None:
    """More global steps, a session after it that was killed, or no model."""
    files = complete_run(somewhere)
    assert has_ended(files, total_global_steps=8)
    assert not has_ended(files, total_global_steps=9)
    write_metrics(files, "fleet", END, {"kind": "start", "time": 3})
    assert not has_ended(files, total_global_steps=8)
    write_metrics(files, "fleet", END)
    files.model.rmdir()
    assert not has_ended(files, total_global_steps=8)


def test_a_run_in_tokens_is_complete_once_its_leader_says_so(somewhere: Path) -> None:
    files = complete_run(somewhere)
    merged = json.loads(files.metrics_of("synchronizer").read_text()) | {"run_tokens": 1010}
    complete = {"kind": "complete", "time": merged["time"], "num_tokens": 1010}
    write_metrics(files, "synchronizer", merged)
    assert not has_ended(files, total_tokens=1000), "a backlog is still being merged"
    write_metrics(files, "synchronizer", merged, complete)
    assert has_ended(files, total_tokens=1000)
    assert not has_ended(files, total_tokens=2000)
    write_metrics(files, "synchronizer", complete, merged | {"time": merged["time"] + 1})
    assert not has_ended(files, total_tokens=1000), "a snapshot was restored"


def test_an_interrupt_does_not_deny_a_report_that_exists(somewhere, monkeypatch) -> None:
    said: list[str] = []
    RunFiles(somewhere).report.touch()
    monkeypatch.setattr(run_module, "make_report", lambda _: signal.raise_signal(signal.SIGINT))
    run_module.finish(RunFiles(somewhere), LineScreen(said.append), "complete")
    assert "the report may be old or lack its plots: interrupted" in said[-1]
