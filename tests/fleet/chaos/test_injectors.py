"""The contract of all injectors: an injected fault is visible and a healed one is gone."""

from collections.abc import Iterator
from functools import partial
from pathlib import Path

import pytest

from benchmarks.harness.polling import wait_for
from decoupled_diloco.errors import DilocoError, Reason
from diloco_fleet.chaos.scenario import Fault
from diloco_fleet.chaos.undo import ActiveFault
from tests.support.chaos.bench import (
    CUT,
    FREEZE,
    KILL,
    LATE,
    NO_REDIS,
    SLOW,
    Bench,
    Containers,
    Pods,
    Processes,
)


@pytest.fixture(params=["process", "docker", "kubernetes"])
def bench(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[Bench]:
    made: Bench
    if request.param == "process":
        made = Processes(tmp_path)
    else:
        made = Containers() if request.param == "docker" else Pods()
    try:
        yield made
    finally:
        made.hands.heal_all()
        made.close()


@pytest.mark.parametrize("fault", [FREEZE, CUT, SLOW, LATE, NO_REDIS], ids=lambda x: str(x.fault))
def test_lasting_fault_is_visible_until_healed(bench: Bench, fault: Fault) -> None:
    if fault in (SLOW, LATE) and isinstance(bench, Pods):
        assert bench.hands.refusal(fault)
        return
    bench.inject(0, fault)
    wait_for(lambda: bool(bench.disturbed()), "it shows")
    bench.hands.heal(0)
    wait_for(lambda: not bench.disturbed(), "it is gone")
    bench.hands.heal(0)
    assert bench.hands.heal_all() == []


def test_kill_terminates_the_target_and_leaves_nothing_to_heal(bench: Bench) -> None:
    bench.inject(0, KILL)
    wait_for(lambda: bench.renewed("learner-1"), "it is dead")
    assert bench.hands.heal_all() == []
    assert not bench.disturbed()


def test_one_healing_leaves_the_other_faults_alone(bench: Bench) -> None:
    bench.inject(0, FREEZE if isinstance(bench, Pods) else SLOW)
    wait_for(lambda: bool(bench.disturbed()), "it shows")
    first = bench.disturbed()
    bench.inject(1, NO_REDIS)
    bench.inject(2, CUT)
    bench.hands.heal(2)
    bench.hands.heal(1)
    assert bench.disturbed() == first
    bench.hands.heal(0)
    assert not bench.disturbed()


def test_everything_is_healed_at_once(bench: Bench) -> None:
    slow = () if isinstance(bench, Pods) else (SLOW,)
    for number, fault in enumerate((*slow, CUT, FREEZE, NO_REDIS)):
        bench.inject(number, fault)
    assert bench.hands.heal_all() == []
    wait_for(lambda: not bench.disturbed(), "all is as before")


def test_healing_tolerates_a_frozen_target_that_died(bench: Bench) -> None:
    bench.inject(0, FREEZE)
    bench.end("learner-1")
    bench.hands.heal(0)
    assert bench.hands.heal_all() == []


def test_missing_target_is_an_error(bench: Bench) -> None:
    bench.end("learner-1")
    with pytest.raises(DilocoError) as caught:
        bench.inject(0, KILL)
    assert caught.value.reason is Reason.TARGET_NOT_FOUND
    assert "learner-1" in caught.value.message


def test_an_undoing_that_fails_stops_no_other_and_is_tried_again() -> None:
    """This holds for any exception, because engines and disks fail in unforeseen ways."""
    active, left, done = ActiveFault(), {"b"}, []

    def undoing(name: str) -> None:
        if name in left:
            raise RuntimeError(name)
        done.append(name)

    for name in "abc":
        active.keep(partial(undoing, name))
    with pytest.raises(DilocoError, match=r"not healed: RuntimeError: b$"):
        active.undo()
    assert done == ["c", "a"]
    left.clear()
    active.undo()
    assert done == ["c", "a", "b"]
