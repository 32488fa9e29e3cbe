"""How the supervisor reads the end of a user's command, with shell scripts as the commands."""

import dataclasses
import json
import os
import signal
import subprocess
import sys
from contextlib import closing, nullcontext
from pathlib import Path

import pytest

from benchmarks.harness.polling import wait_for
from decoupled_diloco.errors import DilocoError, Reason
from decoupled_diloco.telemetry.segments import move_to_segment, segments_of
from diloco_fleet.local.plan import Plan
from diloco_fleet.local.process import Process, RestartPolicy, State
from diloco_fleet.local.supervisor import Bounds, FleetJournal, Supervisor
from diloco_fleet.run_files import read_fleet
from learner_client.launcher.attempt import Attempt, AttemptProgress
from tests.support.fleet.shell_fleet import SERVES, ShellFleet, gone, once

pytestmark = pytest.mark.integration


def record(kind, **values):
    return f"echo '{json.dumps({'kind': kind, **values})}' >> metrics/{{name}}.jsonl; "


TRAINS = record("joined") + record("step", local_step=7) + record("step", local_step=8)
FINISHES = TRAINS + record("stop", finished=True, draining=False)
LEAVES = TRAINS + record("stop", finished=False, draining=False)
REFUSED = record("error", reason="CONFIG_CONFLICT", message="updates are undone")
FOREVER = "while :; do sleep 0.02; done"
STARTS_WORKER = "setsid sh -c 'echo $$ > new; mv new worker; exec sleep 300' & "


@pytest.fixture
def fleet(tmp_path):
    return ShellFleet(tmp_path)


def command(fleet, name, script):
    journal = fleet.files.metrics_of(name)
    return dataclasses.replace(fleet.spec(name, script), journal=journal, is_user_command=True)


def supervise(
    fleet,
    *scripts,
    is_complete=lambda: False,
    stop_when=lambda: False,
    gives_up=lambda _: False,
    evaluates=None,
    ends_with_commands=False,
    **bounds,
):
    with closing(FleetJournal(fleet.files.metrics_of("fleet"), fleet.said.append)) as journal:
        plan = Plan(
            files=fleet.files,
            run_id="test",
            addresses=("127.0.0.1:1",),
            synchronizers=(fleet.spec("synchronizer", SERVES),),
            evaluator=None,
            evaluate_command=evaluates and fleet.spec("evaluator", evaluates),
            learners=tuple(command(fleet, f"learner-{n}", x) for n, x in enumerate(scripts)),
        )
        supervisor = Supervisor(
            plan,
            policy=RestartPolicy(max_wait_s=0.01),
            bounds=Bounds(interval_s=0.01, **bounds),
            journal=journal,
            is_complete=is_complete,
            gives_up=gives_up,
            ends_with_commands=ends_with_commands,
        )
        return fleet.run(supervisor, once(stop_when))


def states(fleet):
    return [entry.state for entry in read_fleet(fleet.files.fleet).processes[1:]]


@pytest.mark.parametrize(
    ("script", "word", "exit_code", "state"),
    [
        (FINISHES, "complete", 0, "done"),
        (LEAVES, "ended early", 0, "left"),
        (TRAINS + record("stop", finished=False, draining=True), "drained", 143, "drained"),
    ],
)
def test_journal_decides_the_meaning_of_exit_code_0(fleet, script, word, exit_code, state):
    outcome = supervise(fleet, script + "exit 0")
    assert (outcome.name, outcome.exit_code, states(fleet)) == (word, exit_code, [state])
    assert fleet.restarts() == {}


READY = "until [ -e ready ]; do sleep 0.02; done; "
LAST_ON_TERM = f"trap 'exit 0' TERM; touch ready; {FOREVER}"
OUTLASTS = "touch ready; until grep -q done metrics/fleet.jsonl; do sleep 0.02; done; sleep 0.1"


@pytest.mark.parametrize(
    ("learner", "evaluates", "has_length", "state"),
    [
        (FINISHES, OUTLASTS, True, "done"),
        (LEAVES, LAST_ON_TERM, False, "done"),
        (FINISHES, "touch ready; exit 64", True, "failed"),
    ],
)
def test_the_hub_waits_for_an_evaluation_script_which_cannot_fail_the_run(
    fleet, learner, evaluates, has_length, state
):
    options = {"evaluates": evaluates, "ends_with_commands": not has_length}
    assert supervise(fleet, READY + learner, **options).name == "complete"
    assert states(fleet)[0] == state


