"""The supervisor against small scripts in place of the fleet's processes."""

import signal
import subprocess
import sys
import textwrap
from collections.abc import Iterator
from pathlib import Path

import pytest

from benchmarks.harness.polling import wait_for
from decoupled_diloco.errors import Reason
from diloco_fleet.local.process import Restart, RestartPolicy
from diloco_fleet.local.supervisor import Phase
from diloco_fleet.run_files import read_fleet
from tests.support.fleet.shell_fleet import FINISHES, SERVES, ShellFleet, gone, once
from tests.support.messages import mentions

pytestmark = pytest.mark.integration


@pytest.fixture
def fleet(tmp_path: Path) -> Iterator[ShellFleet]:
    fleet = ShellFleet(tmp_path)
    yield fleet
    for journal in fleet.journals:
        journal.close()


def test_a_complete_run_ends_learners_then_evaluator_then_synchronizer(fleet: ShellFleet) -> None:
    waits_for_learners = "while [ ! -s order ]; do sleep 0.02; done; " + FINISHES
    waits_for_all = "while [ ! -e synchronizer.up ]; do sleep 0.02; done; " + FINISHES
    outcome = fleet.run(fleet.supervisor([waits_for_all], evaluator=waits_for_learners))
    assert (outcome.name, outcome.exit_code) == ("complete", 0)
    assert fleet.order() == ["learner-0", "evaluator", "synchronizer"]
    shown = read_fleet(fleet.files.fleet)
    assert shown.state == "ended"
    assert shown.pages == ("http://127.0.0.1:2/",)
    assert [(e.name, e.state, e.pid) for e in shown.processes] == [
        ("synchronizer", "stopped", None),
        ("evaluator", "done", None),
        ("learner-0", "done", None),
    ]


def test_a_killed_learner_is_started_again_and_counted(fleet: ShellFleet) -> None:
    script = "if [ ! -e died ]; then touch died; kill -KILL $$; fi; " + FINISHES
    outcome = fleet.run(fleet.supervisor([script]))
    assert outcome.name == "complete"
    assert fleet.restarts() == {"learner-0": 1}
    assert fleet.journal("restart") == ["learner-0"]
    assert any("learner-0 died (killed by SIGKILL)" in line for line in fleet.said)
    assert fleet.failures == []


def test_a_crash_of_a_learner_is_passed_on_with_its_last_output(fleet: ShellFleet) -> None:
    script = "if [ ! -e died ]; then touch died; echo 'KeyError: 7' >&2; exit 1; fi; " + FINISHES
    assert fleet.run(fleet.supervisor([script])).name == "complete"
    assert fleet.failures == [("learner-0", "exit code 1: KeyError: 7", ["KeyError: 7"])]


@pytest.mark.parametrize("end", ["kill -KILL $$", "exit 143"])
def test_a_synchronizer_that_ends_by_itself_is_started_again(fleet: ShellFleet, end: str) -> None:
    """Learners train on meanwhile: they are not touched."""
    script = f"if [ ! -e died ]; then touch died; {end}; fi; " + SERVES
    learner = "while [ ! -e synchronizer.up ]; do sleep 0.02; done; " + FINISHES
    outcome = fleet.run(fleet.supervisor([learner], synchronizer=script))
    assert outcome.name == "complete"
    assert fleet.restarts() == {"synchronizer": 1}


def test_a_learner_that_an_operator_drained_stays_out_and_is_no_failure(fleet: ShellFleet) -> None:
    """Exit code 80, whatever the restart policy: the others go on to the end without it."""
    good = "while [ ! -e go ]; do sleep 0.02; done; " + FINISHES
    supervisor = fleet.supervisor(["exit 80", good])

    def tick() -> None:
        if any("learner-0 is drained" in line for line in fleet.said):
            (fleet.folder / "go").touch()

    assert supervisor.run(tick).name == "complete"
    assert fleet.restarts() == {}
    assert fleet.journal("restart") == []
    states = {x.name: x.state for x in read_fleet(fleet.files.fleet).processes}
    assert (states["learner-0"], states["learner-1"]) == ("drained", "done")


def test_a_fleet_whose_learners_are_all_drained_ends_as_drained(fleet: ShellFleet) -> None:
    outcome = fleet.run(fleet.supervisor(["exit 80", "exit 80"], evaluator=SERVES))
    assert (outcome.name, outcome.exit_code, outcome.error) == ("drained", 143, None)
    assert any("drained every learner" in line for line in fleet.said)


def test_a_fleet_that_lost_its_last_learner_fails_though_others_were_drained(
    fleet: ShellFleet,
) -> None:
    outcome = fleet.run(fleet.supervisor(["exit 80", "exit 65"], evaluator=SERVES))
    assert outcome.name == "failed"
    assert outcome.error is not None
    assert "learner-1" in outcome.error.message


