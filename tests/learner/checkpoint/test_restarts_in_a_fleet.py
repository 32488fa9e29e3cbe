"""The choice between a snapshot, a checkpoint and a peer, against the real synchronizer."""

import asyncio
import contextlib
import shutil
from itertools import islice

import pytest
import torch

from decoupled_diloco.storage import objects
from decoupled_diloco.storage.snapshots import SnapshotName
from decoupled_diloco.values.urls import Url
from learner_client import Learner, OptimizerState, SnapshotDirectory, load_training_state
from learner_client.checkpoint.transfer import OutgoingTensors
from learner_client.core import sources
from learner_client.errors import DilocoError, Reason
from synchronizer_server.node.restore import restore_store
from tests.support.learner.launched_script import SETTINGS, STALE_ROUNDS, Script
from tests.support.learner.learner_kit import flat, make_model, make_settings, train
from tests.support.messages import mentions
from tests.support.synchronizer.fake_learner import serving
from tests.support.synchronizer.shard_kit import running
from tests.support.synchronizer.store_in_memory import StoreInMemory

pytestmark = [pytest.mark.asyncio, pytest.mark.integration]


async def trained(fleet, folder, num_rounds=6, **options):
    async with Script(fleet, folder, **options) as script:
        await script.rounds(num_rounds)
    return script


@pytest.mark.parametrize("name", ["a", "renamed"])
async def test_a_stopped_fleet_keeps_its_optimizer_state(tmp_path, caplog, name):
    store = StoreInMemory()
    async with serving(settings=SETTINGS, store=store) as fleet:
        first = await trained(fleet, tmp_path)
    async with (
        serving(settings=SETTINGS, store=store) as fleet,
        Script(fleet, tmp_path, name) as again,
    ):
        states = [x.optimizer.state_dict()["state"] for x in (first, again)]
        torch.testing.assert_close(*states, rtol=0, atol=0)
        assert again.learner.local_step == (first.num_steps if name == "a" else 0)
        await again.rounds(2)
    assert "FRESH_STATE" not in caplog.text


@pytest.mark.parametrize(
    ("peer_mode", "mode", "source"),
    [
        ("peer", "peer", "peer"),
        pytest.param("params", "peer", "checkpoint", marks=pytest.mark.release),
        pytest.param("peer", "checkpoint", "checkpoint", marks=pytest.mark.release),
    ],
)
async def test_a_peer_replaces_a_stale_checkpoint_unless_it_started_fresh(
    tmp_path, caplog, peer_mode, mode, source
):
    async with serving(settings=SETTINGS) as fleet:
        first = await trained(fleet, tmp_path, 60 if peer_mode == "params" else 6)
        async with Script(fleet, tmp_path, "b", recover=peer_mode) as peer:
            await peer.rounds(STALE_ROUNDS)
            async with Script(fleet, tmp_path, recover=mode).beside(peer) as again:
                assert again.source == source
                assert (again.num_steps == first.num_steps) == (source == "checkpoint")
    assert ("b: FRESH_STATE" in caplog.text) == (peer_mode == "params")


async def test_a_recent_checkpoint_ends_a_transfer_that_would_take_many_syncs(
    tmp_path, monkeypatch
):
    async def trickle(state, _runtime):
        for byte in b"".join(state.take_chunks()):
            yield bytes([byte])
            await asyncio.sleep(0.05)

    monkeypatch.setattr(OutgoingTensors, "chunks", trickle)
    monkeypatch.setattr(sources, "_SHORTEST_SAMPLE_S", 0.3)
    async with serving(settings=SETTINGS) as fleet:
        first = await trained(fleet, tmp_path)
        async with Script(fleet, tmp_path, "b") as peer:
            await peer.rounds(STALE_ROUNDS)
            async with Script(fleet, tmp_path).beside(peer) as again:
                assert (again.source, again.num_steps) == ("checkpoint", first.num_steps)
                assert "to arrive" in again.learner.status.state_reason


