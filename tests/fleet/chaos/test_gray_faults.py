"""Faults that leave a process running: what they cut, and the demand that merging resumes."""

import json
import os
from concurrent.futures import ThreadPoolExecutor, wait
from contextlib import closing
from dataclasses import replace

import pytest

from decoupled_diloco.errors import Reason
from decoupled_diloco.fault_points import VARIABLE, Faults, for_process
from diloco_fleet.chaos.conductor import Begin, Heal
from diloco_fleet.chaos.injector import refuse_impossible
from diloco_fleet.chaos.judge import check_resuming
from diloco_fleet.chaos.kubernetes.injector import KubernetesInjector
from diloco_fleet.chaos.process.own_fleet import ProcessInjector
from diloco_fleet.chaos.scenario import Direction, Fault, FaultKind
from diloco_fleet.chaos.scenario_file import load_scenario
from diloco_fleet.chaos.targets import resolve_target
from tests.support.chaos.bench import Processes
from tests.support.chaos.fake_cluster import NOWHERE
from tests.support.chaos.fake_fleet import LEARNERS, NAMES, FakeFleet
from tests.support.chaos.play import conducted, over, play
from tests.support.messages import raises

SCENARIOS = {x: load_scenario(x) for x in ("one-way-partition", "leader-cut-off", "hung-disk")}
DEAF, CUT_OFF, HANG = (x.faults[0] for x in SCENARIOS.values())
LEADER = ("synchronizer-0",)


@pytest.mark.parametrize("short", [False, True])
@pytest.mark.parametrize("name", SCENARIOS)
def test_shipped_scenarios_demand_merging_within_20_s_of_a_longer_fault(name, short):
    scenario = load_scenario(name, short=short)
    [fault] = scenario.faults
    assert fault.resumes_s == 20 < fault.duration_s <= scenario.duration_s - max(fault.at_s)


# -- the verdict ----------------------------------------------------------------------------------


def judged(stall_s: float, scenario_s: float = 60.0):
    """Returns the check of a hung disk that stops merging two seconds after it begins."""
    fleet = FakeFleet()
    conductor = conducted(fleet, replace(HANG, at_s=(2.0,)), duration_s=scenario_s)
    [record] = conductor.records

    def is_over() -> bool:
        lasted_s = fleet.now_s - conductor.zero_s - (record.began_s or 0.0)
        fleet.merging = not (record.is_open and 2.0 <= lasted_s < 2.0 + stall_s)
        return over(conductor)()

    assert [type(x) for x in play(conductor, fleet, is_over)] == [Begin, Heal]
    assert record.recovered_s is not None, "the fleet recovers once the fault is healed"
    return check_resuming(record)


@pytest.mark.parametrize(
    ("stall_s", "found", "holds"),
    [(0, "0.0 s", True), (8, "8.0 s", True), (25, "25.0 s", False), (1000, "38.0 s", False)],
)
def test_merging_must_resume_in_time_and_before_the_healing(stall_s, found, holds):
    check = judged(stall_s)
    assert (check.found, check.holds) == (found, holds)


def test_a_fault_that_ends_before_its_bound_proves_nothing():
    check = judged(1000, scenario_s=15.0)
    assert not check.holds
    assert "lasted only 13.0 s" in check.found


# -- processes ------------------------------------------------------------------------------------


def test_every_site_is_all_learners_and_relays():
    found = resolve_target("every site", NAMES | {"relay-0", "shard-0"}, LEADER[0], 0.0)
    assert set(found) == {*LEARNERS, "relay-0"}


@pytest.mark.parametrize(
    ("direction", "as_server", "as_client"),
    [(Direction.INBOUND, "up", "down"), (Direction.OUTBOUND, "down", "up")],
)
def test_a_one_way_partition_cuts_one_way_of_each_link(tmp_path, direction, as_server, as_client):
    groups = (LEADER, ("learner-0", "synchronizer-1", "redis"))
    with closing(Processes(tmp_path)) as bench:
        bench.hands.begin(Begin(number=0, fault=replace(DEAF, direction=direction), groups=groups))
        assert bench.disturbed() == {
            f"learner-0 to synchronizer-0: cut blackhole {as_server}",
            f"synchronizer-1 to synchronizer-0: cut blackhole {as_server}",
            f"synchronizer-0 to synchronizer-1: cut blackhole {as_client}",
            f"synchronizer-0 to redis: cut blackhole {as_client}",
        }
        bench.hands.heal(0)
        assert not bench.disturbed()