def test_the_others_train_on_when_one_ends_by_itself(fleet):
    waits = "until grep -q left metrics/fleet.jsonl; do sleep 0.02; done; "
    assert supervise(fleet, LEAVES, waits + FINISHES).name == "complete"
    assert states(fleet) == ["left", "done"]


def test_giving_up_stops_the_commands_that_wait_but_not_one_that_saves(fleet):
    saves = LEAVES + "touch saving; until grep -q stopped metrics/fleet.jsonl; do sleep 0.02; done"
    leaves = "until [ -e saving ]; do sleep 0.02; done; " + LEAVES
    outcome = supervise(fleet, leaves, saves, TRAINS + FOREVER, gives_up=lambda n: n < 3)
    assert (outcome.name, states(fleet)) == ("ended early", ["left", "left", "stopped"])


@pytest.mark.parametrize(
    ("step", "total", "is_early"), [(89, 100, True), (90, 100, False), (5, 0, False)]
)
def test_the_journal_shows_whether_a_command_ended_early(tmp_path, step, total, is_early):
    attempt = Attempt(None, journal := tmp_path / "a.jsonl")
    joined = {"kind": "joined", "global_step": 0, "total_global_steps": total}
    steps = [{"kind": "step", "global_step": step}] * 5000
    journal.write_text("".join(f"{json.dumps(x)}\n" for x in (joined, *steps)))
    with pytest.raises(DilocoError, match=r"^ENDED_EARLY") if is_early else nullcontext():
        attempt.progress().check_not_early()


@pytest.mark.parametrize(
    ("script", "words", "num_starts"),
    [
        ("echo hello", "without joining the fleet", 1),
        ("echo 'KeyError: 3'; echo bye; exit 1", "before its first step: KeyError: 3", 2),
        (TRAINS + "echo 'NameError: x'; exit 1", "three times after its step 2: NameError: x", 3),
        (FINISHES + "echo 'OSError: full'; exit 1", "after the run was complete: OSError", 1),
    ],
)
def test_a_hopeless_command_gives_one_error_with_its_output(fleet, script, words, num_starts):
    outcome = supervise(fleet, "echo started; " + script)
    assert (outcome.name, outcome.error.reason) == ("failed", Reason.COMMAND_FAILED)
    assert words in outcome.error.message
    assert outcome.log_tail.count("started") == 1, "the last start only"
    assert fleet.files.log_of("learner-0").read_text().count("started") == num_starts


def test_a_failure_after_the_last_step_fails_a_run_that_others_finished(fleet):
    outcome = supervise(fleet, FINISHES, FINISHES + "exit 1")
    assert outcome.name == "failed"
    assert "learner-1" in outcome.error.message


def test_an_error_of_the_library_keeps_its_reason(fleet):
    line = "[rank0]: decoupled_diloco.errors.UsageError: LAYOUT_IMPOSSIBLE: no parameters"
    outcome = supervise(fleet, f"echo '{line}'; exit 1")
    assert outcome.error.reason is Reason.LAYOUT_IMPOSSIBLE


@pytest.mark.parametrize(
    "ending",
    [
        REFUSED + "exit 1",
        REFUSED + record("stop") + "echo 'OSError: while cleaning up'; exit 3",
        REFUSED + "kill -ABRT $$",
        "echo 'decoupled_diloco.errors.UsageError: CONFIG_CONFLICT: updates are undone'; exit 1",
    ],
)
def test_a_permanent_error_of_one_learner_fails_the_run(fleet, ending):
    outcome = supervise(fleet, TRAINS + FOREVER, "ulimit -c 0; " + TRAINS + ending)
    assert (outcome.name, outcome.exit_code) == ("failed", 64)
    assert str(outcome.error) == "CONFIG_CONFLICT: learner-1: updates are undone"
    assert (states(fleet), fleet.restarts()) == (["stopped", "failed"], {})


def test_a_permanent_error_fails_a_run_that_another_learner_has_finished(fleet):
    waits = "until grep -q -w done metrics/fleet.jsonl; do sleep 0.02; done; "
    outcome = supervise(fleet, FINISHES, TRAINS + waits + REFUSED + "exit 1")
    assert (outcome.name, outcome.error.reason) == ("failed", Reason.CONFIG_CONFLICT)


