"""Far, slow and hung standbys and shards, with the default recipe and timeouts in virtual time."""

import contextlib
import math
import random
from collections import Counter
from unittest import mock

import pytest

from decoupled_diloco.layout import Role, TensorSpec
from decoupled_diloco.settings import RunSettings
from synchronizer_server.core.standby_pace import FIRST_PAUSE_S
from synchronizer_server.leader.status import status_message
from synchronizer_server.settings import ServerSettings
from synchronizer_server.shards.transfer import Outgoing
from tests.simulation.harness.machine import CHECKPOINT_EVERY
from tests.simulation.harness.run import running
from tests.simulation.simulation_scenarios import DirectedFleet
from tests.support.tiers import for_release

RELEASE = pytest.mark.release
STEP_S = 0.5
NUM_FRAGMENTS = 4
SYNC_S = NUM_FRAGMENTS * STEP_S
TENSORS = [
    TensorSpec(name=f"layers.{i}.weight", shape=(8, 512), dtype="float32", role=Role.BODY)
    for i in range(NUM_FRAGMENTS)
]


@contextlib.contextmanager
def even_fleet(num_synchronizers=2, num_shards=0, *, seed=0, **changes):
    """Yields a healthy fleet of one learner and equal fragments, and then its synchronizers."""
    shape = {"num_learners": 1, "num_fragments": NUM_FRAGMENTS, "sync_interval": NUM_FRAGMENTS}
    settings = RunSettings.from_recipe(recipe="fast", run_id="simulated", **(shape | changes))
    with mock.patch("tests.simulation.harness.fleet._tensors", return_value=TENSORS):
        fleet = DirectedFleet(settings, num_synchronizers, random.Random(seed), num_shards)
    fleet.learners[0].step_s = STEP_S
    fleet.learners[0].knows_shards = True
    with running(fleet):
        yield fleet, *fleet.until_healthy()


def limit_links(fleet, leader, standby, factor, latency_s=0.0):
    """Gives each link to the standby a multiple of its present traffic."""
    sent, transmit = Counter(), fleet.network.transmit

    def counting(sender, receiver, num_bytes):
        sent[sender, receiver] += num_bytes
        return transmit(sender, receiver, num_bytes)

    with mock.patch.object(fleet.network, "transmit", counting):
        fleet.publish_rounds(1)
        sent.clear()
        fleet.publish_rounds(NUM_FRAGMENTS)
    for a, b in zip((leader, *leader.shards), (standby, *standby.shards), strict=True):
        there, back = fleet.network.links[a.name, b.name], fleet.network.links[b.name, a.name]
        there.bytes_per_s = factor * sent[a.name, b.name] / SYNC_S or math.inf
        there.latency_s = back.latency_s = latency_s


def within(fleet, seconds, is_done):
    return fleet.scheduler.run(fleet.scheduler.now + seconds, is_done)


def pace_over(fleet, seconds):
    before = fleet.oracle.num_rounds_published
    fleet.wait(seconds)
    return (fleet.oracle.num_rounds_published - before) * STEP_S / seconds


def is_in_sync(fleet, standby):
    return standby.identity.store_id in fleet.lease_store.data.in_sync


def status_of(leader):
    return status_message(leader.engine)


def warnings_of(leader):
    """Returns the message of each open warning about a standby or a shard, by its reason."""
    found = (x for x in leader.engine.warnings.to_messages() if not x.resolved)
    return {x.reason: x.message for x in found if x.subject.startswith(("standby", "shard"))}


def restart(fleet, standby, away_s, *, is_empty=False):
    standby.kill()
    if is_empty:
        for shard in standby.shards:
            shard.kill()
            shard.replace_volume()
        fleet.oracle.on_store_destroyed(standby.identity.store_id)
        standby.replace_disk()
    fleet.wait(away_s)
    for process in (standby, *standby.shards):
        process.start()


# -- catching up -----------------------------------------------------------------------------------