@pytest.mark.parametrize("code", [64, 65])
def test_incompatible_learner_is_left_out_with_the_reason(fleet: ShellFleet, code: int) -> None:
    wrong = f"echo 'error: NO_SHARD_LEFT: all 1 shards are taken' >&2; exit {code}"
    good = "while [ ! -e go ]; do sleep 0.02; done; " + FINISHES
    supervisor = fleet.supervisor([wrong, good])

    def tick() -> None:
        if any("learner-0 ended" in line for line in fleet.said):
            (fleet.folder / "go").touch()

    assert supervisor.run(tick).name == "complete"
    assert fleet.restarts() == {}
    line = next(line for line in fleet.said if "learner-0 ended" in line)
    assert "is not started again" in line
    assert "NO_SHARD_LEFT: all 1 shards are taken" in line


def test_a_run_without_any_learner_left_fails_with_the_learners_reason(fleet: ShellFleet) -> None:
    wrong = "echo 'error: LAYOUT_MISMATCH: tensor head differs' >&2; exit 65"
    outcome = fleet.run(fleet.supervisor([wrong, wrong], evaluator=SERVES))
    assert (outcome.name, outcome.exit_code) == ("failed", 65)
    assert outcome.error is not None
    assert outcome.error.reason is Reason.LAYOUT_MISMATCH
    assert "learner-0: tensor head differs" in outcome.error.message


def test_a_run_whose_synchronizer_cannot_start_fails_with_its_reason(fleet: ShellFleet) -> None:
    wrong = "echo 'error: STORE_CORRUPT: record 7 is damaged' >&2; exit 74"
    outcome = fleet.run(fleet.supervisor([SERVES], synchronizer=wrong, evaluator=SERVES))
    assert (outcome.name, outcome.exit_code) == ("failed", 74)
    assert outcome.error is not None
    assert outcome.error.reason is Reason.STORE_CORRUPT


def test_without_the_evaluators_model_the_run_has_failed(fleet: ShellFleet) -> None:
    outcome = fleet.run(
        fleet.supervisor([FINISHES], evaluator="echo boom; exit 70", restart=Restart.NEVER)
    )
    assert (outcome.name, outcome.exit_code) == ("failed", 70)


def test_never_restarts_nothing(fleet: ShellFleet) -> None:
    outcome = fleet.run(
        fleet.supervisor(["kill -KILL $$", FINISHES], restart=Restart.NEVER, finish_s=30.0)
    )
    assert outcome.name == "complete"
    assert fleet.restarts() == {}


def test_a_process_that_always_dies_is_given_up(fleet: ShellFleet) -> None:
    outcome = fleet.run(fleet.supervisor(["exit 70"], evaluator=SERVES, max_restarts=1))
    assert (outcome.name, outcome.exit_code) == ("failed", 70)
    assert fleet.restarts() == {"learner-0": 1}


def test_a_drain_stops_learners_then_evaluator_then_synchronizer(fleet: ShellFleet) -> None:
    names = ("learner-0", "learner-1", "evaluator", "synchronizer")
    outcome = fleet.run(
        fleet.supervisor([SERVES, SERVES], evaluator=SERVES), once(lambda: fleet.up(*names))
    )
    assert (outcome.name, outcome.exit_code) == ("drained", 143)
    assert set(fleet.order()[:2]) == {"learner-0", "learner-1"}
    assert fleet.order()[2:] == ["evaluator", "synchronizer"]


def test_a_stop_after_the_last_global_step_leaves_a_complete_run(fleet: ShellFleet) -> None:
    """Learners leave at once, the evaluator is given the time for its model."""
    exports = "touch {name}.up; while [ ! -s order ]; do sleep 0.02; done; " + FINISHES
    dies_of_it = "touch {name}.up; while :; do sleep 0.02; done"
    outcome = fleet.run(
        fleet.supervisor([dies_of_it, SERVES], evaluator=exports, is_complete=lambda: True),
        once(lambda: fleet.up("learner-0", "learner-1", "evaluator", "synchronizer")),
    )
    assert (outcome.name, outcome.exit_code) == ("complete", 0)
    assert fleet.order() == ["learner-1", "evaluator", "synchronizer"]
    assert "learner-0 has stopped" in fleet.said
    assert not any("SIGTERM" in sentence or "exit code" in sentence for sentence in fleet.said)


def test_a_stop_while_the_run_finishes_leaves_a_complete_run(fleet: ShellFleet) -> None:
    exports = "while ! grep -q learner-1 order; do sleep 0.02; done; " + FINISHES
    supervisor = fleet.supervisor([FINISHES, SERVES], evaluator=exports)
    names = "learner-1", "synchronizer"
    outcome = fleet.run(
        supervisor, once(lambda: supervisor.phase is Phase.FINISHING and fleet.up(*names))
    )
    assert (outcome.name, outcome.exit_code) == ("complete", 0)
    assert fleet.order() == ["learner-0", "learner-1", "evaluator", "synchronizer"]


def test_a_drain_within_which_the_last_model_was_exported_is_complete(fleet: ShellFleet) -> None:
    exports = 'trap "echo {name} >> order; exit 0" TERM; touch {name}.up; '
    exports += "while :; do sleep 0.02; done"
    supervisor = fleet.supervisor([SERVES], evaluator=exports)
    outcome = fleet.run(
        supervisor, once(lambda: fleet.up("learner-0", "evaluator", "synchronizer"))
    )
    assert (outcome.name, outcome.exit_code) == ("complete", 0)


