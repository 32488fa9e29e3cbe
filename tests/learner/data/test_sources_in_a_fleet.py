"""Scripts declare sources and seeds to a real leader, which records them."""

import asyncio
from dataclasses import replace
from itertools import chain, repeat

import pytest
import torch
from torch.utils.data import ConcatDataset, DataLoader

from benchmarks.harness.polling import until
from decoupled_diloco.errors import UsageError
from decoupled_diloco.values.data_sources import UNNAMED
from diloco_fleet.view.live import data_lines
from learner_client.data.order import SampleOrder
from learner_client.integrations.loading import FleetBatchSampler, Source
from synchronizer_server.leader.data_leases import sources_for_learners
from synchronizer_server.leader.status import status_message
from synchronizer_server.node.branch import branch_stores
from synchronizer_server.store.snapshots import complete_snapshots
from tests.support.learner.launched_script import Script
from tests.support.learner.learner_kit import descend
from tests.support.learner.reading_site import LEASES, LENGTH, Site, hub_in, restore
from tests.support.tiers import for_release

pytestmark = pytest.mark.asyncio

LONG = 244_000_000
"""Nameless data of this length becomes a source of its own."""


async def draw(site, length, size=4, **options):
    return await asyncio.to_thread(
        next, iter(FleetBatchSampler(site.learner, length, size, **options))
    )


@pytest.mark.parametrize("data_length", [0, LENGTH])
async def test_a_site_follows_the_seed_that_another_has_just_recorded(
    tmp_path, caplog, data_length
):
    async with (
        hub_in(tmp_path, replace(LEASES, data_length=data_length)) as hub,
        Site(hub, tmp_path) as first,
        Site(hub, tmp_path, "b") as second,
    ):
        await draw(first, LENGTH, seed=-(2**70))
        batch = await draw(second, LENGTH, seed=1)
        start = second.learner.data.progress.places[UNNAMED][1]
    order = SampleOrder(LENGTH, epoch=0, seed=-(2**70))
    assert batch == [order[start + i] for i in range(4)]
    assert "b: SEED_DIFFERS: this script's seed is 1" in caplog.text


async def test_a_branch_keeps_the_sources_and_seeds_and_may_add_more(tmp_path, caplog):
    async with hub_in(tmp_path, LEASES) as hub, Site(hub, tmp_path, loader="sampler") as parent:
        trained = await draw(parent, {"web": 400}, 100, seed=3)
        await parent.train_until(lambda: hub.engine.core.state.data.totals.merged)
        await parent.snapshot()
        totals, sources, *_ = data_lines(status_message(hub.engine))
        assert "samples on lease" in totals
        assert "epoch" not in totals
        assert "(0.25 epochs), (unnamed)" in sources
    folder = tmp_path / "branch"
    source = tmp_path / "snapshots"
    branch_stores(
        [folder / "store"], LEASES.run_id, folder / "snapshots", source=source, choice="latest"
    )
    async with hub_in(folder, LEASES) as hub, Site(hub, folder) as site:
        FleetBatchSampler(site.learner, {"web": Source(401, may_grow=True)}, 4)
        assert "STAGES_NOT_FITTED" not in caplog.text
        FleetBatchSampler(site.learner, {"web": 399}, 4)
        assert "STAGES_NOT_FITTED: source 'web' has 399 samples here and 400" in caplog.text
        rest = await draw(site, {"web": 400, "math": 50}, 300, weights={"web": 1})
        assert sorted(trained + rest) == list(range(400))
        assert sorted(await draw(site, {"math": 50}, 50)) == list(range(50))
        await draw(site, LENGTH, seed=9)
        with pytest.raises(UsageError, match="'web' has 400 samples in this run, and 401 here"):
            await draw(site, {"web": 401})
    assert "with seed 3" in caplog.text
    assert "seed is 9" in caplog.text


