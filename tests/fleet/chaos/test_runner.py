"""The runner heals every injected fault, whatever fails on the way."""

from collections.abc import Callable

import pytest

from decoupled_diloco.errors import DilocoError, Reason, UsageError
from decoupled_diloco.telemetry.records import Step
from diloco_fleet.chaos.injector import refuse_impossible
from diloco_fleet.chaos.judge import Verdict
from diloco_fleet.chaos.result import Result
from diloco_fleet.chaos.runner import Interruption, Runtime, run_scenario
from diloco_fleet.chaos.sample import Sample
from diloco_fleet.chaos.scenario import Fault, FaultKind, Hypothesis, Scenario
from diloco_fleet.report.records import RunMetrics
from tests.support.chaos.fake_fleet import FakeFleet, FakeInjector
from tests.support.messages import raises


def scenario(*faults: Fault) -> Scenario:
    return Scenario(
        name="test", about="", duration_s=30.0, settle_s=20.0, steady=Hypothesis(expired=0),
        faults=faults,
    )  # fmt: skip


FREEZE = Fault(fault=FaultKind.FREEZE, who="learner-1", at_s=(2.0,), duration_s=500.0)
KILL = Fault(fault=FaultKind.KILL, who="random learner", at_s=(2.0, 12.0))
EMPTY = Fault(fault=FaultKind.REDIS_EMPTY, at_s=(2.0,))


def run(
    injector: FakeInjector,
    *faults: Fault,
    on_line: Callable[[str, Interruption], None] = lambda _line, _interruption: None,
) -> tuple[Result, list[str]]:
    interruption, said = Interruption(), []

    def echo(line: str) -> None:
        said.append(line)
        on_line(line, interruption)

    chosen = scenario(*faults)
    runtime = Runtime(
        echo=echo,
        wall=injector.fleet.now,
        sleep=injector.fleet.sleep,
        interruption=interruption,
    )
    result, _ = run_scenario(chosen, injector, runtime, seed=0)
    return result, said


@pytest.fixture
def injector() -> FakeInjector:
    return FakeInjector(FakeFleet())


def test_a_fleet_that_holds_passes(injector: FakeInjector) -> None:
    result, said = run(injector, KILL)
    assert result.verdict is Verdict.PASSED, said
    assert list(result.recovery_s) == ["kill 0", "kill 1"]
    assert injector.done[-3:] == ["heal all", "settle", "metrics"]


def test_a_partition_lasts_from_the_time_that_it_takes_effect(injector, monkeypatch):
    begin = injector.begin

    def slowly(action):
        injector.fleet.sleep(7.0)
        begin(action)

    monkeypatch.setattr(injector, "begin", slowly)
    between = ("learner-1", "rest")
    cut = Fault(fault=FaultKind.PARTITION, between=between, at_s=(2.0,), duration_s=10.0)
    [record] = run(injector, cut)[0].records
    assert (record.began_s, record.healed_s) == pytest.approx((9.0, 19.0), abs=0.5)


def test_current_wait_is_logged_periodically(injector: FakeInjector) -> None:
    injector.fleet.away["learner-2"] = injector.fleet.now_s + 25.0
    _, said = run(injector, KILL)
    assert said.count("         waiting for the first contribution of learner-2") == 2
    assert not [line for line in said if "waiting for recovery from" in line], (
        "that took no ten seconds"
    )


def test_active_fault_is_healed_at_the_end(injector: FakeInjector) -> None:
    result, _ = run(injector, FREEZE)
    assert injector.done == ["freeze learner-1", "heal", "heal all", "settle", "metrics"]
    assert result.verdict is Verdict.PASSED


def test_steps_in_flight_at_the_end_are_awaited(injector: FakeInjector) -> None:
    """A running fleet has not recorded them yet, so they would count as downtime."""

    def written(until: float) -> RunMetrics:
        step = Step(
            time=until,
            global_step=1,
            loss=1.0,
            num_tokens=1,
            step_s=1.0,
            overhead_s=0.0,
            process_run=0,
        )
        return RunMetrics(steps={"learner-0": (step,)})

    injector.written = [written(1.0), written(2.0), written(9e9)]
    run(injector, KILL)
    assert injector.done.count("metrics") == 3


def test_an_interruption_heals_at_once_and_is_no_verdict(injector: FakeInjector) -> None:
    def interrupt(line: str, interruption: Interruption) -> None:
        if "freeze learner-1" in line:
            interruption.why = "SIGTERM"

    result, _ = run(injector, FREEZE, on_line=interrupt)
    assert result.verdict is Verdict.INTERRUPTED
    assert "SIGTERM" in result.stopped
    assert injector.done == ["freeze learner-1", "heal", "heal all", "settle", "metrics"]
    assert not injector.open