def test_a_drain_kills_what_does_not_stop_in_time(fleet: ShellFleet) -> None:
    deaf = 'trap "" TERM; touch {name}.up; while :; do sleep 0.02; done'
    outcome = fleet.run(
        fleet.supervisor([deaf], evaluator=SERVES, drain_s=3.0),
        once(lambda: fleet.up("learner-0", "evaluator", "synchronizer")),
    )
    assert outcome.name == "drained"
    learner = read_fleet(fleet.files.fleet).processes[2]
    assert (learner.state, learner.exit_code) == ("stopped", -signal.SIGKILL)
    assert any(mentions(x, "learner-0", "3 s", "SIGTERM", "SIGKILL") for x in fleet.said)
    assert fleet.order() == ["evaluator", "synchronizer"]


def test_a_second_request_kills_at_once(fleet: ShellFleet) -> None:
    deaf = 'trap "" TERM; touch {name}.up; while :; do sleep 0.02; done'
    supervisor = fleet.supervisor([deaf], synchronizer=deaf, evaluator=deaf)
    outcome = fleet.run(supervisor, lambda: fleet.up("learner-0", "evaluator", "synchronizer"))
    assert outcome.name == "killed"
    entries = read_fleet(fleet.files.fleet).processes
    assert {entry.exit_code for entry in entries} == {-signal.SIGKILL}


def test_a_straggler_is_stopped_once_the_others_have_finished(fleet: ShellFleet) -> None:
    outcome = fleet.run(fleet.supervisor([FINISHES, SERVES], finish_s=2.0))
    assert outcome.name == "complete"
    assert any(mentions(x, "learner-1", "2 s", "SIGTERM") for x in fleet.said)


def test_nothing_outlives_a_supervisor_that_is_killed(tmp_path: Path) -> None:
    """kill -9 of the supervisor leaves no orphan process."""
    script = textwrap.dedent(f"""
        import sys
        from pathlib import Path
        sys.path.insert(0, {str(Path(__file__).parents[3])!r})
        from tests.support.fleet.shell_fleet import SERVES, ShellFleet
        fleet = ShellFleet(Path({str(tmp_path)!r}))
        fleet.supervisor([SERVES, SERVES], evaluator=SERVES).run(lambda: None)
    """)
    parent = subprocess.Popen([sys.executable, "-c", script], start_new_session=True)
    names = ("learner-0", "learner-1", "evaluator", "synchronizer")
    try:
        wait_for(lambda: all((tmp_path / f"{name}.up").exists() for name in names), "fleet starts")
        pids = [entry.pid for entry in read_fleet(tmp_path / "fleet.json").processes]
        assert len(pids) == 4
        assert not any(gone(pid) for pid in pids if pid)
    finally:
        parent.kill()
        parent.wait()
    wait_for(lambda: all(gone(pid) for pid in pids if pid), "children die with the supervisor")


@pytest.mark.parametrize(
    ("restart", "exit_code", "again"),
    [
        (Restart.ALWAYS, 70, True),
        (Restart.ALWAYS, 143, True),
        (Restart.ALWAYS, -9, True),
        (Restart.ALWAYS, 0, True),
        (Restart.ALWAYS, 64, False),
        (Restart.ALWAYS, 65, False),
        (Restart.ALWAYS, 74, False),
        (Restart.ALWAYS, 80, False),
        (Restart.ON_FAILURE, 80, False),
        (Restart.ON_FAILURE, -9, True),
        (Restart.ON_FAILURE, 75, True),
        (Restart.ON_FAILURE, 143, False),
        (Restart.ON_FAILURE, 0, False),
        (Restart.NEVER, -9, False),
    ],
)
def test_restart_policy(restart: Restart, exit_code: int, again: bool) -> None:
    policy = RestartPolicy(restart=restart)
    assert (policy.delay_s(exit_code, 1) is not None) is again


def test_backoff_grows_up_to_a_bound_and_ends() -> None:
    policy = RestartPolicy(max_restarts=8)
    delays = [policy.delay_s(70, number) for number in range(1, 10)]
    assert delays == [0.5, 1.0, 2.0, 4.0, 8.0, 15.0, 15.0, 15.0, None]


def test_a_synchronizer_that_cannot_import_shows_why_and_fails_the_run(fleet: ShellFleet) -> None:
    error = "ModuleNotFoundError: No module named absent"
    outcome = fleet.run(fleet.supervisor([SERVES], synchronizer=f"echo {error}; exit 1"))
    [death] = [line for line in fleet.said if "synchronizer died" in line]
    assert mentions(death, error, "synchronizer.log")
    assert error in str(outcome.error)


def test_two_hangups_drain_the_fleet_and_do_not_kill_it(fleet: ShellFleet) -> None:
    supervisor = fleet.supervisor([SERVES], evaluator=SERVES)

    def hang_up() -> None:
        if fleet.up("learner-0", "evaluator", "synchronizer"):
            supervisor.request_stop(signal.SIGHUP)
            supervisor.request_stop(signal.SIGHUP)

    assert supervisor.run(hang_up).name == "drained"
