"""A fleet with two slow learners loses learners and its synchronizer, one test per fault.

The tests share the fleet and run in order; each waits until the fleet has recovered.
"""

import math
import signal
import time
from collections.abc import Iterator
from itertools import pairwise
from typing import Any

import pytest

from tests.support.fleet.harness import IN_FLIGHT, Fleet, Lines, between, diloco, first_after, micro

pytestmark = pytest.mark.integration

LEARNERS = 4
HALF_SPEED, CRAWLING = 2, 3


@pytest.fixture(scope="module")
def fleet(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Fleet]:
    fleet = Fleet(
        tmp_path_factory.mktemp("disturbed"),
        *("--learners", str(LEARNERS), "--global-steps", "0", "--pace", "0.15"),
        *("--slow-learner", f"{HALF_SPEED}:0.5", "--slow-learner", f"{CRAWLING}:0.05"),
        *("--evaluate-every", "60"),
        # A learner whose inner step outlasts a whole cycle of fragments has every copy overwritten.
        settings=micro(interval=24),
    )
    try:
        yield fleet
    finally:
        fleet.close()


def contributions(lines: Lines, index: int) -> Lines:
    return [line for line in lines if f"learner-{index}" in line["contributors"]]


def num_contributions(fleet: Fleet, index: int, since: float = 0.0) -> int:
    lines = [line for line in fleet.rounds() if line["time"] > since]
    return len(contributions(lines, index))


def learner_states(fleet: Fleet, index: int, since: float) -> list[dict[str, Any]]:
    """The synchronizer's records about a learner after a given time."""
    return [
        line
        for line in fleet.lines("synchronizer", "learner")
        if line["learner_id"] == f"learner-{index}" and line["time"] > since
    ]


def wait_for_return(fleet: Fleet, index: int, since: float) -> float:
    """Waits until a learner that died contributes again; returns when it joined again."""
    name = f"learner-{index}"

    def joined() -> dict[str, Any] | None:
        lines = learner_states(fleet, index, since)
        return next((line for line in lines if line["state"] == "joined"), None)

    line = fleet.wait_until(joined, f"{name} to join again")
    when = float(line["time"])
    fleet.wait_until(lambda: num_contributions(fleet, index, when), f"{name} to contribute again")
    return when


def wait_for_work_without(fleet: Fleet, index: int, since: float) -> None:
    """Waits until a learner's death is noticed, and then for further rounds and steps."""
    fleet.wait_until(lambda: learner_states(fleet, index, since), "its death to be noticed")
    fleet.wait_for_rounds(IN_FLIGHT + 1)
    wait_for_steps(fleet, 0, 3)


def wait_for_steps(fleet: Fleet, index: int, number: int) -> None:
    now = time.time()
    fleet.wait_until(lambda: len(between(fleet.steps(index), now, math.inf)) >= number, "steps")


def assert_no_wait_names(fleet: Fleet, index: int, begin: float, end: float) -> None:
    waits = between(fleet.lines("synchronizer", "wait"), begin, end)
    named = [wait for wait in waits if f"learner-{index}" in wait["detail"]]
    assert not named


def test_slow_learners_contribute_without_delaying_others(fleet: Fleet) -> None:
    """Learners at half and one twentieth of the speed do not slow the rounds down."""
    # One slow step can serve several rounds in a row, so contributions do not mark the steps.
    startup_end = fleet.wait_until(fleet.rounds, "the first round")[0]["time"]

    def slow_steps() -> Lines:
        return between(fleet.steps(CRAWLING), startup_end, math.inf)[:3]

    fleet.wait_until(lambda: len(slow_steps()) == 3, "the slowest to step")
    fleet.wait_until(lambda: num_contributions(fleet, CRAWLING) >= 3, "the slowest to contribute")
    rounds = fleet.rounds()
    assert num_contributions(fleet, HALF_SPEED) > num_contributions(fleet, CRAWLING)
    for earlier, later in pairwise(slow_steps()):
        inside = between(rounds, earlier["time"], later["time"])
        assert len(inside) >= 5, "rounds go on while the slowest is in its inner step"
        for index in (0, 1):
            steps = between(fleet.steps(index), earlier["time"], later["time"])
            assert len(steps) >= 5, "the others step on meanwhile"
            assert len(steps) <= 4 * len(inside), "rounds keep to the pace of the fast ones"
            assert len(contributions(inside, index)) >= 0.5 * len(inside)
    assert_no_wait_names(fleet, CRAWLING, startup_end, math.inf)
    assert_no_wait_names(fleet, HALF_SPEED, startup_end, math.inf)


