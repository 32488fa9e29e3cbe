"""Faults in relays: targets, recovery, and what each injector knows of relays."""

import signal
from dataclasses import replace
from typing import Any, cast

import pytest

from decoupled_diloco.errors import UsageError
from decoupled_diloco.v1 import admin_pb2
from diloco_fleet.admin.status import Seen
from diloco_fleet.chaos.docker.injector import DockerInjector
from diloco_fleet.chaos.injector import refuse_impossible
from diloco_fleet.chaos.naming import Slot, name_slots
from diloco_fleet.chaos.network.proxy import Proxies
from diloco_fleet.chaos.process.own_fleet import ProcessInjector
from diloco_fleet.chaos.process.wiring import Wiring
from diloco_fleet.chaos.sample import Sample
from diloco_fleet.chaos.scenario_file import load_scenario
from diloco_fleet.chaos.targets import check_target, resolve_target
from diloco_fleet.chaos.watch import with_answers
from diloco_fleet.local.plan import make_plan
from diloco_fleet.run_files import RunFiles
from tests.support.chaos.fake_engine import PROJECT, SLOW, FakeContainer, FakeHost, inject
from tests.support.chaos.fake_fleet import NAMES, FakeFleet
from tests.support.chaos.play import conducted, dies, kill, over, play
from tests.support.fleet.plans import settled
from tests.support.messages import mentions

RELAY_KILL = load_scenario("relay-kill")
RELAYS = frozenset({"relay-0", "relay-1"})


@pytest.mark.parametrize(
    ("target", "found"),
    [("relay-0", ["relay-0"]), ("random relay", ["relay-1"]), ("every relay", sorted(RELAYS))],
)
def test_relays_are_targets(target, found):
    check_target(target, "here")
    assert list(resolve_target(target, NAMES | RELAYS, None, 0.99)) == found


def test_recovery_lasts_until_the_relay_serves():
    fleet = FakeFleet(relays=RELAYS)
    conductor = conducted(fleet, kill("relay-1"), duration_s=16.0)

    def act(action):
        dies(fleet, 1.0)(action)
        fleet.away.setdefault("relay-1", fleet.now_s + 9.0)

    play(conductor, fleet, over(conductor), act)
    assert conductor.records[0].recovery_s == pytest.approx(9.0, abs=0.5)


def test_relay_fault_does_not_wait_for_a_recovering_hub():
    fleet = FakeFleet(relays=RELAYS)
    conductor = conducted(fleet, kill("redis", at_s=1.0), kill("relay-0", at_s=2.0))
    play(conductor, fleet, over(conductor), dies(fleet, 10.0))
    assert conductor.records[1].began_s == pytest.approx(2.0, abs=0.5)


def test_sample_counts_only_the_relays_that_answer():
    relays = [{"state": x} for x in ("serving", "spare", "silent", "starting")]
    status = admin_pb2.GetStatusResponse(role="leading", sites=[{"relays": relays}])
    answers = {"a": Seen(address="a", status=status)}
    assert with_answers(Sample(at_s=0.0, running=frozenset()), answers).num_relays == 2


def test_fleet_without_relays_is_refused_with_the_remedy(injector):
    with pytest.raises(UsageError, match=r"^TARGET_NOT_FOUND.*no relays.*--sites"):
        refuse_impossible(injector, RELAY_KILL)


def test_new_fleet_has_relays_whose_links_to_the_hub_can_be_disturbed(tmp_path):
    injector = ProcessInjector(RELAY_KILL, tmp_path / "run", {}, print)
    assert injector.names >= RELAYS
    assert mentions(injector.refusal(SLOW), "within a site", "docker")
    assert injector.refusal(replace(SLOW, who="relay-0")) == ""
    plan = make_plan(settled(sites=1), RunFiles(tmp_path), {})
    with Proxies() as proxies:
        wiring = Wiring(proxies, plan)
        command = wiring.wired(plan.relays[0]).command
        (link,) = wiring.links_of("relay-0")
        assert command[command.index("--synchronizer") + 1] == link.address != plan.address


def test_container_of_a_relay_can_be_killed(engine):
    engine.all.append(FakeContainer(engine, "relay-b", 1, "relay", ["dc-b"]))
    host, sent = FakeHost(engine), []
    host.signal = lambda _, container, number: sent.append((container, number))
    injector = DockerInjector(cast("Any", engine), PROJECT, host)
    refuse_impossible(injector, RELAY_KILL)
    inject(injector, RELAY_KILL.faults[0], "relay-0")
    assert sent == [("relay-b-1", signal.SIGKILL)]


def test_relays_are_numbered_by_cluster_like_learners():
    slots = [
        Slot("relay", "relay-west", 0, cluster=0),
        Slot("relay", "relay-east", 0, cluster=1),
    ]
    assert name_slots(slots) == {"relay-0": slots[0], "relay-1": slots[1]}