@pytest.mark.parametrize(
    "line",
    ["waiting for a steady state", "the fleet is steady", "no more faults", "everything is healed"],
)
def test_an_interruption_ends_every_phase(injector: FakeInjector, line: str) -> None:
    def interrupt(said: str, interruption: Interruption) -> None:
        if line in said:
            interruption.why = "SIGHUP"

    result, said = run(injector, FREEZE, on_line=interrupt)
    assert result.verdict is Verdict.INTERRUPTED
    assert not injector.open
    assert injector.done[-3:] == ["heal all", "settle", "metrics"]
    assert any(line in x for x in said)


def test_a_runner_that_fails_half_way_heals_first(injector: FakeInjector) -> None:
    def blind(line: str, _: Interruption) -> None:
        injector.broken = injector.broken or "freeze learner-1" in line

    with pytest.raises(OSError, match="the eye is broken"):
        run(injector, FREEZE, on_line=blind)
    assert injector.done == ["freeze learner-1", "heal all"]
    assert not injector.open


def test_a_fault_that_cannot_be_done_after_all_fails_and_the_rest_goes_on(
    injector: FakeInjector,
) -> None:
    result, _ = run(injector, EMPTY, KILL)
    assert result.verdict is Verdict.FAILED
    assert [check.found for check in result.checks if not check.holds] == ["Redis is not there"]
    assert sum(line.startswith("kill") for line in injector.done) == 2


def test_unhealed_fault_is_reported_and_fails_the_run(injector: FakeInjector) -> None:
    injector.stubborn = {0}
    result, said = run(injector, FREEZE)
    assert result.verdict is Verdict.FAILED
    assert result.unhealed == ("injection 0",)
    assert any("not healed: injection 0" in line for line in said)


def test_a_fleet_that_wrote_nothing_does_not_pass(injector: FakeInjector) -> None:
    injector.written = [RunMetrics()] * 99
    result, _ = run(injector, KILL)
    assert result.verdict is Verdict.FAILED
    broken = {check.name for check in result.checks if not check.holds}
    assert broken == {"rounds", "tokens", "learners"}


def test_a_scenario_of_which_nothing_happened_does_not_pass(injector: FakeInjector) -> None:
    """Random injections without a target fail no check of their own, but prove nothing."""
    nobody = Fault(fault=FaultKind.KILL, who="random learner", mtbf_s=5.0, spare=3)
    result, _ = run(injector, nobody)
    assert result.verdict is Verdict.FAILED
    assert [check.name for check in result.checks if not check.holds] == ["strikes"]


def test_unobservable_fleet_aborts_the_scenario(injector: FakeInjector) -> None:
    def gone() -> Sample:
        raise DilocoError(Reason.ENGINE_UNAVAILABLE, "the engine does not answer")

    def blind(line: str, _: Interruption) -> None:
        if "freeze learner-1" in line:
            injector.look = gone  # type: ignore[method-assign]

    result, _ = run(injector, FREEZE, on_line=blind)
    assert result.verdict is Verdict.ABORTED
    assert "the engine does not answer" in result.stopped
    assert not injector.open


def test_failure_to_settle_is_recorded_in_the_result(injector: FakeInjector) -> None:
    def settle() -> None:
        raise DilocoError(Reason.STORAGE_FAILED, "the disk is gone")

    injector.settle = settle  # type: ignore[method-assign]
    result, said = run(injector, KILL)
    assert result.verdict is Verdict.FAILED
    assert result.unreadable == ("the disk is gone",)
    assert "the disk is gone" in said


def test_impossible_fault_is_refused_before_the_start(injector: FakeInjector) -> None:
    lost = Fault(fault=FaultKind.LOSS, who="learner-1", share=0.1, at_s=(2.0,), duration_s=5.0)
    with raises(Reason.FAULT_IMPOSSIBLE, "fault loss", "loses no packets", kind=UsageError):
        refuse_impossible(injector, scenario(lost))
    ghost = Fault(fault=FaultKind.KILL, who="learner-9", at_s=(2.0,))
    with pytest.raises(UsageError, match="no learner-9") as caught:
        refuse_impossible(injector, scenario(ghost))
    assert caught.value.reason is Reason.TARGET_NOT_FOUND
    refuse_impossible(injector, scenario(KILL, FREEZE, EMPTY))