async def test_without_a_checkpoint_the_data_follows_the_leaders_record(tmp_path, caplog):
    caplog.set_level("INFO", "learner_client")
    async with serving(settings=SETTINGS) as fleet:
        async with Script(fleet, tmp_path, checkpoints="") as first:
            batches = first.learner.batches(range(10**6))
            await first.train_until(
                lambda: first.learner.global_step >= 6 or not list(islice(batches, 3))
            )
        async with Script(fleet, tmp_path) as again:
            position = next(again.learner.batches(range(10**6)))
            assert position == 3 * again.learner.local_step > 0, "a step takes three batches"
    assert "pass start=0" in caplog.text
    assert "a: FRESH_STATE" in caplog.text
    assert mentions(caplog.text, "no checkpoint")


@pytest.mark.parametrize(
    ("name", "loses_folder", "cause"),
    [
        ("a", False, "ended before its first checkpoint, which is due after 60 s"),
        ("a", True, "checkpoints has no checkpoint of this learner; check that it outlives"),
        ("b", False, "it is new to the run"),
    ],
)
async def test_a_fresh_optimizer_is_explained_by_its_cause(
    tmp_path, caplog, name, loses_folder, cause
):
    folder = tmp_path / "checkpoints"
    async with serving(settings=SETTINGS) as fleet:
        async with Script(fleet, tmp_path) as first:
            await first.rounds(6)
            first.learner._session.states.skip_last_checkpoint()  # As if it were killed.
        if loses_folder:
            shutil.rmtree(folder)
        async with Script(fleet, tmp_path, name) as again:
            await again.rounds(1)
    assert {cause in x for x in caplog.messages if "FRESH_STATE" in x} == {True}
    assert [x.name for x in folder.glob(f"{name}.*")] == [f"{name}.safetensors"]


async def test_a_script_that_restores_by_itself_is_left_alone(tmp_path, caplog):
    async with serving(settings=SETTINGS) as fleet:
        first, again = await trained(fleet, tmp_path), Script(fleet, tmp_path)
        again.learner.load_state_dict(first.learner.state_dict())
        async with again:
            assert (again.source, again.num_steps) == ("script", 0)
            assert next(again.learner.batches(range(10**6))) == 0
        assert "FRESH_STATE" not in caplog.text
        async with Script(fleet, tmp_path, checkpoints="") as bare:
            assert next(bare.learner.batches(range(10**6))) == 0 < bare.learner.local_step


@pytest.mark.parametrize(("patience_s", "source"), [(60.0, "checkpoint"), (0.0, "fresh")])
async def test_a_start_waits_for_unreachable_storage_but_not_for_ever(
    tmp_path, monkeypatch, patience_s, source
):
    url, download, outages = f"file://{tmp_path}/bucket", objects.download, [1, 2]

    def flaky(*arguments):
        if outages:
            raise DilocoError(Reason.UNAVAILABLE, f"outage {outages.pop()}")
        download(*arguments)

    monkeypatch.setattr(objects, "download", flaky)
    monkeypatch.setattr("learner_client.sync.state_manager._OUTAGE_S", patience_s)
    async with serving(settings=SETTINGS) as fleet:
        await trained(fleet, tmp_path, checkpoints=url)
        async with Script(fleet, tmp_path, checkpoints=url) as again:
            assert again.source == source


async def test_weights_that_were_swapped_after_the_loop_are_not_resumed(tmp_path):
    async with serving(settings=SETTINGS) as fleet:
        async with Script(fleet, tmp_path) as first:
            await first.rounds(6)
            train(first.model, 100.0)
        async with Script(fleet, tmp_path) as again:
            assert again.num_steps == first.num_steps
            assert flat(again.model).max() < 10


