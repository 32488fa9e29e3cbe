"""Process faults: an injection needs a real target, and healing works despite failures."""

import json
import os
import signal
import subprocess
import sys
import threading
from pathlib import Path
from types import SimpleNamespace

import pytest

from benchmarks.harness.polling import wait_for
from decoupled_diloco.errors import DilocoError
from diloco_fleet.chaos import pidfd
from diloco_fleet.chaos.conductor import Begin
from diloco_fleet.chaos.pidfd import Frozen
from diloco_fleet.chaos.process import own_fleet
from diloco_fleet.chaos.process.disks import Disks
from diloco_fleet.chaos.process.own_fleet import ProcessInjector
from diloco_fleet.chaos.scenario import Fault, FaultKind
from tests.support.chaos.bench import AT, CUT, FREEZE, KILL, PATIENCE_S, SLOW, Processes, is_frozen
from tests.support.chaos.play import scenario


def test_a_partition_cuts_no_link_within_a_group(tmp_path: Path) -> None:
    bench = Processes(tmp_path)
    try:
        bench.inject(0, CUT)
        cut = {link.name for link in bench.proxies.links if link.state}
        assert cut == {
            "learner-1 to synchronizer-0", "learner-0 to synchronizer-1",
            "learner-2 to synchronizer-1", "synchronizer-0 to synchronizer-1",
            "synchronizer-1 to synchronizer-0", "synchronizer-1 to redis",
        }  # fmt: skip
    finally:
        bench.close()


def test_a_partition_that_would_cut_no_link_is_no_fault(tmp_path: Path) -> None:
    """Learners have no link among themselves: nothing would happen, and pass."""
    apart = Fault(
        fault=FaultKind.PARTITION, between=("learner-0", "every learner"), duration_s=5.0, **AT
    )
    injector = ProcessInjector(scenario(apart, CUT), tmp_path / "run", {}, print)
    assert "no link" in injector.refusal(apart)
    assert injector.refusal(CUT) == ""
    bench = Processes(tmp_path)
    try:
        with pytest.raises(DilocoError, match="no link"):
            bench.hands.begin(Begin(number=0, fault=CUT, groups=(("learner-0",), ("redis",))))
        assert bench.hands.heal_all() == []
    finally:
        bench.close()


def test_frozen_process_is_resumed_without_the_fleet_file(tmp_path: Path) -> None:
    """The file of a fleet that was attached to may be gone by then; its processes are not."""
    bench = Processes(tmp_path)
    try:
        bench.inject(0, FREEZE)
        wait_for(lambda: "learner-1" in bench.disturbed(), "it is frozen")
        everybody = bench.pids
        bench.pids = dict  # type: ignore[method-assign, assignment]
        bench.hands.heal(0)
        bench.pids = everybody  # type: ignore[method-assign]
        wait_for(lambda: not bench.disturbed(), "it goes on")
    finally:
        bench.close()


def test_frozen_process_resumes_if_the_injector_is_killed(tmp_path: Path) -> None:
    """A killed injector cannot heal, and an attached fleet must keep running."""
    bench = Processes(tmp_path)
    victim = bench.popens["learner-1"].pid
    script = (
        "import os, sys, time\n"
        "from diloco_fleet.chaos.pidfd import Frozen\n"
        "from diloco_fleet.chaos import pidfd\n"
        "frozen = Frozen(pidfd.open_process(int(sys.argv[1])))\n"
        "time.sleep(600)\n"
    )
    injector = subprocess.Popen([sys.executable, "-c", script, str(victim)])
    try:
        wait_for(lambda: is_frozen(victim), "it is frozen")
        injector.kill()
        wait_for(lambda: not is_frozen(victim), "it goes on")
    finally:
        injector.kill()
        injector.wait(PATIENCE_S)
        bench.close()