async def test_a_script_follows_the_blocks_that_the_run_has_stored(tmp_path, caplog):
    async with hub_in(tmp_path, LEASES) as hub, Site(hub, tmp_path, loader="sampler") as site:
        trained = await draw(site, {"web": Source(400, block_size=20, open_blocks=2)}, 100)
        await site.train_until(lambda: hub.engine.core.state.data.totals.merged)
        await site.snapshot()
    async with hub_in(tmp_path, LEASES) as hub, Site(hub, tmp_path) as site:
        assert sorted(trained + await draw(site, {"web": 400}, 300)) == list(range(400))
    assert "the run, which shuffles it by blocks of 20, 2 at a time" in caplog.text


async def branch_after(folder, data, num_samples):
    """Trains on some samples, and returns them and the folder of a branch that begins there."""
    async with hub_in(folder, LEASES) as hub, Site(hub, folder) as parent:
        trained = await draw(parent, data, num_samples, seed=3)
        parent._batches = repeat(torch.zeros(2, dtype=torch.int64))
        totals = hub.engine.core.state.data.totals_by_source
        await parent.train_until(lambda: any(x.merged for x in totals().values()))
        await parent.snapshot()
    branch = folder / "branch"
    source = folder / "snapshots"
    branch_stores(
        [branch / "store"], LEASES.run_id, branch / "snapshots", source=source, choice="latest"
    )
    return trained, branch


@pytest.mark.parametrize("case", [(4000, 5000), *for_release((4000, 4000), ({"web": 4000}, 5000))])
async def test_a_branch_names_and_extends_data_without_repeating_it(tmp_path, caplog, case):
    before, length = case
    trained, branch = await branch_after(tmp_path, before, 100)
    async with hub_in(branch, LEASES) as hub, Site(hub, branch) as site:
        # Its other seed would give data without a name a new order.
        trained += await draw(site, {"web": Source(length, was_unnamed=True, may_grow=True)}, 100)
        async with Site(hub, branch, "b") as later:
            assert set(trained).isdisjoint(await draw(later, {"web": length}))
        assert [x.name for x in status_message(hub.engine).data.sources] == ["web"]
        trained += await draw(site, {"web": length}, 100)
    assert len(set(trained)) == 300
    assert (max(trained) >= 4000) == (length > 4000)
    assert "SOURCES_UNNAMED" not in caplog.text


async def test_data_that_gets_a_name_later_continues(tmp_path):
    trained, branch = await branch_after(tmp_path, 400, 100)
    async with hub_in(branch, LEASES) as hub, Site(hub, branch) as site:
        with pytest.raises(UsageError, match=r"400 samples in this run, and 500 here.*may_grow"):
            await draw(site, {"web": Source(500, was_unnamed=True)})
        with pytest.raises(UsageError, match=r"'a' and 'b' both.*was_unnamed=True"):
            await draw(site, {"a": 400, "b": 400})
        assert sorted(await draw(site, {"code": 70}, 70)) == list(range(70))
        assert sorted(trained + await draw(site, {"books": 400}, 300)) == list(range(400))


@pytest.mark.release
async def test_naming_data_that_was_read_in_order_warns_of_its_new_order(tmp_path, caplog):
    async with hub_in(tmp_path, LEASES) as hub, Site(hub, tmp_path) as site:
        await asyncio.to_thread(site.learner.data.batch, 4, length=400)
        site._batches = repeat(torch.zeros(2, dtype=torch.int64))
        await site.train_until(lambda: hub.engine.core.state.data.totals.merged)
        await draw(site, {"web": Source(400, was_unnamed=True)}, 1000)
    assert "'web' had none before it had its name" in caplog.text


async def test_a_site_with_the_shorter_data_ends_its_leases_and_is_then_refused(tmp_path):
    async with hub_in(tmp_path, LEASES) as hub, Site(hub, tmp_path) as old:
        drawn = await draw(old, {"web": 400})
        async with Site(hub, tmp_path, "b") as new:
            others = await draw(new, {"web": Source(800, may_grow=True)}, 100)
            samples = chain.from_iterable(FleetBatchSampler(old.learner, {"web": 400}, 4))
            with pytest.raises(UsageError, match="800 samples in this run, and 400 here"):
                await asyncio.to_thread(drawn.extend, samples)
    assert 4 < len(drawn) == len(set(drawn) - set(others))
    assert max(drawn) < 400 <= max(others)