@pytest.mark.integration
@pytest.mark.parametrize("num_shards", [0, *for_release(2)])
@pytest.mark.parametrize("latency_s", [0.15, *for_release(0.0, 0.5)])
@pytest.mark.parametrize(
    ("num_syncs", "is_empty"),
    [(3, False), *(pytest.param(*x, marks=RELEASE) for x in [(10, False), (20, False), (1, True)])],
)
def test_standby_catches_up_on_a_link_with_half_again_its_traffic(
    num_shards, latency_s, num_syncs, is_empty
):
    """The link gains half a sync in each, and the whole model is as large as twelve.

    The leader has checkpointed every fragment meanwhile, and each pass costs some round trips.
    """
    with even_fleet(2, num_shards) as (fleet, leader, standby):
        limit_links(fleet, leader, standby, 1.5, latency_s)
        restart(fleet, standby, num_syncs * SYNC_S, is_empty=is_empty)
        missed = 12 if is_empty else min(num_syncs, 12)
        limit_s = (2 * missed + 4) * SYNC_S + 80 * latency_s
        assert within(fleet, limit_s, lambda: is_in_sync(fleet, standby))
        leader.kill()
        assert fleet.converge() == set()


@RELEASE
def test_shards_keep_the_log_of_the_fragments_that_a_standby_copies_last():
    """Eight entries are smaller than a fragment, but their turn comes after three more syncs."""
    with even_fleet(2, 2) as (fleet, leader, standby):
        limit_links(fleet, leader, standby, 1.5)
        restart(fleet, standby, 8 * SYNC_S)
        with mock.patch.object(Outgoing, "of", wraps=Outgoing.of) as sent:
            assert within(fleet, 30 * SYNC_S, lambda: is_in_sync(fleet, standby))
        assert {call.args[0].is_entry for call in sent.call_args_list} == {True}


@RELEASE
@pytest.mark.parametrize("num_shards", [0, 2])
def test_rounds_never_wait_for_a_standby_whose_link_is_too_narrow(num_shards):
    with even_fleet(2, num_shards) as (fleet, leader, standby):
        limit_links(fleet, leader, standby, 0.5)
        restart(fleet, standby, 2 * SYNC_S)
        assert pace_over(fleet, 20 * SYNC_S) > 0.95
        assert not is_in_sync(fleet, standby)


@pytest.mark.release
def test_shards_keep_a_bounded_log_for_an_absent_standby_and_remove_it_after_its_return():
    def count_entries():
        files = leader.shards[0]._shard.store.log.paths()
        return sum(x.is_entry and x.fragment == 0 for x in files)

    with even_fleet(2, 2, retained_updates=1) as (fleet, leader, standby):
        restart(fleet, standby, 14 * SYNC_S)
        assert 8 <= count_entries() <= 12
        fleet.until(fleet.is_healthy)
        fleet.publish_rounds(NUM_FRAGMENTS + 1)
        assert count_entries() <= 1 + max(CHECKPOINT_EVERY)


# -- a slow standby --------------------------------------------------------------------------------


def test_slow_standby_stays_in_sync_and_is_named_until_it_recovers():
    with even_fleet() as (fleet, leader, standby):
        limit_links(fleet, leader, standby, 0.25)
        assert within(fleet, 20, lambda: warnings_of(leader))
        message = warnings_of(leader)["STANDBY_SLOW"]
        assert f"standby {standby.identity.store_id} is slow: each round waits 2 s" in message
        assert "--slow-standby drop" in message
        (replica,) = status_of(leader).replication.replicas
        assert (replica.in_sync, replica.slowdown) == (True, pytest.approx(0.75, abs=0.03))
        assert pace_over(fleet, 20) == pytest.approx(0.25, abs=0.03)
        fleet.network.links.clear()
        assert within(fleet, 15, lambda: not warnings_of(leader))
        assert status_of(leader).replication.replicas[0].slowdown == 0


