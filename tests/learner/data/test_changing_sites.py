"""Sites are added, replaced and rolled back, and are judged by the samples that they train."""

import asyncio

import pytest

from benchmarks.harness.polling import until
from decoupled_diloco.errors import DilocoError, Reason, UsageError
from learner_client.data.order import SampleOrder
from synchronizer_server.node.branch import branch_stores
from tests.support.learner.launched_script import Script
from tests.support.learner.reading_site import (
    LEASES,
    LENGTH,
    SHARDS,
    Site,
    hub_in,
    restore,
)
from tests.support.tiers import for_release

pytestmark = pytest.mark.asyncio


async def test_a_run_records_the_declared_length_and_admits_further_sites(tmp_path):
    async with hub_in(tmp_path, LEASES) as hub, Site(hub, tmp_path, loader="sampler") as first:
        await first.rounds(2)
        joining = asyncio.ensure_future(Site(hub, tmp_path, "b", "sampler").__aenter__())
        await first.train_until(joining.done)
        second = await joining
        await asyncio.gather(first.rounds(2), second.rounds(2))
        await second.__aexit__(None, None, None)
    assert len({*first.samples, *second.samples}) == len(first.samples) + len(second.samples)
    async with hub_in(tmp_path, LEASES) as hub, Site(hub, tmp_path, "c") as other:
        assert other.learner.settings.data_length == LENGTH
        assert await asyncio.to_thread(other.learner.data.batch, 2, length=7) == [(0, 0), (0, 1)]


async def test_of_two_lengths_that_are_declared_at_once_the_second_is_a_new_source(
    tmp_path, caplog
):
    async with (
        hub_in(tmp_path, LEASES) as hub,
        Site(hub, tmp_path) as first,
        Site(hub, tmp_path, "b") as second,
    ):
        assert await asyncio.to_thread(first.learner.data.batch, 1, length=LENGTH) == [(0, 0)]
        assert await asyncio.to_thread(second.learner.data.batch, 1, length=7) == [(0, 0)]
        assert list(hub.engine.core.state.data.sources) == ["", "unnamed-7"]
    assert f"SOURCES_UNNAMED: the run has data of {LENGTH} samples" in caplog.text


async def test_a_script_in_the_event_loop_is_not_left_waiting_for_a_lease(tmp_path):
    async with hub_in(tmp_path, LEASES) as hub, Script(hub, tmp_path) as script:
        with pytest.raises(UsageError, match="enter the learner by `with`"):
            script.learner.data.batch(1)
        await until(lambda: script.learner.data.status.num_leases)
        assert script.learner.data.batch(1) == [(0, 0)]


@pytest.mark.integration
async def test_a_branch_continues_data_of_the_declared_length_and_begins_any_other(tmp_path):
    async with hub_in(tmp_path, LEASES) as hub, Site(hub, tmp_path, loader="sampler") as parent:
        await parent.train_until(lambda: hub.engine.core.state.data.totals.merged)
        await parent.snapshot()
    for length in (LENGTH, 700, 0):
        folder = tmp_path / str(length)
        stores, own = [folder / "store"], folder / "snapshots"
        branch_stores(stores, LEASES.run_id, own, source=tmp_path / "snapshots", choice="latest")
        async with hub_in(folder, LEASES) as hub, Site(hub, folder) as site:
            [(_, index)] = await asyncio.to_thread(site.learner.data.batch, 1, length=length)
            assert (index > 0) == (length == LENGTH)
            assert hub.engine.core.state.data.length == length


@pytest.mark.parametrize("skip_data", [None, *for_release("discarded")])
async def test_a_new_id_continues_the_shard_of_a_drained_site(tmp_path, skip_data):
    async with hub_in(tmp_path, SHARDS) as hub:
        async with Site(hub, tmp_path) as old:
            await old.snapshot()
            at_snapshot = len(old.samples)
            await old.rounds(2)
            with pytest.raises(DilocoError, match=r"diloco drain.*--branch-from"):
                await Site(hub, tmp_path, "b").__aenter__()
            await old.drain()
        async with Site(hub, tmp_path, "b") as new:
            await new.rounds(2)
        with pytest.raises(DilocoError, match="b has taken over its data shard") as caught:
            await Site(hub, tmp_path).__aenter__()
    assert caught.value.reason is Reason.NO_SHARD_LEFT
    samples = old.samples + new.samples
    assert samples == list(range(len(samples)))
    restore(tmp_path, skip_data)  # The snapshot knows only the old id.
    async with hub_in(tmp_path, SHARDS) as hub, Site(hub, tmp_path, "b") as again:
        await again.rounds(1)
    assert again.samples[0] == len(samples) if skip_data else again.samples[0] <= at_snapshot


@pytest.mark.parametrize("loader", ["loader", *for_release("sampler")])
async def test_a_restore_skips_exactly_the_discarded_samples_of_a_shard(tmp_path, caplog, loader):
    async with hub_in(tmp_path, SHARDS) as hub, Site(hub, tmp_path, loader=loader) as first:
        await first.snapshot()
        await first.rounds(4)
    result = restore(tmp_path, "discarded")
    assert f"its {result.skipped_steps[0]} discarded inner steps" in result.describe()
    samples = first.samples
    async with hub_in(tmp_path, SHARDS) as hub:
        for source in ("snapshot", "checkpoint"):
            async with Site(hub, tmp_path, loader=loader) as again:
                assert again.source == source
                assert source == "checkpoint" or again.num_steps < first.num_steps
                await again.rounds(1)
            samples += again.samples
    order = SampleOrder(LENGTH, epoch=0, seed=0) if loader == "sampler" else range(LENGTH)
    assert samples == [order[i] for i in range(len(samples))]
    assert "DATA_" not in caplog.text


async def test_a_script_that_positions_itself_before_the_skipped_data_is_warned(tmp_path, caplog):
    async with hub_in(tmp_path, SHARDS) as hub, Site(hub, tmp_path) as first:
        await first.snapshot()
        await first.rounds(2)
    restore(tmp_path, "discarded")
    async with hub_in(tmp_path, SHARDS) as hub, Site(hub, tmp_path, start=1) as again:
        await again.rounds(1)
    assert "DATA_NOT_RESUMED: the run was restored with --skip-data" in caplog.text