@pytest.mark.parametrize(
    "ending",
    [
        REFUSED + record("step", local_step=9) + "exit 1",
        REFUSED + record("start") + "exit 1",
        REFUSED + "exit 75",
        record("error", reason="UNAVAILABLE", message="a rank died") + "exit 1",
    ],
    ids=["it trained on", "it entered another learner", "it asks for a restart", "temporary"],
)
def test_a_command_is_restarted_unless_a_permanent_error_ended_it(fleet, ending):
    script = "[ -e tried ] || { touch tried; " + TRAINS + ending + "; }; " + FINISHES
    assert supervise(fleet, script).name == "complete"
    assert fleet.restarts() == {"learner-0": 1}


@pytest.mark.parametrize(
    ("reason", "code"), [("DISK_FULL", 1), ("STORAGE_FAILED", 74), ("PORT_IN_USE", 1)]
)
def test_a_fault_of_one_machine_restarts_only_its_learner(fleet, reason, code):
    fails = TRAINS + record("error", reason=reason, message="for a moment") + f"exit {code}"
    script = "[ -e tried ] || { touch tried; " + fails + "; }; touch back; " + FINISHES
    other = TRAINS + "until [ -e back ]; do sleep 0.02; done; " + FINISHES
    assert supervise(fleet, other, script).name == "complete"
    assert fleet.restarts() == {"learner-1": 1}


def test_a_disk_that_stays_full_fails_the_last_learner_with_its_reason(fleet):
    outcome = supervise(fleet, "echo 'errors.DilocoError: DISK_FULL: no space'; exit 1")
    assert (outcome.exit_code, outcome.error.reason) == (74, Reason.DISK_FULL)


def test_a_command_that_handles_an_error_and_exits_with_0_has_not_failed(fleet):
    assert supervise(fleet, TRAINS + REFUSED + "exit 0").name == "ended early"


def test_kills_and_failures_at_different_steps_are_restarted(fleet):
    script = (
        "echo >> starts; n=$(wc -l < starts); [ $n -lt 4 ] && kill -KILL $$; "
        + record("step", local_step=0)
        + """echo '{"kind": "step", "local_step": '$n'}' >> metrics/{name}.jsonl; """
        + "[ $n -lt 8 ] && exit 1; "
    )
    assert supervise(fleet, script + FINISHES).name == "complete"
    assert fleet.restarts() == {"learner-0": 7}


def test_after_the_end_only_commands_that_still_train_are_stopped(fleet):
    saves = FINISHES + "touch {name}.up; "
    saves += "until grep -q stopped metrics/fleet.jsonl; do sleep 0.02; done"
    answers = iter([False])
    outcome = supervise(
        fleet,
        saves,
        TRAINS + FOREVER,
        is_complete=lambda: next(answers, fleet.up("learner-0")),
        finish_s=0.1,
    )
    assert (outcome.name, states(fleet)) == ("complete", ["done", "stopped"])


def test_rounds_that_a_restored_snapshot_gave_up_do_not_complete_the_run(fleet):
    outcome = supervise(
        fleet, SERVES, is_complete=lambda: True, stop_when=lambda: fleet.up("learner-0")
    )
    assert outcome.name == "drained"


def test_a_command_that_does_not_join_is_pointed_out(fleet):
    def is_pointed_out():
        return any("learner-0 has not joined" in line for line in fleet.said)

    assert supervise(fleet, FOREVER, stop_when=is_pointed_out, join_s=0).name == "drained"


def test_a_restarted_command_counts_as_joined_before_it_joins_again(fleet):
    script = f"test -e once && exit 1; touch once; {TRAINS} exit 1"
    process = Process(command(fleet, "learner-0", script), RestartPolicy())
    for _ in range(2):
        process.start(0.0)
        wait_for(lambda: process.poll(0.0))
    assert not process.attempt.progress().joined
    assert process.has_joined()


def test_the_tail_of_a_log_ends_before_the_summary_of_torchrun(tmp_path):
    log = tmp_path / "log"
    attempt = Attempt(log, None)
    log.write_text(
        "[rank1]: ValueError: mine\n"
        "E1 torch/distributed/elastic/multiprocessing/api.py:9] failed (exitcode: 1) local_rank\n"
        + "  frame\n" * 40
        + "torch.distributed.elastic.multiprocessing.errors.ChildFailedError: \n"
    )
    assert attempt.last_error() == "ValueError: mine"


def worker_of(folder):
    wait_for((folder / "worker").exists, "the worker starts")
    return int((folder / "worker").read_text())


