"""The conductor: timing and targets of injections, recovery, and the end of a scenario."""

import math

import pytest

from diloco_fleet.chaos.conductor import Action, Begin, Heal, Phase
from diloco_fleet.chaos.scenario import AbortWhen, Fault, FaultKind
from tests.support.chaos.fake_fleet import UNKNOWN, FakeFleet
from tests.support.chaos.play import conducted, dies, freeze, kill, over, play
from tests.support.messages import mentions


def test_injection_waits_for_all_learners_and_an_in_sync_standby() -> None:
    fleet = FakeFleet(in_sync=False)
    conductor = conducted(fleet, kill())
    for _ in range(20):
        assert not conductor.handle(fleet.sample())
        fleet.sleep(0.5)
    assert conductor.phase is Phase.STEADYING
    fleet.in_sync = True
    conductor.handle(fleet.sample())
    assert conductor.phase is Phase.INJECTING


def test_unsteady_fleet_aborts_with_a_reason_and_no_faults() -> None:
    fleet = FakeFleet(away={"learner-2": 1e9})
    conductor = conducted(fleet, kill())
    assert play(conductor, fleet, over(conductor)) == []
    assert "the first contribution of learner-2" in conductor.stopped


def test_restart_before_the_steady_state_is_not_a_crash() -> None:
    fleet = FakeFleet(away={"learner-2": 1e9}, restarts={"learner-0": 4})
    conductor = conducted(fleet, kill())
    play(conductor, fleet, over(conductor))
    assert conductor.restarts == conductor.crashes == {}


def test_awaited_describes_the_current_wait() -> None:
    fleet = FakeFleet(in_sync=False)
    conductor = conducted(fleet, kill())
    assert not conductor.awaited
    play(conductor, fleet, lambda: conductor.awaited == "no standby is in sync")
    fleet.in_sync = True
    play(conductor, fleet, lambda: conductor.phase is Phase.INJECTING)
    assert not conductor.awaited
    play(conductor, fleet, lambda: conductor.phase is Phase.SETTLING, dies(fleet, 60.0))
    assert mentions(conductor.awaited, "recovery", "kill learner-1")


def test_killed_learner_recovers_when_its_next_incarnation_contributes() -> None:
    """A late push of the previous incarnation does not count."""
    fleet = FakeFleet()
    conductor = conducted(fleet, kill())
    play(conductor, fleet, over(conductor), dies(fleet, 6.0))
    [record] = conductor.records
    assert record.began_s is not None
    assert record.recovered_s is not None
    assert record.recovered_s >= record.began_s + 6.0
    assert record.merging_s is not None
    assert record.merging_s < record.recovered_s, "the others merged on"


def test_a_leader_that_was_killed_is_replaced_in_a_later_term() -> None:
    """Rounds of the old term do not count, and a standby must be in sync again."""
    fleet = FakeFleet()
    conductor = conducted(fleet, kill("the leader"))

    def act(action: Action) -> None:
        if isinstance(action, Begin):
            assert action.groups == (("synchronizer-0",),)
            fleet.in_sync = False

    play(conductor, fleet, lambda: conductor.records[0].began_s is not None, act)
    record = conductor.records[0]
    for _ in range(10):
        fleet.sleep(0.5)
        conductor.handle(fleet.sample())
    assert record.merging_s is None, "the old term merges on as far as is seen"
    fleet.term, fleet.leader = 2, "synchronizer-1"
    fleet.accepted = dict.fromkeys(fleet.accepted, 0)
    play(conductor, fleet, lambda: record.merging_s is not None)
    assert record.recovered_s is None, "no standby is in sync"
    fleet.in_sync = True
    play(conductor, fleet, over(conductor))
    assert record.recovered_s is not None


def test_surviving_leader_recovers_in_its_own_term() -> None:
    """A freeze or clock skew need not cause a failover."""
    fleet = FakeFleet()
    conductor = conducted(fleet, freeze("the leader"))
    play(conductor, fleet, over(conductor))
    assert conductor.records[0].targets == (("synchronizer-0",),)
    assert conductor.records[0].recovered_s is not None


