"""Faults in shards: targets, recovery, and what each injector knows of shards."""

import math
import signal
from dataclasses import replace
from pathlib import Path
from typing import Any, cast

import pytest
import yaml

from decoupled_diloco.errors import EXIT_USAGE, Reason, UsageError
from decoupled_diloco.v1 import admin_pb2
from diloco_fleet.admin.status import Seen
from diloco_fleet.chaos.conductor import Action, Begin
from diloco_fleet.chaos.docker.injector import DockerInjector
from diloco_fleet.chaos.injector import refuse_impossible
from diloco_fleet.chaos.naming import Slot, name_slots
from diloco_fleet.chaos.process.own_fleet import ProcessInjector
from diloco_fleet.chaos.record import Record
from diloco_fleet.chaos.sample import Sample
from diloco_fleet.chaos.scenario import FleetShape
from diloco_fleet.chaos.scenario_file import load_scenario
from diloco_fleet.chaos.targets import (
    FOLLOWER_SHARD,
    LEADER_SHARD,
    check_exists,
    check_target,
    resolve_groups,
    resolve_target,
)
from diloco_fleet.chaos.watch import with_answers
from tests.support.chaos.fake_engine import PROJECT, SLOW, FakeContainer, FakeHost, inject
from tests.support.chaos.fake_fleet import NAMES, SHARDS, FakeFleet
from tests.support.chaos.play import conducted, kill, over, play
from tests.support.messages import mentions

SHARD_KILL = load_scenario("shard-kill")
OVERLAY = Path(__file__).parents[3] / "compose" / "shards.yaml"


@pytest.mark.parametrize(
    ("target", "leader", "pick", "found"),
    [
        (LEADER_SHARD, "synchronizer-0", 0.0, ("shard-0",)),
        (LEADER_SHARD, "synchronizer-0", 0.99, ("shard-1",)),
        (LEADER_SHARD, "synchronizer-1", 0.0, ("shard-0-replica-1",)),
        (LEADER_SHARD, "synchronizer", 0.99, ("shard-1",)),
        (LEADER_SHARD, None, 0.0, ()),
        (FOLLOWER_SHARD, "synchronizer-0", 0.99, ("shard-1-replica-1",)),
        (FOLLOWER_SHARD, "synchronizer-1", 0.0, ("shard-0",)),
        (FOLLOWER_SHARD, None, 0.0, ()),
        ("shard-1-replica-1", None, 0.0, ("shard-1-replica-1",)),
        ("shard-2", None, 0.0, ()),
        ("random shard", None, 0.0, ("shard-0",)),
    ],
)
def test_shard_targets_follow_the_leader(target, leader, pick, found) -> None:
    check_target(target, "here")
    assert resolve_target(target, NAMES | SHARDS, leader, pick) == found


def test_shard_targets_of_one_fault_are_different_shards() -> None:
    groups = [[LEADER_SHARD, LEADER_SHARD], ["every shard"]]
    assert resolve_groups(groups, NAMES | SHARDS, "synchronizer-0", 0.0) == (
        ("shard-0", "shard-1"),
        ("shard-0-replica-1", "shard-1-replica-1"),
    )


@pytest.mark.parametrize(
    ("target", "words"), [(FOLLOWER_SHARD, "no the follower"), ("shard-2", "no shard-2")]
)
def test_missing_shard_is_refused(target: str, words: str) -> None:
    with pytest.raises(UsageError, match=words):
        check_exists(target, {"learner-0", "synchronizer", "shard-0", "shard-1"}, "here")


# -- recovery -------------------------------------------------------------------------------------


def killed(who: str = LEADER_SHARD, *, is_merging: bool = True, **away_s: float) -> Record:
    """Kills a shard for a second, without a failover. Other processes are away as given."""
    fleet = FakeFleet(shards=SHARDS)
    conductor = conducted(fleet, kill(who), duration_s=16.0)

    def act(action: Action) -> None:
        if isinstance(action, Begin):
            fleet.sleep(0.5)  # a round that the last sample before the fault did not show
            fleet.dead[action.groups[0][0]], fleet.merging = fleet.now_s + 1.0, is_merging
            fleet.away = {name.replace("_", "-"): fleet.now_s + s for name, s in away_s.items()}

    play(conductor, fleet, over(conductor), act)
    assert conductor.crashes == {}
    return conductor.records[0]


