"""The published model does not depend on the number of shards."""

import math
from dataclasses import replace

import numpy as np
import pytest

from benchmarks.harness.polling import until
from decoupled_diloco.errors import Reason
from decoupled_diloco.kernels import Sum
from decoupled_diloco.layout import Role
from decoupled_diloco.outer.optimizers.isoloco_dense import IsolocoDense
from decoupled_diloco.rpc.wire import version_to
from decoupled_diloco.v1 import admin_pb2
from synchronizer_server.core.damping import Damper
from synchronizer_server.leader.health.peers import PeerMonitor
from tests.support.outer_optimizers import outer_settings
from tests.support.synchronizer import shard_kit
from tests.support.synchronizer.fake_learner import ACCEPTED, REFUSED
from tests.support.synchronizer.shard_kit import (
    NUM_FRAGMENTS,
    gradient_for,
    running,
    scripted,
    settings_for,
    training,
)
from tests.support.tiers import for_release

pytestmark = [pytest.mark.asyncio, pytest.mark.integration]

RUNS = {
    "classic": {"recipe": "classic"},
    "heloco": {"outer_optimizer": "heloco", "codec_down": "int8/32"},
    "isoloco": {"outer_optimizer": "isoloco", "outer_tile": 24},
    "isoloco-wide": {"outer_optimizer": "isoloco-wide"},
    "cgad": outer_settings("cgad"),
    "sgd on averages": {"outer_optimizer": "sgd", "merge": "average", "codec_up": "fp32"},
    "rows": {"granularity": "row", "codec_up": "e3m0", "codec_down": "fp32"},
    "fragments": {"granularity": "fragment"},
}
RARELY_CHOSEN = ("isoloco", "cgad", "fragments")


async def results_of(play, path, run=None, counts=(1, 3)):
    """Plays a script with each number of shards, and returns the one result that all have."""
    results = []
    for num_shards in counts:
        async with scripted(path / str(num_shards), num_shards, run) as fleet:
            await play(fleet)
            results.append(fleet.digests())
    assert all(result == results[0] for result in results)
    return results[0]


@pytest.mark.parametrize(
    ("codec", "decay"), [("int4+zstd", 1.0), pytest.param("int2", 0.5, marks=pytest.mark.release)]
)
async def test_learners_get_the_same_bits_from_one_two_and_four_shards(tmp_path, codec, decay):
    run = settings_for(
        codec_up=codec, codec_down=codec, error_feedback=True, error_feedback_decay=decay
    )
    found = {}
    for num_shards in (1, 2, 4):
        async with running(tmp_path / str(num_shards), num_shards, run) as replica:
            async with training(replica) as fleet:
                seed = fleet.digests()
                await fleet.rounds(2 * NUM_FRAGMENTS)
                found[num_shards] = fleet.digests()
            views = replica.engine.shards.views if num_shards > 1 else []
            assert all(x.num_rounds >= 2 and not x.num_relayed for x in views)
    assert found[1] == found[2] == found[4]
    assert not set(seed) & set(found[1])


@pytest.mark.parametrize(
    "name", [*(x for x in RUNS if x not in RARELY_CHOSEN), *for_release(*RARELY_CHOSEN)]
)
async def test_every_outer_optimizer_and_merge_gives_the_same_bits(tmp_path, name):
    await results_of(lambda x: x.rounds(NUM_FRAGMENTS + 2), tmp_path, settings_for(**RUNS[name]))


async def test_all_shards_spare_a_lookup_table_after_the_warm_up(tmp_path, monkeypatch):
    table, *others = shard_kit.TENSORS
    monkeypatch.setattr(shard_kit, "TENSORS", [replace(table, role=Role.EMBEDDING), *others])
    monkeypatch.setattr(IsolocoDense, "vocabulary_warm_up", 0)

    async def digests_with(optimizer, counts):
        # Under classic, no round skips the flattening on a busy machine.
        run = settings_for(recipe="classic", outer_optimizer=optimizer)
        return await results_of(
            lambda x: x.rounds(NUM_FRAGMENTS), tmp_path / optimizer, run, counts
        )

    dense = await digests_with("isoloco-dense", (1, 3))
    plain = await digests_with("nesterov", (1,))
    assert len(set(dense) & set(plain)) == 1