async def test_growth_that_the_leader_does_not_record_is_an_error(tmp_path, monkeypatch):
    monkeypatch.setattr("synchronizer_server.core.data.source.MAX_GROWTHS", 0)
    async with hub_in(tmp_path, LEASES) as hub, Site(hub, tmp_path) as site:
        await draw(site, {"web": 400})
        with pytest.raises(UsageError, match="give the new samples a new name"):
            await draw(site, {"web": Source(500, may_grow=True)})


async def test_a_site_whose_data_has_another_order_is_refused(tmp_path):
    rows = list(range(400))
    async with hub_in(tmp_path, LEASES) as hub:
        for name, data in {"a": rows, "b": rows, "c": 400}.items():
            async with Site(hub, tmp_path, name) as site:
                assert len(await draw(site, {"web": data})) == 4
        async with Site(hub, tmp_path, "d") as site:
            with pytest.raises(UsageError, match=r"DATA_MISMATCH.*'web'.*sort their list"):
                await draw(site, {"web": rows[::-1]})


async def train_and_snapshot(folder, length, seeds):
    """Trains with the first seed, after further sites have stated the others."""
    async with hub_in(folder, LEASES) as hub, Site(hub, folder) as site:
        await draw(site, length, seed=seeds[0])
        for seed in seeds[1:]:
            async with Site(hub, folder, "b") as other:
                # It states its seed with its next request, which its reserve may put off.
                while all(hub.engine.core.state.data.seeds.agree.values()):
                    await draw(other, length, LEASES.data_lease_length, seed=seed)
        sampler = FleetBatchSampler(site.learner, length, 2, seed=seeds[0])
        site._loader = lambda _: map(torch.tensor, sampler)
        await site.snapshot()


def seeds_in(hub):
    return {x.source.seed for x in hub.engine.core.state.data.sources.values() if x.source.length}


@pytest.mark.parametrize(
    "case",
    [
        (LENGTH, [0], [1, 2], 1),
        (LENGTH, [0, 1], [1, 0], 0),
        (LONG, [0], [1], 1),
        *for_release((LENGTH, [0], [0, 1], 0), ({"web": 400}, [0], [1], 0)),
    ],
)
async def test_a_restore_obeys_a_new_seed_unless_the_sites_have_always_differed(
    tmp_path, caplog, case
):
    length, before, after, expected = case
    await train_and_snapshot(tmp_path, length, before)
    restore(tmp_path, None)
    async with hub_in(tmp_path, LEASES) as hub:
        for name, seed in zip("ab", after, strict=False):
            async with Site(hub, tmp_path, name) as site:
                batch = await draw(site, length, seed=seed)
                assert seeds_in(hub) == {str(expected)}
                if length == LENGTH:
                    order = SampleOrder(LENGTH, epoch=0, seed=expected)
                    start = site.learner.data.progress.places[UNNAMED][1]
                    assert batch[0] == order[start]
    assert ("the run takes a new order" in caplog.text) == (expected != before[0])


async def test_a_restart_without_a_restore_keeps_the_order(tmp_path):
    await train_and_snapshot(tmp_path, LENGTH, [0])
    async with hub_in(tmp_path, LEASES) as hub:
        assert [x.seed for x in sources_for_learners(hub.engine.core.state)] == ["0"]


@pytest.mark.parametrize("length", [LONG, *for_release({"web": 10**6})])
async def test_a_restore_skips_a_number_of_samples_of_any_only_source(tmp_path, length):
    await train_and_snapshot(tmp_path, length, [0])
    assert restore(tmp_path, "5000").num_skipped >= 5000
    async with hub_in(tmp_path, LEASES) as hub, Site(hub, tmp_path) as site:
        [skipped] = hub.engine.core.state.data.totals_by_source().values()
        await draw(site, length)
        [(_, position)] = site.learner.data.progress.places.values()
    assert position == skipped.merged == skipped.issued > 5000