@pytest.mark.parametrize(
    ("between", "words"),
    [
        (("the leader", "every site"), ""),
        (("the leader", "the follower, redis"), ""),
        (("the leader", "rest"), "the links to shards have no proxy"),
        (("learner-0", "every relay, the leader"), "the links to shards have no proxy"),
    ],
)
def test_a_hub_with_shards_and_relays_can_be_cut_where_it_has_proxies(tmp_path, between, words):
    scenario = SCENARIOS["leader-cut-off"]
    scenario = replace(scenario, fleet=replace(scenario.fleet, shards=2, sites=2))
    injector = ProcessInjector(scenario, tmp_path / "run", {}, print)
    assert injector.refusal(replace(CUT_OFF, between=between)).partition(";")[0] == words


def test_a_hung_disk_holds_only_its_process_and_its_store(tmp_path):
    with closing(Processes(tmp_path, HANG)) as bench, ThreadPoolExecutor(1) as pool:
        script, hands = bench.environment[VARIABLE], bench.hands
        leader, standby = (Faults.parse(for_process(script, f"synchronizer-{x}")) for x in (0, 1))
        hands.begin(Begin(number=0, fault=HANG, groups=(LEADER,)))
        file = bench.files.store_of(0) / "run.json"
        opening = pool.submit(leader.wait_for_disk, file.parent / os.pardir / file.parent.name)
        standby.wait_for_disk(file)
        leader.wait_for_disk(bench.files.metrics)
        is_waiting = not wait([opening], 0.1).done
        hands.heal(0)
    assert is_waiting


# -- containers and pods --------------------------------------------------------------------------


@pytest.mark.parametrize("fault", [DEAF, CUT_OFF], ids=["one way", "from the sites"])
def test_a_container_gets_a_filter_and_keeps_its_networks(engine, host, injector, fault):
    leader, learner = engine.by_service("synchronizer"), engine.by_service("learner-b")
    learner.networks["dc-b"]["IPAddress"] = "10.2.0.5"
    networks = set(leader.networks)
    injector.begin(Begin(number=0, fault=fault, groups=(LEADER, ("learner-2",))))
    [(pid, rules)] = host.filters.items()
    assert pid == leader.attrs["State"]["Pid"]
    assert (rules["deny"], rules["direction"]) == (["10.2.0.5"], fault.direction)
    assert set(leader.networks) == networks
    injector.heal(0)
    assert not host.filters


def test_the_network_of_the_host_is_never_filtered(host, injector, monkeypatch):
    monkeypatch.setattr(host, "shares_network", lambda _: True)
    with raises(Reason.FAULT_IMPOSSIBLE, "network of the host"):
        injector.begin(Begin(number=0, fault=DEAF, groups=(LEADER, LEARNERS)))
    assert not host.filters


def test_a_filter_needs_root_and_ipv4_but_a_plain_partition_does_not(engine, host, injector):
    plain = Fault(fault=FaultKind.PARTITION, between=CUT_OFF.between, at_s=(1.0,), duration_s=5.0)
    engine.by_service("learner-b").networks["dc-b"]["GlobalIPv6Address"] = "fd00::5"
    assert "IPv4" in injector.refusal(CUT_OFF)
    host.why_not = "it needs root"
    assert (injector.refusal(CUT_OFF), injector.refusal(plain)) == ("it needs root", "")


def test_containers_and_pods_refuse_a_hung_disk(injector, pod_injector):
    for each in (injector, pod_injector):
        with raises(Reason.FAULT_IMPOSSIBLE, "disk-hang", "use injector process"):
            refuse_impossible(each, SCENARIOS["hung-disk"])


def test_pods_are_cut_one_way_by_a_filter_but_not_by_a_policy(fake, cluster):
    fake.is_restricted = False
    policies = KubernetesInjector([cluster], NOWHERE, partition="policy")
    assert "--partition filter" in policies.refusal(DEAF)
    assert policies.refusal(CUT_OFF) == ""
    filters = KubernetesInjector([cluster], NOWHERE)
    filters.begin(Begin(number=0, fault=DEAF, groups=(LEADER, LEARNERS)))
    [rules] = [json.loads(words[-1]) for _, words in fake.executed if "apply" in words]
    assert rules["direction"] == "inbound"
    assert filters.heal_all() == []
