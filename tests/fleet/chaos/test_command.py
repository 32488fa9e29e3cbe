"""The command `diloco chaos run`: exit codes, results, signals, mistakes, several scenarios."""

import json
import os
import signal
import subprocess
import sys
from pathlib import Path

import pytest
from click.testing import CliRunner
from matplotlib.figure import Figure

from decoupled_diloco.errors import DilocoError, Reason, UsageError
from diloco_fleet.chaos import timeline
from diloco_fleet.chaos.runner import Runtime, lock_fleet
from diloco_fleet.chaos.scenario_file import ON_FILES, SHIPPED
from diloco_fleet.cli import main
from diloco_fleet.commands import chaos
from tests.support.chaos.fake_fleet import SHARDS, FakeFleet, FakeInjector
from tests.support.messages import mentions, raises


@pytest.fixture
def injector() -> FakeInjector:
    return FakeInjector(FakeFleet())


GOOD = """
about = "a learner dies"
duration_s = 30
[steady]
expired = 0
[[faults]]
fault = "kill"
who = "learner-1"
at_s = [2]
"""


@pytest.fixture
def faked(monkeypatch: pytest.MonkeyPatch, injector: FakeInjector) -> FakeInjector:
    """Makes the command run on a fake fleet."""
    monkeypatch.setattr(chaos._Experiments, "_make_injector", lambda *_: injector)
    # The timeline is slow to draw and has its own tests.
    monkeypatch.setattr(timeline, "draw_timeline", lambda *_: Figure())

    def runtime(**given) -> Runtime:
        return Runtime(wall=injector.fleet.now, sleep=injector.fleet.sleep, **given)

    monkeypatch.setattr(chaos, "Runtime", runtime)
    return injector


def invoke(*arguments: str) -> tuple[int, str]:
    result = CliRunner().invoke(chaos.command, arguments, standalone_mode=False)
    if result.exception is not None:
        raise result.exception
    return result.return_value, result.output


def test_the_command_writes_the_result_and_its_exit_code_is_the_verdict(
    faked: FakeInjector, tmp_path: Path
) -> None:
    file, out = tmp_path / "mine.toml", tmp_path / "out"
    file.write_text(GOOD)
    code, output = invoke("run", str(file), "--out", str(out))
    assert code == 0, output
    assert {path.name for path in out.iterdir()} == {"chaos.json", "chaos.md", "chaos.png"}
    assert json.loads((out / "chaos.json").read_text())["verdict"] == "passed"
    file.write_text(GOOD.replace("expired = 0", "participation = 1.0"))
    code, output = invoke("run", str(file), "--out", str(out))
    assert code == 1, output
    assert "BROKEN  participation" in output


def test_signals_end_the_command_as_interrupted(faked: FakeInjector, tmp_path: Path) -> None:
    file = tmp_path / "mine.toml"
    file.write_text(GOOD)
    before = signal.getsignal(signal.SIGTERM)
    sleep = faked.fleet.sleep

    def interrupted(seconds: float) -> None:
        signal.raise_signal(signal.SIGTERM)
        sleep(seconds)

    faked.fleet.sleep = interrupted  # type: ignore[method-assign]
    code, output = invoke("run", str(file), "--out", str(tmp_path / "out"))
    assert code == 143
    assert "mine: interrupted, by SIGTERM" in output
    assert signal.getsignal(signal.SIGTERM) is before


def test_a_signal_that_is_ignored_stays_so(faked: FakeInjector, tmp_path: Path) -> None:
    """Under nohup, closing the terminal does not end the command."""
    file = tmp_path / "mine.toml"
    file.write_text(GOOD)
    sleep = faked.fleet.sleep

    def hung_up(seconds: float) -> None:
        signal.raise_signal(signal.SIGHUP)
        sleep(seconds)

    faked.fleet.sleep = hung_up  # type: ignore[method-assign]
    before = signal.signal(signal.SIGHUP, signal.SIG_IGN)
    try:
        code, output = invoke("run", str(file), "--out", str(tmp_path / "out"))
    finally:
        signal.signal(signal.SIGHUP, before)
    assert code == 0, output