def test_recovery_needs_no_new_term() -> None:
    assert killed().recovery_s == pytest.approx(2.0, abs=0.5)


def test_rounds_from_before_the_kill_are_no_recovery() -> None:
    record = killed(is_merging=False)
    assert (record.merging_s, record.recovered_s) == (None, None)


def test_recovery_lasts_until_the_shard_is_connected() -> None:
    assert killed("shard-1", shard_1=9.0).recovery_s == pytest.approx(9.5, abs=0.5)


def test_only_a_shard_of_the_leader_makes_the_recovery_wait_for_every_learner() -> None:
    assert killed(LEADER_SHARD, learner_2=math.inf).recovered_s is None
    assert killed(FOLLOWER_SHARD, learner_2=math.inf).recovered_s is not None


def test_sample_counts_the_connected_shards_of_all_synchronizers() -> None:
    def seen(role: str, *connected: bool) -> Seen:
        shards = [admin_pb2.ShardStatus(connected=x) for x in connected]
        return Seen(address=role, status=admin_pb2.GetStatusResponse(role=role, shards=shards))

    answers = {"a": seen("leading", True, True), "b": seen("following", False, True)}
    assert with_answers(Sample(at_s=0.0, running=frozenset()), answers).num_shards == 3


# -- injectors ------------------------------------------------------------------------------------


@pytest.mark.parametrize("fixture", ["injector", "pod_injector"])
def test_fleet_without_shards_is_refused_with_the_remedy(fixture: str, request) -> None:
    with pytest.raises(UsageError, match=r"^TARGET_NOT_FOUND.*shard-kill.*--shards") as caught:
        refuse_impossible(request.getfixturevalue(fixture), SHARD_KILL)
    assert (caught.value.reason, caught.value.exit_code) == (Reason.TARGET_NOT_FOUND, EXIT_USAGE)
    for remedy in ("--shards 2", "compose/shards.yaml", "synchronizer.shards"):
        assert remedy in caught.value.message


def test_new_fleet_has_the_shards_of_its_scenario(tmp_path: Path) -> None:
    def injector(shape: FleetShape) -> ProcessInjector:
        return ProcessInjector(replace(SHARD_KILL, fleet=shape), tmp_path / "run", {}, print)

    assert injector(FleetShape(shards=2)).names == NAMES | SHARDS
    assert injector(FleetShape()).names == NAMES
    assert mentions(injector(FleetShape(shards=2)).refusal(SLOW), "shards = 1", "docker")


def test_shards_of_the_overlay_have_the_names_of_diloco_run_and_can_be_killed(engine) -> None:
    services = yaml.safe_load(OVERLAY.read_text())["services"]
    for service, values in services.items():
        if "labels" in values:
            engine.all.append(FakeContainer(engine, service, 1, "", values["networks"]))
            engine.all[-1].labels |= values["labels"]
    host, sent = FakeHost(engine), []
    host.signal = lambda _, container, number: sent.append((container, number))
    injector = DockerInjector(cast("Any", engine), PROJECT, host)
    assert injector.names >= SHARDS
    refuse_impossible(injector, SHARD_KILL)
    inject(injector, SHARD_KILL.faults[0], "shard-0-replica-1")
    assert sent == [("standby-shard-0-1", signal.SIGKILL)]
    engine.by_service("shard-1").attrs["HostConfig"] = {}
    assert mentions(injector.refusal(SHARD_KILL.faults[0]), "shard-1", "restart policy")


def test_shards_are_numbered_as_their_services_and_strangers_are_ignored() -> None:
    slots = [Slot("shard", f"shard-{i}", 1, "synchronizer") for i in range(12)]
    others = [Slot("synchronizer", "synchronizer", 1), Slot("shard", "stranger", 1)]
    named = name_slots([*slots, *others])
    assert named == {"synchronizer": others[0], **{x.service: x for x in slots}}