def test_a_killed_learner_is_not_waited_for_and_comes_back(fleet: Fleet) -> None:
    """kill -9: survivors step and merge on, no wait names the dead, it contributes again."""
    with fleet.without_restarts():
        killed = fleet.kill("learner-1")
        wait_for_work_without(fleet, 1, killed)
    back = wait_for_return(fleet, 1, killed)
    rounds = fleet.rounds()

    after = [line for line in rounds if line["time"] > killed]
    steps = between(fleet.steps(0), killed, after[1]["time"])
    assert steps, "a survivor stepped between the kill and the next merge it could serve"

    gone = first_after(learner_states(fleet, 1, killed), killed)
    assert gone is not None
    noticed = gone["time"]
    assert gone["state"] in {"disconnected", "gone"}
    meanwhile = between(rounds, noticed, back)
    assert len(meanwhile) >= 3, "merges go on while it is away"
    assert all("learner-1" not in line["live"] for line in meanwhile[IN_FLIGHT:])
    assert not contributions(meanwhile[IN_FLIGHT:], 1)
    assert len(between(fleet.steps(0), noticed, back)) >= 3
    assert_no_wait_names(fleet, 1, noticed, back)

    incarnations = {line["incarnation"] for line in learner_states(fleet, 1, killed)}
    assert len(incarnations) == 2, "the dead one's and the new one's"
    assert len(fleet.lines("learner-1", "start")) == 2


def test_no_status_names_the_dead(fleet: Fleet) -> None:
    """Samples the waits in `diloco status` while a learner is dead."""
    samples = []

    def is_back() -> bool:
        status = fleet.status()
        state = {entry["learner_id"]: entry["state"] for entry in status["learners"]}
        if state["learner-0"] != "live":
            samples.append(status)
        return any(line["state"] == "joined" for line in learner_states(fleet, 0, killed))

    with fleet.without_restarts():
        killed = fleet.kill("learner-0")
        fleet.wait_until(lambda: is_back() or len(samples) >= 10, "its death to be seen")
    fleet.wait_until(is_back, "learner-0 to join again")
    assert samples, "its death was seen"
    for status in samples:
        for wait in status["waits"]:
            assert "learner-0" not in wait["detail"], wait
    wait_for_return(fleet, 0, killed)


def test_one_survivor_goes_on_alone(fleet: Fleet) -> None:
    """After kill -9 of all learners but one, it merges alone until the others return."""
    dead = (1, HALF_SPEED, CRAWLING)
    with fleet.without_restarts():
        killed = [fleet.kill(f"learner-{index}") for index in dead]
        alone = fleet.wait_until(
            lambda: [
                line
                for line in fleet.rounds()
                if line["time"] > killed[-1] and line["live"] == ["learner-0"]
            ],
            "rounds of the survivor alone",
        )
    assert all(line["contributors"] == ["learner-0"] for line in alone)
    for index, when in zip(dead, killed, strict=True):
        wait_for_return(fleet, index, when)
    text = diloco("status", "--run-dir", str(fleet.files.root)).stdout
    assert all(f"learner-{index}" in text for index in range(LEARNERS))


def test_a_frozen_learner_is_left_out_and_goes_on(fleet: Fleet) -> None:
    """SIGSTOP closes no connection: silence alone is noticed; thawed, it contributes again."""
    frozen = fleet.kill("learner-1", signal.SIGSTOP)

    def noticed() -> dict[str, Any] | None:
        lines = learner_states(fleet, 1, frozen)
        return next((line for line in lines if line["state"] == "gone"), None)

    line = fleet.wait_until(noticed, "its silence to be noticed")
    fleet.wait_for_rounds(10)
    thawed = fleet.kill("learner-1", signal.SIGCONT)
    alone = between(fleet.rounds(), line["time"], thawed)
    assert all("learner-1" not in entry["live"] for entry in alone[IN_FLIGHT:])
    assert_no_wait_names(fleet, 1, line["time"], thawed)
    steps = between(fleet.steps(0), frozen, line["time"])
    assert steps, "nobody waits before it is noticed either"
    fleet.wait_until(lambda: num_contributions(fleet, 1, thawed), "learner-1 to contribute again")


