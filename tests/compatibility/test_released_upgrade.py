"""A fleet of the previous release is upgraded process by process while it trains."""

import contextlib

import pytest

from diloco_fleet.report.lineage import final_rounds, leaderships, lost_rounds
from diloco_fleet.report.records import read_metrics
from synchronizer_server.store.stored_settings import stored_settings
from synchronizer_server.tape.reader import Tape
from tests.compatibility.mixed_fleet import LEARNERS, MixedFleet
from tests.compatibility.prepared_run import DEFAULT_RECIPE, GLOBAL_STEPS, prepare
from tests.compatibility.versions import TODAY

pytestmark = pytest.mark.integration


@pytest.mark.parametrize(
    ("is_scaled_out", "is_replayed"),
    [
        pytest.param(False, False, id="plain"),
        pytest.param(False, True, id="replayed", marks=pytest.mark.release),
        pytest.param(True, True, id="shards and a relay", marks=pytest.mark.release),
    ],
)
def test_fleet_upgrades_process_by_process_without_losing_a_round(
    sources, is_scaled_out, is_replayed, tmp_path
):
    released = sources["released"]
    settings = DEFAULT_RECIPE.replace(f"steps = {GLOBAL_STEPS}", "steps = 0")
    run = prepare(released, tmp_path, settings.replace("quorum = 2", "quorum = 1"))
    # The first fork waits for imports. A running fleet would meanwhile add rounds to the replay.
    TODAY.run("learner_client.cli", "--help", folder=tmp_path)
    with contextlib.ExitStack() as stack:
        fleet = MixedFleet(stack, run, is_scaled_out=is_scaled_out)

        def fail_over(leader, restart_from):
            fleet.kill(f"synchronizer-{leader}")
            assert fleet.settle(standby=False) == 1 - leader
            fleet.serve(leader, restart_from)
            assert fleet.settle() == 1 - leader

        fleet.relay(released)
        for index in range(2):
            fleet.shard(index, 0, released)
            fleet.shard(index, 1, released)
            fleet.serve(index, released)
            fleet.train(f"learner-{index}", released)
        first = fleet.settle()
        second = 1 - first
        begun = stored_settings(fleet.files.store_of(first))
        fleet.shard(second, 0, TODAY)
        fleet.serve(second, TODAY)
        assert fleet.settle() == first
        fail_over(first, released)  # today's leader, with a released standby
        fleet.train("learner-0", TODAY)
        fleet.shard(first, 0, TODAY)
        fleet.settle()
        fleet.relay(TODAY)
        fail_over(second, TODAY)  # that standby leads
        fleet.shard(second, 1, TODAY)
        fleet.settle()
        fail_over(first, TODAY)  # and is upgraded on its store
        fleet.shard(first, 1, TODAY)
        fleet.train("learner-1", TODAY)
        fleet.settle()
        fail_over(second, TODAY)

    metrics = read_metrics(fleet.files.metrics)
    terms = leaderships(metrics)
    leaders = [first, second, first, second, first]
    assert [term.synchronizer for term in terms] == [f"synchronizer-{x}" for x in leaders]
    assert set(metrics.steps) == LEARNERS
    assert not lost_rounds(metrics.rounds, terms, metrics.steps)
    assert final_rounds(metrics.rounds, terms) == list(metrics.rounds), "no round is redone"
    for name in LEARNERS:
        assert len(metrics.marks_of(name, "start")) == 2, "only the upgrade restarted it"
    for index in range(2):
        kept = stored_settings(fleet.files.store_of(index))
        assert kept["outer_optimizer"] == begun["outer_optimizer"]
        # A released leader would skip it beside a shard that does not send its flags.
        assert not any(x.round.skips_flattening for x in Tape(fleet.files.store_of(index) / "tape"))
    if is_replayed:  # Today's code reproduces every inner step and every merge of all five terms.
        assert "bit-identical" in TODAY.run("diloco_fleet.cli", "replay", ".", folder=run)