def test_failed_freeze_leaves_no_guard(monkeypatch: pytest.MonkeyPatch) -> None:
    def refuse(*_: object) -> None:
        raise PermissionError(1, "Operation not permitted")

    process = pidfd.open_process(os.getpid())
    before = os.listdir("/proc/self/fd")
    monkeypatch.setattr(pidfd, "send_signal", refuse)
    with pytest.raises(PermissionError):
        Frozen(process)
    assert os.listdir("/proc/self/fd") == before
    os.close(process)


def test_healing_a_fault_point_resumes_only_its_own_process(tmp_path: Path) -> None:
    """This also holds if the process reached the point just before it was disarmed."""
    stop = Fault(fault=FaultKind.FREEZE, who="random learner", on="mid_push", duration_s=5.0)
    bench = Processes(tmp_path, stop, stop)
    log = tmp_path / "faults" / "faults.jsonl"
    try:
        for number in (0, 1):
            bench.hands.begin(Begin(number=number, fault=stop, groups=((f"learner-{number}",),)))
        bench.hands.heal(0)
        assert [x.name for x in log.parent.glob("arm-*")] == ["arm-1"]
        with log.open("a") as file:
            for number in (0, 1):
                os.kill(bench.popens[f"learner-{number}"].pid, signal.SIGSTOP)
                file.write(json.dumps({"name": str(number), "process": f"learner-{number}"}) + "\n")
        wait_for(lambda: bench.disturbed() == {"learner-0", "learner-1"}, "both stopped themselves")
        bench.hands.heal(0)
        wait_for(lambda: bench.disturbed() == {"learner-1"}, "one goes on")
        assert bench.hands.heal_all() == []
        wait_for(lambda: not bench.disturbed(), "both do")
    finally:
        bench.close()


def test_a_link_that_cannot_be_healed_is_tried_again(tmp_path: Path) -> None:
    bench = Processes(tmp_path)
    try:
        bench.inject(0, SLOW)
        link = next(x for x in bench.proxies.links if x.state)
        heal, link.heal = link.heal, lambda: 1 / 0  # type: ignore[method-assign, assignment, return-value]
        with pytest.raises(DilocoError, match="not healed: ZeroDivisionError"):
            bench.hands.heal(0)
        link.heal = heal  # type: ignore[method-assign]
        assert bench.hands.heal_all() == []
        assert not bench.disturbed()
    finally:
        bench.close()


def test_reused_pid_gets_no_signal(tmp_path: Path) -> None:
    """The file of a fleet may name a pid that another process has by now."""
    bench = Processes(tmp_path)
    try:
        # A pid that no process has. Pid 1 may be the parent of pytest, as in a container.
        bench.parent_pid = -1
        with pytest.raises(DilocoError, match="learner-1 is not running"):
            bench.inject(0, KILL)
        assert not bench.renewed("learner-1")
    finally:
        bench.close()


def test_further_stop_request_kills_the_draining_fleet(monkeypatch: pytest.MonkeyPatch) -> None:
    """Only a request during the drain counts, not the Ctrl-C that interrupted the scenario."""
    ended, requests = threading.Event(), list[int]()

    def request_stop() -> None:
        requests.append(answers[-1])
        if len(requests) > 1:
            ended.set()

    monkeypatch.setattr(own_fleet, "_LOOK_S", 0.01)
    fleet = object.__new__(ProcessInjector)
    fleet._thread = threading.Thread(target=ended.wait, args=(60.0,))
    fleet._supervisor = SimpleNamespace(request_stop=request_stop)
    fleet._journal = SimpleNamespace(record=lambda *_, **__: None)
    fleet._disks, fleet._outcome = Disks(), "drained"
    fleet._resolved = SimpleNamespace(command=())
    fleet._thread.start()
    asked, answers = iter([1, 1, 1]), list[int]()

    def times_asked() -> int:
        answers.append(next(asked, 2))
        return answers[-1]

    fleet._times_asked = times_asked
    fleet.settle()
    assert requests == [1, 2], "one stop to drain, and another only after the second request"