@pytest.mark.parametrize("number", [signal.SIGKILL, signal.SIGTERM])
@pytest.mark.parametrize("by_pid", [False, True])
def test_workers_in_other_sessions_end_with_the_command(fleet, number, by_pid):
    spec = command(fleet, "learner-0", "echo $$ > pid; " + STARTS_WORKER + FOREVER)
    process = Process(spec, RestartPolicy())
    process.start(0.0)
    worker = worker_of(fleet.folder)
    assert process.pid == int((fleet.folder / "pid").read_text())
    if by_pid:
        os.kill(process.pid, number)
    else:
        process.stop(number)
    wait_for(lambda: process.poll(1.0), "the command ends")
    assert gone(worker)
    assert process.exit_code == -number
    assert process.state is (State.WAITING if by_pid else State.STOPPED)


def test_workers_end_when_the_supervisor_is_killed(tmp_path):
    script = (
        "import sys, pathlib, tests.fleet.local.test_supervised_command as t\n"
        "t.supervise(t.ShellFleet(pathlib.Path(sys.argv[1])), t.STARTS_WORKER + t.FOREVER)"
    )
    root = Path(__file__).parents[3]
    with subprocess.Popen([sys.executable, "-c", script, str(tmp_path)], cwd=root) as parent:
        try:
            worker = worker_of(tmp_path)
        finally:
            parent.kill()
    wait_for(lambda: gone(worker), "the worker dies")


def test_a_log_is_rotated_and_its_last_error_is_still_found(fleet, monkeypatch):
    monkeypatch.setattr("diloco_fleet.local.process.LOG_BYTES", 1000)
    wait = "while [ -s logs/{name}.log ]; do sleep 0.01; done; "
    spec = fleet.spec(
        "learner-0", f"seq 500; {wait} seq 501 1000; {wait} echo ValueError: late; exit 1"
    )
    process = Process(spec, RestartPolicy())
    process.start(0.0)
    wait_for(lambda: process.poll(0.0), "the command ends")
    assert process.attempt.last_error() == "ValueError: late"
    [segment] = segments_of(spec.log)
    assert segment.path.read_text().split() == [str(n) for n in range(501, 1001)]


def test_progress_is_read_across_a_rotation_of_the_journal(tmp_path):
    def append(*lines):
        with path.open("a") as file:
            file.writelines(json.dumps(line) + "\n" for line in lines)

    path = tmp_path / "journal.jsonl"
    append({"kind": "step", "local_step": 1}, {"kind": "stop", "draining": True})
    attempt = Attempt(None, path)
    append({"kind": "step", "local_step": 7})
    move_to_segment(path)
    append({"kind": "step", "local_step": 9}, {"kind": "stop", "finished": True})
    assert attempt.progress() == AttemptProgress(
        joined=True, num_steps=3, finished=True, has_left=True
    )


def test_an_evaluator_is_told_of_the_end_of_the_training_but_not_of_an_earlier_one(fleet):
    supervise(fleet, LEAVES, evaluates=SERVES)
    assert fleet.files.trained.exists()
    supervise(fleet, SERVES, evaluates=SERVES, stop_when=lambda: True)
    assert not fleet.files.trained.exists()


@pytest.mark.parametrize(
    ("records", "rank_error", "how"),
    [
        (LEAVES, "", ""),
        (TRAINS, "", " (exit code 1)"),
        (LEAVES, "[rank0]: OSError: the disk is full", " (exit code 1)"),
    ],
    ids=["left", "killed before it left", "failed to save"],
)
def test_the_traceback_of_a_stopped_torchrun_is_no_crash(fleet, records, rank_error, how):
    (fleet.folder / "output").write_text(
        "torch/distributed/elastic/agent/server/api.py:753] Received 15 death signal\n"
        "torch/distributed/elastic/multiprocessing/api.py:1028] Sending process 8 closing signal\n"
        f"{rank_error}\nTraceback (most recent call last):\n"
        "torch.distributed.elastic.multiprocessing.api.SignalException: Process 7 got signal: 15\n"
    )
    script = f"trap 'cat output; exit 1' TERM; {records} touch a.up; "
    supervise(fleet, script + FOREVER, stop_when=lambda: fleet.up("a"))
    assert f"learner-0 has stopped{how}" in fleet.said
    assert ("a clean stop" in fleet.files.log_of("learner-0").read_text()) == (not how)