@pytest.mark.parametrize(
    ("age", "restarts", "optimizer"),
    [
        (1, False, "nesterov"),
        pytest.param(1, True, "nesterov", marks=pytest.mark.release),
        pytest.param(2, True, "nesterov", marks=pytest.mark.release),
        (2, True, "cgad"),
    ],
)
async def test_push_on_an_older_base_is_rebased_alike(tmp_path, age, restarts, optimizer):
    """After a restart, a shard must rebuild the very update that the others still hold.

    Only `classic` rebases. Under the default recipe, the push's age still matters to CGAD.
    """

    async def play(fleet):
        state, base = fleet.engine.core.state, fleet.engine.updates.version(1)
        await fleet.rounds(age * NUM_FRAGMENTS)
        if restarts and fleet.replica.addresses:
            await fleet.replica.restart_shard(1)
        state.lineage._contributed[1].clear()  # as if the second learner had missed those rounds
        await fleet.round(base=version_to(base))

    recipe = "classic" if optimizer == "nesterov" else "auto"
    run = settings_for(codec_down="int4", recipe=recipe, **outer_settings(optimizer))
    rebased = await results_of(play, tmp_path, run)
    async with scripted(tmp_path / "plain", 1, run) as fleet:
        await fleet.rounds(age * NUM_FRAGMENTS + 1)
        assert fleet.digests()[1] != rebased[1]


async def test_push_with_nan_in_one_range_is_refused_and_leaves_no_trace(tmp_path):
    async def play(fleet):
        pull = await fleet.pulled()
        vector = gradient_for(fleet.layout.fragments[pull.fragment], 0)
        vector[-1] = np.nan
        first, answer = await fleet.push(0, pull), await (await fleet.push(1, pull, vector))
        assert (answer.outcome, answer.reason) == (REFUSED, Reason.NON_FINITE)
        await fleet.learners[1].step()
        second = await fleet.push(1, await fleet.learners[1].expect("pull"))
        assert [(await x).outcome for x in (first, second)] == [ACCEPTED] * 2
        await until(lambda: fleet.replica.committed == 1)

    assert await results_of(play, tmp_path) == await results_of(
        lambda x: x.round(), tmp_path / "plain", counts=[1]
    )


async def test_step_that_overflows_in_one_range_is_skipped_in_all(tmp_path, monkeypatch):
    monkeypatch.setattr("synchronizer_server.fragments.merger.MAX_NORM", math.inf)

    async def play(fleet):
        seed = fleet.digests()
        vector = gradient_for(fleet.layout.fragments[1], 0)
        vector[-1] = 1e38
        await fleet.round(vector)
        assert fleet.digests() == seed
        if fleet.replica.addresses:  # its own range was finite, and its log must skip the step too
            await fleet.replica.restart_shard(1)
        await fleet.round()

    limits = {"outer_learning_rate": 100.0, "max_outer_gradient_norm": math.inf, "merge": "average"}
    await results_of(play, tmp_path, settings_for(**limits))


async def test_rollback_restores_the_earlier_copy_and_clears_the_momentum(tmp_path):
    async def play(fleet):
        await fleet.rounds(NUM_FRAGMENTS)
        earlier = fleet.digests()[1]
        await fleet.rounds(NUM_FRAGMENTS)
        request = admin_pb2.RollBackFragmentRequest(request_id="1", fragment=1, reason="a test")
        assert (await fleet.admin.RollBackFragment(request)).version.digest == earlier
        await fleet.rounds(NUM_FRAGMENTS)

    await results_of(play, tmp_path)


async def test_damped_round_is_alike_on_shards_and_in_their_logs(tmp_path, monkeypatch):
    async def play(fleet):
        await fleet.round()
        if fleet.replica.addresses:
            await fleet.replica.restart_shard(1)
        await fleet.round()

    run = settings_for(**RUNS["isoloco"])
    plain = await results_of(play, tmp_path / "plain", run, counts=[1])
    monkeypatch.setattr(Damper, "on_full", lambda *_: 0.3)
    assert await results_of(play, tmp_path, run) != plain


async def test_leader_gets_the_same_samples_of_the_pushes(tmp_path, monkeypatch):
    samples = []

    def on_accepted(monitor, key, sample):
        samples.append(Sum(sample).dense().tobytes())

    monkeypatch.setattr(PeerMonitor, "on_accepted", on_accepted)
    await results_of(lambda x: x.round(), tmp_path, settings_for(codec_up="int4"))
    assert sorted(samples[:2]) == sorted(samples[2:])
    assert len(samples[0]) == 4 * 8192