@RELEASE
@pytest.mark.parametrize("num_shards", [0, 2])
def test_dropped_standby_fails_its_trials_outside_the_set_and_returns_once_it_is_quick(
    num_shards, monkeypatch
):
    """Its link has room for the log, so it keeps catching up, and would otherwise flap."""
    settings = ServerSettings(slow_standby="drop")
    monkeypatch.setattr("tests.simulation.harness.synchronizer._SERVER_SETTINGS", settings)
    with even_fleet(2, num_shards) as (fleet, leader, standby):
        limit_links(fleet, leader, standby, 10, latency_s=0.4)
        assert within(fleet, 20, lambda: not is_in_sync(fleet, standby))
        fleet.publish_rounds()
        assert list(warnings_of(leader)) == ["STANDBY_DROPPED"]
        (replica,) = status_of(leader).replication.replicas
        assert (replica.in_sync, replica.dropped) == (False, True)
        pace = leader.engine.replicas.core.standbys[replica.standby_id].pace
        revision = leader.engine.replicas.core.revision
        assert pace_over(fleet, FIRST_PAUSE_S - 1) > 0.95
        assert within(fleet, 30, lambda: pace.is_awaited)
        assert within(fleet, 30, lambda: not pace.is_awaited)
        assert leader.engine.replicas.core.revision == revision, "the set has not changed"
        fleet.network.links.clear()
        assert not within(fleet, 2 * FIRST_PAUSE_S - 1, lambda: pace.is_awaited)
        assert within(fleet, 15, lambda: is_in_sync(fleet, standby) and not warnings_of(leader))
        leader.kill()
        assert fleet.converge() == set()


# -- shards ----------------------------------------------------------------------------------------


def test_hung_shard_is_named_in_the_wait_and_in_a_warning_until_it_recovers():
    with even_fleet(1, 2) as (fleet, leader):
        shard = leader.shards[1]
        shard.disk_hangs_until = math.inf
        assert within(fleet, 7, lambda: warnings_of(leader))
        fleet.wait(10)
        assert warnings_of(leader)["SHARD_STALLED"].startswith(f"shard 1 at {shard.address} ")
        status = status_of(leader)
        assert status.waits[0].detail.endswith(f"waiting for shard 1 at {shard.address}")
        assert f"shard 1 at {shard.address}" in status.health.message
        assert [x.stalled_seconds for x in status.shards] == [0, pytest.approx(15.5, abs=1)]
        shard.heal_disk()
        fleet.publish_rounds(1)
        assert warnings_of(leader) == {}


def test_slow_shard_is_named_until_it_recovers():
    with even_fleet(1, 2) as (fleet, leader):
        shard = leader.shards[0]
        shard.disk_delay_s = STEP_S
        assert within(fleet, 20, lambda: warnings_of(leader))
        assert warnings_of(leader)["SHARD_SLOW"].startswith(f"shard 0 at {shard.address} is slow")
        lost_share = pytest.approx(1 - pace_over(fleet, 20), abs=0.06)
        assert [x.slowdown for x in status_of(leader).shards] == [lost_share, 0]
        shard.heal_disk()
        assert within(fleet, 15, lambda: not warnings_of(leader))


@pytest.mark.release
def test_slow_link_between_shards_is_named_although_no_shard_is_later_than_another():
    with even_fleet(1, 2) as (fleet, leader):
        names = [x.name for x in leader.shards]
        for ends in (names, reversed(names)):
            fleet.network.links[tuple(ends)].latency_s = STEP_S
        assert within(fleet, 30, lambda: warnings_of(leader))
        assert warnings_of(leader)["SHARD_SLOW"].startswith("the network of the shards is slow")


def test_standby_names_its_own_hung_shard():
    with even_fleet(2, 2) as (fleet, _, standby):
        standby.shards[0].disk_hangs_until = math.inf
        fleet.wait(8)
        shards = standby._node._copy.status().shards
        assert [x.stalled_seconds > 0 for x in shards] == [True, False]


@pytest.mark.release
@pytest.mark.parametrize("elements_per_s", [100, 10])
def test_long_round_of_a_large_model_is_no_stall(elements_per_s, monkeypatch):
    """The rate is scaled, so that these ranges count as 20 and 200 million elements."""
    monkeypatch.setattr("synchronizer_server.shards.lateness.LEAST_ELEMENTS_PER_S", elements_per_s)
    with even_fleet(1, 2) as (fleet, leader):
        for shard in leader.shards:
            shard.disk_hangs_until = fleet.scheduler.now + 2048 / elements_per_s
        before = fleet.oracle.num_rounds_published
        assert within(fleet, 300, lambda: fleet.oracle.num_rounds_published > before + 12)
        assert not {"SHARD_STALLED", "SHARD_SLOW"} & leader.engine.warnings.counts.keys()
