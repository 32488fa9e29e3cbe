"""A reader gets the model of one global step, once, however many rounds pass meanwhile."""

import asyncio

import numpy as np
import pytest

from benchmarks.harness.polling import until
from decoupled_diloco.errors import DilocoError, Reason
from decoupled_diloco.security.credentials import PLAINTEXT
from decoupled_diloco.v1 import synchronizer_pb2 as pb
from learner_client.published.served import download
from learner_client.sync.routes import Routes
from synchronizer_server.leader import cuts
from tests.support.synchronizer import shard_kit

pytestmark = pytest.mark.asyncio

RUN = shard_kit.settings_for(num_fragments=2, retained_updates=1)


@pytest.fixture(autouse=True)
def _quick_and_filed(monkeypatch):
    monkeypatch.setattr(cuts, "_TICK_S", 0.02)
    monkeypatch.setattr("synchronizer_server.fragments.updates._MIN_FILED_BYTES", 0)
    monkeypatch.setattr("learner_client.sync.observer._RETRY_S", 0.02)


def copies_in(fleet):
    replica = fleet.replica
    holders = [replica.shard(x).ranges for x in replica.shards] or [fleet.engine.fragments]
    return [copy for holder in holders for copy in holder.kept._copies.values()]


async def exported(fleet, monkeypatch, before_fetch):
    """Returns the model, whose digests the reader has checked, and its bytes per parameter."""
    fetch, loop, sizes = Routes.fetch, asyncio.get_running_loop(), []

    async def fetch_late(*arguments):
        await asyncio.wrap_future(asyncio.run_coroutine_threadsafe(before_fetch(), loop))
        ranges = await fetch(*arguments)
        sizes.extend(x.num_bytes for x in ranges or ())
        return ranges

    monkeypatch.setattr(Routes, "fetch", fetch_late)
    model = await asyncio.to_thread(download, fleet.replica.address, PLAINTEXT, 20.0)
    return model, sum(sizes) / fleet.layout.num_parameters


async def ask(fleet, reader_id):
    request = pb.LendCutRequest(watcher_id="reader", reader_id=reader_id)
    return (await fleet.stub.LendCut(request)).cut


@pytest.mark.integration
@pytest.mark.parametrize("num_shards", [1, 2])
async def test_slow_export_with_a_lost_connection_reads_the_model_once(
    tmp_path, monkeypatch, num_shards
):
    async def fall_behind():
        await fleet.rounds(4)
        await until(lambda: all(isinstance(x, np.memmap) for x in copies_in(fleet)))
        if fleet.replica.committed == 9:
            raise DilocoError(Reason.UNAVAILABLE, "the connection is lost")

    async with shard_kit.scripted(tmp_path, num_shards, RUN) as fleet:
        await fleet.round()
        model, num_bytes = await exported(fleet, monkeypatch, fall_behind)
        assert (model.global_step, num_bytes, fleet.replica.committed) == (1, 4.0, 13)
        await until(lambda: not copies_in(fleet))


async def test_export_warns_and_takes_a_later_cut_after_a_shard_restarts(
    tmp_path, monkeypatch, caplog
):
    async def restart_before_the_second():
        if fleet.replica.committed < 4:
            await fleet.rounds(2)
            if fleet.replica.committed == 4:
                await fleet.replica.restart_shard(0)

    async with shard_kit.scripted(tmp_path, 2, RUN) as fleet:
        model, _ = await exported(fleet, monkeypatch, restart_before_the_second)
    assert model.global_step == 4
    assert "the leader has lost global step 0" in caplog.text


@pytest.mark.parametrize("num_shards", [1, 2])
async def test_stalled_readers_hold_two_models_at_most_and_then_nothing(
    tmp_path, monkeypatch, num_shards
):
    async with shard_kit.scripted(tmp_path, num_shards, RUN) as fleet:
        for readers in (1, 2), (3, 4):
            for reader in readers:
                assert (await ask(fleet, reader)).versions
            await fleet.rounds(2)
        assert await ask(fleet, 5) == pb.Cut(num_readers_ahead=4)
        assert sum(map(len, copies_in(fleet))) == 2 * fleet.layout.num_parameters
        monkeypatch.setattr(cuts, "SILENCE_S", 0.0)
        await until(lambda: not copies_in(fleet))
        assert (await ask(fleet, 5)).clock.own_step == 4