def test_lasting_fault_is_healed_on_time_and_then_recovers() -> None:
    fleet = FakeFleet()
    conductor = conducted(fleet, freeze())

    def act(action: Action) -> None:
        fleet.away = {"learner-1": 1e9} if isinstance(action, Begin) else {}

    done = play(conductor, fleet, over(conductor), act)
    assert [type(action) for action in done] == [Begin, Heal]
    [record] = conductor.records
    assert record.began_s is not None
    assert record.healed_s == pytest.approx(record.began_s + 4.0, abs=1.0)
    assert record.recovered_s is not None
    assert record.recovered_s > record.healed_s


def test_active_fault_is_healed_at_the_end() -> None:
    fleet = FakeFleet()
    conductor = conducted(fleet, freeze(at_s=25.0, duration_s=500.0))
    done = play(conductor, fleet, over(conductor))
    assert [type(action) for action in done] == [Begin, Heal]
    assert conductor.records[0].healed_s == pytest.approx(30.0, abs=1.0)


def test_stopping_heals_everything_at_once() -> None:
    fleet = FakeFleet()
    conductor = conducted(fleet, freeze("learner-0", duration_s=500.0), freeze(duration_s=500.0))
    play(conductor, fleet, lambda: all(x.began_s is not None for x in conductor.records))
    assert sorted(x.number for x in conductor.stop("asked")) == [0, 1]
    assert conductor.phase is Phase.OVER
    assert conductor.handle(fleet.sample()) == []


def test_random_target_excludes_current_targets() -> None:
    fleet = FakeFleet()
    faults = [freeze("random learner", at_s=2.0 + i, duration_s=20.0) for i in range(3)]
    conductor = conducted(fleet, *faults)
    done = play(conductor, fleet, over(conductor))
    triggered = [name for x in done if isinstance(x, Begin) for name in x.groups[0]]
    assert sorted(triggered) == ["learner-0", "learner-1", "learner-2"]


def test_learners_are_spared_until_others_are_back() -> None:
    fleet = FakeFleet()
    faults = [
        Fault(
            fault=FaultKind.FREEZE, who="random learner", at_s=(2.0 + i,), duration_s=8.0, spare=2
        )
        for i in range(2)
    ]
    conductor = conducted(fleet, *faults)
    play(conductor, fleet, over(conductor))
    first, second = conductor.records
    assert mentions(second.held, "learners", "spare")
    assert first.recovered_s is not None
    assert second.began_s is not None
    assert second.began_s >= first.recovered_s


def test_a_second_fault_of_synchronizers_waits_until_the_first_is_over() -> None:
    fleet = FakeFleet()
    conductor = conducted(fleet, kill("the leader", 2.0), kill("the leader", 3.0))

    def act(action: Action) -> None:
        if isinstance(action, Begin):
            fleet.in_sync, fleet.term = False, fleet.term + 1
            fleet.leader = "synchronizer-1"
            fleet.accepted = dict.fromkeys(fleet.accepted, 0)

    play(conductor, fleet, lambda: conductor.records[0].merging_s is not None, act)
    assert conductor.records[1].began_s is None
    assert mentions(conductor.records[1].held, "standby", "in sync")
    fleet.in_sync = True
    play(conductor, fleet, lambda: conductor.records[1].began_s is not None, act)
    assert conductor.records[0].recovered_s is not None
    assert conductor.records[1].targets == (("synchronizer-1",),)


def test_drain_targets_and_restarts_every_process_on_the_node() -> None:
    fleet = FakeFleet(nodes={"learner-0": "a", "learner-1": "b", "learner-2": "b", "redis": "a"})
    fault = Fault(fault=FaultKind.DRAIN, who="learner-1", at_s=(2.0,), duration_s=4.0)
    conductor = conducted(fleet, fault)

    def act(action: Action) -> None:
        if isinstance(action, Begin):
            assert action.groups == (("learner-1", "learner-2"),)
            fleet.dead = dict.fromkeys(action.groups[0], fleet.now_s + 6.0)

    play(conductor, fleet, over(conductor), act)
    [record] = conductor.records
    assert record.recovered_s is not None
    assert record.began_s is not None
    assert record.recovered_s >= record.began_s + 6.0
    assert conductor.crashes == {}


def test_a_partition_cuts_the_first_group_off_from_the_rest() -> None:
    fleet = FakeFleet()
    cut = Fault(
        fault=FaultKind.PARTITION,
        between=("the follower, learner-2", "rest"),
        at_s=(2.0,),
        duration_s=5.0,
    )
    conductor = conducted(fleet, cut)
    done = play(conductor, fleet, over(conductor))
    [begin] = [action for action in done if isinstance(action, Begin)]
    assert begin.groups == (
        ("synchronizer-1", "learner-2"),
        ("evaluator", "learner-0", "learner-1", "redis", "synchronizer-0"),
    )