async def test_unnamed_stages_are_quiet_until_they_take_turns(tmp_path, caplog):
    async with hub_in(tmp_path, LEASES) as hub, Site(hub, tmp_path) as site:
        await draw(site, LENGTH)
        assert sorted(await draw(site, 70, 70)) == list(range(70))
        assert "SOURCES_UNNAMED" not in caplog.text
        await draw(site, LENGTH)
        assert "are drawn from in turn" in caplog.text


async def test_a_new_run_begins_long_data_without_computing_its_order(tmp_path, monkeypatch):
    monkeypatch.delattr("learner_client.data.order._PagedRandperm")
    async with hub_in(tmp_path, LEASES) as hub, Site(hub, tmp_path) as site:
        for length in (250_000_000, 10**12):
            assert max(await draw(site, length, 64)) > length // 2


async def test_a_thousand_sources_fit_a_concat_dataset_and_more_are_refused(tmp_path):
    sources = {f"part-{i}": [i] * (100 + i) for i in range(1000)}
    async with hub_in(tmp_path, LEASES) as hub, Site(hub, tmp_path) as site:
        sampler = FleetBatchSampler(site.learner, sources, 2000, weights=dict.fromkeys(sources, 1))
        loader = DataLoader(ConcatDataset(sources.values()), batch_sampler=sampler)
        counts = (await asyncio.to_thread(next, iter(loader))).bincount(minlength=1000)
        assert 1 <= counts.min() <= counts.max() <= 3
        with pytest.raises(UsageError, match="1025 data sources, and the limit is 1024"):
            await draw(site, {f"more-{i}": 9 for i in range(25)})


async def test_a_wait_that_would_block_the_event_loop_is_refused(tmp_path):
    async with hub_in(tmp_path, LEASES) as hub, Script(hub, tmp_path) as script:
        with pytest.raises(UsageError, match="draw the batches in a thread"):
            next(iter(FleetBatchSampler(script.learner, {"web": 100}, 4)))
        assert len(await draw(script, {"web": 100})) == 4


async def test_a_batch_far_larger_than_unnamed_data_does_not_end_the_site(tmp_path, caplog):
    async with hub_in(tmp_path, LEASES) as hub, Site(hub, tmp_path) as site:
        await draw(site, 5)
        assert sorted(await draw(site, 5, 5000)) == sorted([*range(5)] * 1000)
    assert "pass over the 5 samples" in caplog.text


async def test_the_status_lists_the_sources_of_fixed_shards(tmp_path):
    settings = replace(LEASES, data_mode="shards")
    async with hub_in(tmp_path, settings) as hub, Site(hub, tmp_path) as site:
        batches = site.learner.batches(FleetBatchSampler(site.learner, {"web": 400}, 100))
        next(batches)
        descend(site.model, site.optimizer)
        await until(lambda: status_message(hub.engine).data.sources)
        assert data_lines(status_message(hub.engine))[0] == "sources: web 100.0% (0.25 epochs)"


@pytest.mark.integration
async def test_a_site_that_waits_at_a_meeting_takes_part_in_a_snapshot(tmp_path):
    def make_one_pass(site):
        with site.learner:
            for _ in site.learner.batches(range(3), epochs=1):
                descend(site.model, site.optimizer)

    async with hub_in(tmp_path, LEASES) as hub:
        async with Site(hub, tmp_path, "b") as slow:
            slow._batches = repeat(torch.zeros(2, dtype=torch.int64))
            fast = asyncio.create_task(asyncio.to_thread(make_one_pass, Site(hub, tmp_path)))
            roster = hub.engine.core.state.roster
            await slow.train_until(lambda: getattr(roster.find("a"), "rest", None))
            await slow.snapshot()
        await fast
    [manifest] = complete_snapshots(tmp_path / "snapshots")
    assert sorted(manifest.participants) == ["a", "b"]