@pytest.mark.parametrize("number", [signal.SIGTERM, signal.SIGKILL], ids=lambda n: n.name)
def test_learners_train_on_without_a_synchronizer(fleet: Fleet, number: signal.Signals) -> None:
    """Local steps continue, no merged round is lost, versions continue, and all rejoin."""
    starts = len(fleet.lines("synchronizer", "start"))
    published = max(step["global_step"] for step in fleet.steps(0))
    with fleet.without_restarts():
        killed = fleet.kill("synchronizer", number)
        for index in (0, 1):
            fleet.wait_until(lambda i=index: fleet.steps(i)[-1]["state"] == "offline", "the outage")
            wait_for_steps(fleet, index, 2)
    fleet.wait_until(
        lambda: len(fleet.lines("synchronizer", "start")) > starts, "another synchronizer"
    )
    started = fleet.lines("synchronizer", "start")[-1]
    for index in range(LEARNERS):
        fleet.wait_until(
            lambda index=index: num_contributions(fleet, index, started["time"]),
            f"learner-{index} to contribute again",
        )
    away = [line for line in fleet.lines("learner-0", "offline") if line["time"] > killed]
    assert away, "the learner says that the synchronizer is away"
    for index in (0, 1):
        trained = between(fleet.steps(index), away[0]["time"], started["time"])
        assert len(trained) >= 2, "training goes on without it"
        assert any(step["state"] == "offline" for step in trained)

    assert started["restored"] is True
    assert started["global_step"] >= published, "what a learner applied is still there"
    written = [line["global_step"] for line in fleet.rounds() if line["time"] < started["time"]]
    assert started["global_step"] >= written[-1], "what was merged is still there"
    steps = [line["global_step"] for line in fleet.rounds()]
    assert steps == sorted(set(steps)), "no global step is merged twice"
    for index in range(LEARNERS):
        versions = [step["global_step"] for step in fleet.steps(index)]
        assert versions == sorted(versions), "no learner goes back"
    if number is signal.SIGTERM:
        drained = between(fleet.lines("synchronizer", "stop"), killed, started["time"])
        assert len(drained) == 1, "it ended in order"


def test_an_interrupt_drains_and_reports(fleet: Fleet) -> None:
    """After Ctrl-C all learners leave, the report counts every fault, and no process is left."""
    evaluations = fleet.lines("evaluator", "evaluation")
    fleet.interrupt()
    assert fleet.wait() == 143, fleet.text()
    assert not fleet.pids()
    report = fleet.report()
    assert report["outcome"] == "drained"
    assert report["problems"] == []
    assert report["rounds_lost"] == 0
    assert report["rounds"] == fleet.global_step()
    unwritten = set(range(1, report["rounds"])) - {x["global_step"] for x in fleet.rounds()}
    after_the_kill = fleet.lines("synchronizer", "start")[-1]
    assert unwritten <= {after_the_kill["global_step"]}, "only SIGKILL takes a round's line with it"
    assert report["restarts_by_process"] == {
        "learner-0": 1,
        "learner-1": 2,
        f"learner-{HALF_SPEED}": 1,
        f"learner-{CRAWLING}": 1,
        "synchronizer": 2,
    }
    assert report["restarts"] == 7
    assert report["uptime"] > 0.9, "somebody trained nearly always"
    assert 0.0 < report["participation"] < 1.0
    left = [
        line["learner_id"]
        for line in fleet.lines("synchronizer", "learner")[-2 * LEARNERS :]
        if line["state"] == "left"
    ]
    assert sorted(left) == [f"learner-{index}" for index in range(LEARNERS)]
    assert (fleet.files.model / "model.safetensors").is_file()
    losses = [line["loss"] for line in fleet.lines("evaluator", "evaluation")]
    assert len(losses) > len(evaluations) - 1
    assert losses[-1] < losses[0] - 1.0, "the loss fell through all of it"
    assert losses[-1] <= min(losses) + 0.3, "and did not rise again"