def test_event_triggers_its_fault() -> None:
    fleet = FakeFleet()
    after = Fault(fault=FaultKind.KILL, who="learner-0", on="leader-change")
    conductor = conducted(fleet, after)
    play(conductor, fleet, lambda: fleet.global_step > 20)
    assert conductor.records[0].began_s is None
    fleet.term, fleet.accepted = 2, dict.fromkeys(fleet.accepted, 0)
    done = play(conductor, fleet, lambda: conductor.records[0].began_s is not None)
    assert [type(action) for action in done] == [Begin]


def test_fault_point_is_armed_once_and_recorded_when_triggered() -> None:
    fleet = FakeFleet()
    donor = Fault(fault=FaultKind.KILL, who="the donor", on="mid_recovery", first_s=1.0)
    conductor = conducted(fleet, donor)
    done = play(conductor, fleet, lambda: fleet.global_step > 20)
    [arm] = done
    assert arm == Begin(number=0, fault=donor, groups=(("learner-*",),))
    assert conductor.records[0].began_s is None
    fleet.triggered[0], fleet.dead["learner-2"] = "learner-2", fleet.now_s + 2.0
    play(conductor, fleet, over(conductor))
    [record] = conductor.records
    assert record.targets == (("learner-2",),)
    assert record.recovered_s is not None


def test_a_standstill_aborts_and_heals() -> None:
    from diloco_fleet.chaos.scenario import AbortWhen

    fleet = FakeFleet()
    conductor = conducted(
        fleet, freeze(duration_s=500.0), abort=AbortWhen(without_merging_s=5.0), duration_s=100.0
    )

    def act(_: Action) -> None:
        fleet.merging = False

    done = play(conductor, fleet, over(conductor), act)
    assert "has not advanced" in conductor.stopped
    assert [type(action) for action in done] == [Begin, Heal]


def test_no_fault_is_injected_after_an_abort() -> None:
    fleet = FakeFleet()
    conductor = conducted(fleet, kill(at_s=0.0), abort=AbortWhen(learners_below=4))
    assert play(conductor, fleet, over(conductor)) == []
    assert conductor.stopped == "only 3 learners are running"
    assert conductor.records[0].began_s is None


def test_a_fleet_that_ends_is_noticed() -> None:
    fleet = FakeFleet()
    conductor = conducted(fleet, kill())
    play(conductor, fleet, lambda: conductor.phase is Phase.INJECTING)
    fleet.ended = "run failed"
    conductor.handle(fleet.sample())
    assert conductor.phase is Phase.OVER
    assert "run failed" in conductor.stopped


def test_expiry_of_an_untargeted_learner_is_counted() -> None:
    """A learner with a slow link has to stay; one that was frozen may go."""
    fleet = FakeFleet()
    slow = Fault(
        fault=FaultKind.BANDWIDTH, who="learner-0", mbit_per_s=10, at_s=(2.0,), duration_s=5.0
    )
    conductor = conducted(fleet, slow, freeze())

    def act(action: Action) -> None:
        if isinstance(action, Begin):
            fleet.states[action.groups[0][0]] = "gone"

    play(conductor, fleet, over(conductor), act)
    assert conductor.expired == {"learner-0"}


def test_only_unplanned_exits_count_as_crashes() -> None:
    fleet = FakeFleet(restarts={"synchronizer-1": 4})
    conductor = conducted(fleet, kill())
    play(conductor, fleet, lambda: conductor.records[0].began_s is not None, dies(fleet, 2.0))
    fleet.dead["synchronizer-1"] = fleet.now_s + 1.0
    play(conductor, fleet, over(conductor))
    assert fleet.restarts == {"learner-1": 1, "synchronizer-1": 5}
    assert conductor.crashes == {"synchronizer-1": 1}


def test_the_longest_standstill_is_measured_from_the_steady_state_on() -> None:
    fleet = FakeFleet()
    conductor = conducted(fleet, kill())
    play(conductor, fleet, lambda: conductor.phase is Phase.INJECTING)
    fleet.merging = False
    start_s = fleet.now_s
    play(conductor, fleet, lambda: fleet.now_s > start_s + 6.0)
    fleet.merging = True
    play(conductor, fleet, over(conductor))
    assert conductor.longest_without_merging_s == pytest.approx(6.5, abs=1.5)