@pytest.mark.parametrize("is_swapped", [False, True])
async def test_updates_by_hand_do_not_count_as_a_swap(tmp_path, caplog, is_swapped):
    def join(model):
        state = OptimizerState(model, torch.optim.SGD(model.parameters()))
        return Learner(
            model, inner_state=state, address=fleet.address, learner_id="a", checkpoints=tmp_path
        )

    async with serving(settings=SETTINGS) as fleet, asyncio.timeout(120):
        async with join(model := make_model()) as learner:
            while learner.global_step < 6:
                train(model, 0.001)
                learner.step(num_tokens=1)
                await asyncio.sleep(0.01)  # A step blocks the loop that the leader runs in.
            if is_swapped:
                train(model, 100.0)
        async with join(resumed := make_model()):
            assert flat(resumed).max() < 10
    assert ("WEIGHTS_REPLACED" in caplog.text) == is_swapped


async def test_a_learner_does_not_rejoin_another_run_of_the_same_name(tmp_path):
    async with serving(settings=SETTINGS) as other, contextlib.AsyncExitStack() as first:
        await trained(other, tmp_path, name="b")
        fleet = await first.enter_async_context(serving(settings=SETTINGS))
        async with Script(fleet, tmp_path) as script:
            await script.rounds(2)
            script.learner._session._search.leadership.add_addresses([other.address])
            await first.aclose()
            with pytest.raises(DilocoError, match="RUN_MISMATCH"):
                await script.rounds(100)


async def test_two_runs_in_one_folder_keep_their_own_checkpoints(tmp_path):
    async with serving(settings=SETTINGS) as one, serving(settings=SETTINGS) as two:
        num_steps = [0, 0]
        for index, fleet in [*enumerate((one, two))] * 2:
            async with Script(fleet, tmp_path) as script:
                assert script.num_steps == num_steps[index]
                await script.rounds(2 + 6 * index)
            num_steps[index] = script.num_steps
    first, second = map(load_training_state, tmp_path.rglob("a.safetensors"))
    shared = SnapshotDirectory(tmp_path / "snapshots", keep=1)
    for global_step, state in ((20, first), (10, second), (30, second)):
        shared.write(SnapshotName(1, global_step), "a", state)
    assert {x.name for x in (tmp_path / "snapshots").iterdir()} == {"1.20", "1.30"}
    with pytest.raises(DilocoError, match="RUN_MISMATCH"):
        shared.write(SnapshotName(1, 20), "a", second)


@pytest.mark.parametrize("data_mode", ["shards", "leases"])
async def test_a_restored_snapshot_wins_once_over_the_own_checkpoint(tmp_path, data_mode):
    url, length = Url(f"file://{tmp_path}/bucket"), 10**6 * (data_mode == "leases")
    run = make_settings(num_learners=1, data_mode=data_mode, data_length=length)
    async with (
        running(tmp_path / "lost", 1, run, snapshots=url) as replica,
        Script(replica, tmp_path) as first,
    ):
        await first.rounds(4)
        request = asyncio.ensure_future(replica.engine.snapshots.take("request"))
        await first.train_until(lambda: replica.engine.snapshots.status().complete)
        await first.rounds(4)
    at_cut = int(load_training_state(f"{url}/{await request}/a.safetensors").learner["local_step"])
    assert 0 < at_cut < first.num_steps
    for store in (tmp_path / "new", tmp_path / "newer"):
        restore_store(store, run.run_id, url, "latest")
        async with running(store, 1, run, snapshots=url) as replica:
            async with Script(replica, tmp_path) as second:
                assert (second.source, second.num_steps) == ("snapshot", at_cut)
            if store.name == "new":  # The own checkpoint is still that of the discarded history.
                async with Script(replica, tmp_path) as third:
                    assert (third.source, third.num_steps) == ("checkpoint", at_cut)
                    await third.rounds(2)
                async with Script(replica, tmp_path) as fourth:
                    assert fourth.num_steps == third.num_steps