def test_result_is_written_if_closing_the_injector_fails(
    faked: FakeInjector, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    file, out = tmp_path / "mine.toml", tmp_path / "out"
    file.write_text(GOOD)

    def leave(*_: object) -> None:
        if out.exists():
            raise DilocoError(Reason.STORAGE_FAILED, "its disk cannot be kept")

    monkeypatch.setattr(FakeInjector, "__exit__", leave)
    with pytest.raises(DilocoError, match="its disk cannot be kept"):
        invoke("run", str(file), "--out", str(out))
    assert json.loads((out / "chaos.json").read_text())["verdict"] == "passed"


def test_failing_scenario_does_not_stop_the_others(
    faked: FakeInjector, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """This holds for a failed verdict and for an error. The exit code reports both."""
    monkeypatch.chdir(tmp_path)
    Path("good.toml").write_text(GOOD)
    Path("bad.toml").write_text(GOOD.replace("expired = 0", "participation = 1.0"))
    code, output = invoke("run", "bad.toml", "good.toml", "good.toml")
    assert code == 1
    assert output.splitlines()[-3:] == ["bad: failed", "good: passed", "good: passed"]
    assert len(list((tmp_path / "runs").iterdir())) == 3
    enter = FakeInjector.__enter__
    lives = iter([DilocoError(Reason.STORAGE_FAILED, "no disk"), None])

    def entered(self: FakeInjector) -> FakeInjector:
        if (error := next(lives)) is not None:
            raise error
        return enter(self)

    monkeypatch.setattr(FakeInjector, "__enter__", entered)
    code, output = invoke("run", "bad.toml", "good.toml")
    assert code == 1
    assert output.splitlines()[-2:] == ["bad: STORAGE_FAILED", "good: passed"]


def test_nothing_starts_if_one_scenario_is_refused(faked: FakeInjector, tmp_path: Path) -> None:
    good, bad = tmp_path / "good.toml", tmp_path / "bad.toml"
    good.write_text(GOOD)
    bad.write_text(GOOD.replace("learner-1", "learner-9"))
    with pytest.raises(UsageError, match="no learner-9"):
        invoke("run", str(good), str(bad))
    assert set(faked.done) <= {"heal all"}


def test_seed_without_injections_is_refused(faked: FakeInjector, tmp_path: Path) -> None:
    file = tmp_path / "mine.toml"
    file.write_text(GOOD.replace("at_s = [2]", "mtbf_s = 1e5"))
    with raises(Reason.CONFIG_INVALID, "seed 3", "30 s", kind=UsageError):
        invoke("run", str(file), "--seed", "3")


def test_closed_terminal_does_not_interrupt_the_run(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path, faked: FakeInjector
) -> None:
    file, out = tmp_path / "mine.toml", tmp_path / "out"
    file.write_text(GOOD)

    def echo(_: str) -> None:
        raise BrokenPipeError(32, "Broken pipe")

    monkeypatch.setattr(chaos.click, "echo", echo)
    code, _ = invoke("run", str(file), "--out", str(out))
    assert code == 0
    assert json.loads((out / "chaos.json").read_text())["verdict"] == "passed"


def test_all_selects_every_shipped_scenario(tmp_path: Path) -> None:
    with pytest.raises(UsageError, match=r"^CONFIG_CONFLICT.*--out.*scenario"):
        invoke("run", "all", "--out", str(tmp_path))


@pytest.mark.parametrize("shards", [frozenset(), SHARDS], ids=["without", "with"])
def test_all_skips_shard_kill_only_on_a_running_fleet_without_shards(
    faked: FakeInjector, monkeypatch: pytest.MonkeyPatch, tmp_path: Path, shards: frozenset[str]
) -> None:
    ran = []
    faked.fleet.shards = shards
    monkeypatch.setattr(chaos._Experiments, "_run_one", lambda _, x, __: ran.append(x) or "passed")
    code, output = invoke("run", "all", "--attach", str(tmp_path))
    assert code == 0, output
    skipped = ("relay-kill", *ON_FILES) if shards else ("shard-kill", "relay-kill", *ON_FILES)
    assert [x.name for x in ran] == [x for x in SHIPPED if x not in skipped]
    assert mentions(output, "shard-kill: skipped") == (not shards)
    assert mentions(output, "relay-kill: skipped", "no relays")


def test_all_skips_the_exact_cuts_that_a_running_fleet_cannot_make(
    faked: FakeInjector, monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    monkeypatch.setattr(faked, "refusal", lambda fault: "it has IPv6" * fault.must_be_exact)
    monkeypatch.setattr(chaos._Experiments, "_run_one", lambda *_, **__: "passed")
    code, output = invoke("run", "all", "--attach", str(tmp_path))
    assert code == 0, output
    assert mentions(output, "leader-cut-off: skipped, because it has IPv6", "leader-kill: passed")


def test_a_fleet_takes_one_experiment_at_a_time(faked: FakeInjector, tmp_path: Path) -> None:
    """Two would heal each other's faults, and take each other's recoveries for their own."""
    file = tmp_path / "mine.toml"
    file.write_text(GOOD)
    docker = ("run", str(file), "--injector", "docker", "--project")
    attached = ("run", str(file), "--out", str(tmp_path / "out"), "--attach", str(tmp_path))
    with lock_fleet("project a"), lock_fleet(f"{tmp_path.resolve()}"):
        for arguments in ((*docker, "a", "--out", str(tmp_path / "a")), attached):
            with raises(Reason.CONFIG_CONFLICT, "`diloco chaos run`", kind=UsageError):
                invoke(*arguments)
        assert invoke(*docker, "b", "--out", str(tmp_path / "b"))[0] == 0
    assert invoke(*attached)[0] == 0


@pytest.mark.parametrize(
    ("arguments", "words"),
    [
        (["run", "leader-kil"], ["did you mean leader-kill?"]),
        (["run", "learner-kill", "--attach", "no-such-run"], ["RUN_NOT_FOUND", "no-such-run"]),
        (["run", "learner-kill", "--attach", "x", "--injector", "docker"], ["--attach"]),
        (["run"], ["SCENARIO"]),
        (["run", "all", "learner-kill"], ["give it alone"]),
        (["run", "learner-kill", "--out", "."], ["already exists", "--out"]),
        (["run", "learner-kill", "--out", "/dev/null"], ["not a folder", "--out"]),
        (["run", "learner-kill", "--out", "x" * 300], ["CONFIG_INVALID", "name too long"]),
        (["run", "learner-kill", "--attach", "x" * 300], ["CONFIG_INVALID", "name too long"]),
    ],
)
def test_mistakes_are_one_line_with_exit_code_64(
    arguments: list[str],
    words: list[str],
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    capsys: pytest.CaptureFixture[str],
) -> None:
    monkeypatch.chdir(tmp_path)
    with pytest.raises(SystemExit) as caught:
        main(["chaos", *arguments])
    assert caught.value.code == 64
    [line] = capsys.readouterr().err.splitlines()
    for word in words:
        assert word in line
    assert not list(tmp_path.iterdir())


def test_no_result_is_written_over_another_one(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    (tmp_path / "chaos.json").write_text("{}")
    where = ["--attach", "no-such-run", "--out", str(tmp_path)]
    with pytest.raises(SystemExit) as caught:
        main(["chaos", "run", "learner-kill", *where])
    assert caught.value.code == 64
    assert mentions(capsys.readouterr().err, "result", "--out")


@pytest.mark.integration
def test_missing_engine_is_reported_in_one_line(tmp_path: Path) -> None:
    """Runs in a subprocess, because the SDK leaks a socket if it cannot connect."""
    command = ("chaos", "run", "leader-kill", "--injector", "docker")
    done = subprocess.run(
        [sys.executable, "-m", "diloco_fleet.cli", *command],
        cwd=tmp_path, capture_output=True, text=True, check=False, timeout=150,
        env={**os.environ, "DOCKER_HOST": f"unix://{tmp_path}/no-engine.sock"},
    )  # fmt: skip
    assert done.returncode == 64, done.stderr
    [line] = done.stderr.splitlines()
    assert line.startswith("error: ENGINE_UNAVAILABLE:")
    assert "not answer" in line