def test_exit_without_a_restart_counts_as_a_crash() -> None:
    fleet = FakeFleet()
    conductor = conducted(fleet, kill())
    play(conductor, fleet, lambda: conductor.phase is Phase.INJECTING)
    fleet.dead["learner-2"] = 1e9
    play(conductor, fleet, over(conductor), dies(fleet, 2.0))
    assert conductor.crashes == {"learner-2": 1}


def test_emptying_redis_does_not_excuse_a_redis_crash() -> None:
    fleet = FakeFleet()
    conductor = conducted(fleet, Fault(fault=FaultKind.REDIS_EMPTY, at_s=(2.0,)))
    play(conductor, fleet, lambda: conductor.records[0].began_s is not None)
    fleet.dead["redis"] = fleet.now_s + 2.0
    play(conductor, fleet, over(conductor))
    assert conductor.crashes == {"redis": 1}


@pytest.mark.parametrize(
    ("between", "expired"), [("the leader", set()), ("the follower", {"learner-0"})]
)
def test_learner_partitioned_from_the_leader_may_expire(between: str, expired: set[str]) -> None:
    """This holds for either group. A learner that still reaches the leader may not expire."""
    fleet = FakeFleet()
    cut = Fault(fault=FaultKind.PARTITION, between=(between, "rest"), at_s=(2.0,), duration_s=5.0)
    conductor = conducted(fleet, cut)

    def act(action: Action) -> None:
        fleet.states["learner-0"] = "gone" if isinstance(action, Begin) else "live"

    play(conductor, fleet, over(conductor), act)
    assert conductor.expired == expired


@pytest.mark.parametrize("state", ["live", "disconnected"])
def test_heartbeat_gap_of_an_untargeted_learner_is_measured(state: str) -> None:
    """The gap also counts if the connection broke and the learner returns later."""
    fleet = FakeFleet()
    conductor = conducted(fleet, freeze())
    play(conductor, fleet, lambda: conductor.phase is Phase.INJECTING)
    fleet.states["learner-2"], fleet.silent_s = state, {"learner-2": 7.0, "learner-1": 9.0}
    play(conductor, fleet, lambda: conductor.records[0].began_s is not None)
    fleet.silent_s["learner-1"] = 99.0
    play(conductor, fleet, over(conductor))
    assert conductor.longest_silence_s == pytest.approx(9.0)


@pytest.mark.parametrize("state", ["expected", "disconnected", "gone", UNKNOWN])
def test_target_that_is_not_live_at_injection_must_also_recover(state: str) -> None:
    """A new leader has not seen every learner yet."""
    fleet = FakeFleet()
    conductor = conducted(fleet, kill("learner-1", at_s=2.0), duration_s=4.0)

    def act(action: Action) -> None:
        fleet.away["learner-1"] = math.inf

    play(conductor, fleet, lambda: conductor.phase is Phase.INJECTING)
    fleet.states["learner-1"] = state
    play(conductor, fleet, over(conductor), act)
    [record] = conductor.records
    assert record.began_s is not None
    assert record.merging_s is not None
    assert record.recovered_s is None, "it is left out for ever"


@pytest.mark.parametrize("state", ["left", "drained"])
def test_departed_learner_is_not_awaited(state: str) -> None:
    fleet = FakeFleet()
    conductor = conducted(fleet, freeze("learner-1"), duration_s=8.0)
    play(conductor, fleet, lambda: conductor.phase is Phase.INJECTING)
    fleet.states["learner-1"], fleet.away["learner-1"] = state, math.inf
    play(conductor, fleet, over(conductor))
    assert conductor.records[0].recovered_s is not None


@pytest.mark.parametrize(("between", "recovers"), [("the leader", False), ("the follower", True)])
def test_learner_partitioned_from_the_leader_must_contribute_again(
    between: str, *, recovers: bool
) -> None:
    """A side of a partition is cut off whichever of the two is named first."""
    fleet = FakeFleet()
    cut = Fault(fault=FaultKind.PARTITION, between=(between, "rest"), at_s=(2.0,), duration_s=3.0)
    conductor = conducted(fleet, cut, duration_s=8.0)

    def act(action: Action) -> None:
        fleet.away["learner-0"] = math.inf

    play(conductor, fleet, over(conductor), act)
    assert (conductor.records[0].recovered_s is not None) == recovers
