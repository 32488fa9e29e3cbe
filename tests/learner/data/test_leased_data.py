"""Leased data at the learner: handing out, counting and losing samples."""

import itertools
import json
import threading
from collections import Counter
from dataclasses import replace

import pytest
import torch

from decoupled_diloco.errors import DilocoError, Reason, UsageError
from decoupled_diloco.values.data_sources import UNNAMED, DataSource
from decoupled_diloco.values.versions import Incarnation
from learner_client.data.leased_data import LeasedData
from learner_client.data.leases.values import (
    Lease,
    LeaseProgress,
    SavedLeases,
    SavedQueue,
    Wish,
    saved_leases_from,
)
from learner_client.data.mixture import Mixture
from learner_client.data.order import epoch_order
from tests.support.learner.learner_kit import make_learner, make_model, make_settings, train
from tests.support.learner.scripted_synchronizer import ScriptedSynchronizer
from tests.support.tiers import for_release

SETTINGS = {"data_mode": "leases", "data_length": 20, "data_lease_length": 4}


class Bench:
    """Leased data and the waits that it reports."""

    def __init__(self, **settings: object) -> None:
        self.said: list[str] = []
        self.num_wanted = 0
        self.is_over = False
        self.failure: DilocoError | None = None
        self.data = LeasedData(
            is_over=lambda: self.is_over, failure=lambda: self.failure, on_wait=self.said.append
        )
        self.data.on_want = self.wanted
        run = make_settings(**(SETTINGS | settings))
        self.data.begin(run)
        self.source = DataSource(UNNAMED, run.data_length)
        self.next_id = 1

    def wanted(self) -> None:
        self.num_wanted += 1

    def lease(self, start: int, stop: int, epoch: int = 0) -> Lease:
        lease = Lease(lease_id=self.next_id, epoch=epoch, start=start, stop=stop)
        self.next_id += 1
        self.grant(lease)
        return lease

    def grant(self, lease: Lease) -> None:
        self.data.on_requested()
        self.data.on_granted({self.source: [lease]})


def test_samples_come_in_order_over_the_borders_of_leases_and_epochs():
    bench = Bench()
    bench.lease(16, 20)
    bench.lease(0, 4, epoch=1)
    assert bench.data.take(3) == [(0, 16), (0, 17), (0, 18)]
    assert bench.data.take(3) == [(0, 19), (1, 0), (1, 1)]
    assert bench.data.take(3) is None, "one is left, and three are asked for"
    assert bench.data.take(2) == [(1, 2), (1, 3)]


def test_samples_handed_out_before_a_step_count_as_trained():
    bench = Bench()
    first, second = bench.lease(0, 4), bench.lease(8, 12)
    assert bench.data.trained() == LeaseProgress({UNNAMED: (first.lease_id, 0)})
    bench.data.take(3)
    assert bench.data.trained() == LeaseProgress({UNNAMED: (first.lease_id, 3)})
    bench.data.take(3)
    assert bench.data.trained() == LeaseProgress({UNNAMED: (second.lease_id, 10)})
    bench.data.take(2)
    assert bench.data.trained() == LeaseProgress({UNNAMED: (second.lease_id, 12)})


def test_a_prefetching_loader_passes_the_trained_count():
    bench = Bench()
    first, second = bench.lease(0, 4), bench.lease(4, 8)
    bench.data.take(8)
    assert bench.data.trained(3).places == {UNNAMED: (1, 3)}
    assert bench.data.trained(3) == LeaseProgress({UNNAMED: (second.lease_id, 6)})
    with pytest.raises(UsageError, match="2 samples were handed out"):
        bench.data.trained(3)
    assert bench.data.trained(0).places == {UNNAMED: (2, 6)}
    assert bench.data.list_claims() == {bench.source: [first, second]}


def test_the_next_lease_is_wanted_before_the_present_one_is_used_up():
    bench = Bench()
    assert bench.data.wants
    bench.lease(0, 4)
    assert bench.data.wants
    bench.lease(4, 8)
    assert not bench.data.wants
    bench.data.take(4)
    assert bench.data.wants
    assert bench.num_wanted == 1


def fill(bench: Bench, start: int, length: int = 0) -> int:
    """Offers consecutive leases of 4 while they are wanted. Returns the position after the last."""
    while bench.data.wants:
        epoch, position = divmod(start, length) if length else (0, start)
        bench.lease(position, position + 4, epoch)
        start += 4
    return start


def test_the_reserve_grows_with_the_samples_used_up_to_256_leases():
    """A short run on ordered data thus reads its beginning, whichever learner comes first."""
    bench, stop = Bench(data_length=0), 0
    assert not bench.data.wants, "the script may yet declare a length"
    assert bench.data.take(1) is None
    for num_used in range(0, 400, 4):
        stop = fill(bench, stop)
        assert stop - num_used == min(max(4 * num_used, 8), 256 * 4)
        assert bench.data.take(4) == [(0, num_used + i) for i in range(4)]
        bench.data.trained()


@pytest.mark.parametrize(("ignores_epochs", "expected"), [(False, 100), (True, 5 * 92)])
def test_the_reserve_ends_with_the_epoch_unless_the_script_ignores_epochs(ignores_epochs, expected):
    bench, stop = Bench(data_length=100), 0
    bench.data.ignores_epochs = ignores_epochs
    for _ in range(23):
        stop = fill(bench, stop, 100)
        bench.data.take(4)
        bench.data.trained()
    assert fill(bench, stop, 100) == expected


def test_a_slow_learner_reserves_only_its_share_of_the_epoch():
    bench = Bench(data_length=2000)
    for start in range(0, 1600, 40):  # the others lease nine times as much
        bench.lease(start, start + 4)
        bench.data.take(4)
        bench.data.trained()
    while bench.data.wants:
        start += 40
        bench.lease(start, start + 4)
    assert bench.data.take(20) is not None
    assert bench.data.take(8) is None, "the fleet has about 200 samples left to lease"


def test_batches_longer_than_two_leases_get_as_many_as_they_need():
    bench = Bench()
    num_leases = 0
    while bench.data.take(10) is None:
        assert bench.data.wants
        bench.lease(4 * num_leases, 4 * num_leases + 4)
        num_leases += 1
    assert num_leases == 3


def test_a_wait_is_reported_once_with_its_reason_and_counted():
    bench = Bench()
    assert bench.data.take(1) is None
    assert bench.data.take(1) is None
    assert bench.said == ["the first lease"]
    bench.lease(0, 1)
    assert bench.data.take(1) == [(0, 0)]
    bench.data.waits("merges")
    assert bench.data.take(1) is None
    assert bench.said == ["the first lease", "", "merges"]
    assert bench.data.status.num_waits == 2
    assert bench.data.status.waits_for == "merges"


def test_a_wait_ends_when_the_lease_arrives_or_the_run_ends():
    bench = Bench()
    got: list[object] = []

    def loop() -> None:
        got.extend(bench.data.indices())
        got.append("over")

    thread = threading.Thread(target=loop)
    thread.start()
    bench.lease(0, 2)
    bench.lease(7, 8)
    while len(got) < 3:
        pass
    bench.is_over = True
    thread.join(20.0)
    assert got == [(0, 0), (0, 1), (0, 7), "over"]
    assert bench.data.batch(1, give_up=lambda: True) is None


def test_shuffling_is_one_order_per_epoch_and_seed_and_skips_nothing():
    bench = Bench()
    bench.source = replace(bench.source, seed="5")
    for epoch in range(2):
        for start in range(0, 20, 4):
            bench.lease(start, start + 4, epoch=epoch)
    got = [bench.data.take(20, shuffle_seed=5) for _ in range(2)]
    orders = [[index for _, index in samples or []] for samples in got]
    assert orders == [epoch_order(20, epoch=e, seed=5) for e in range(2)]
    assert [sorted(x) for x in orders] == [list(range(20))] * 2
    assert orders[0] != orders[1]
    assert epoch_order(20, epoch=0, seed=6) != orders[0]


def test_lost_leases_are_not_handed_out_or_claimed_and_their_progress_is_void():
    bench = Bench()
    bench.lease(0, 4)
    bench.lease(4, 8)
    bench.data.take(3)
    bench.data.trained(1)
    bench.data.lost()
    assert not bench.data.list_claims()
    assert bench.data.take(1) is None
    bench.next_id = 1
    fresh = bench.lease(12, 16)
    assert bench.data.take(2) == [(0, 12), (0, 13)]
    assert bench.data.trained(2).is_lost, "two samples that were fetched before"
    assert bench.data.trained() == LeaseProgress({UNNAMED: (fresh.lease_id, 14)})
    assert bench.data.status.num_lost == 2


def test_fixed_shards_and_endless_data_raise_errors_with_remedies():
    with pytest.raises(UsageError, match="data_mode = leases"):
        Bench(data_mode="shards").data.take(1)
    with pytest.raises(UsageError, match="cannot be shuffled"):
        Bench(data_length=0).data.take(1, shuffle_seed=1)
    bench = Bench()
    bench.failure = DilocoError(Reason.FENCED, "another process")
    with pytest.raises(DilocoError, match="another process"):
        bench.data.take(1)


@pytest.mark.parametrize(
    "lease",
    [
        Lease(lease_id=0, epoch=0, start=0, stop=4),
        Lease(lease_id=5, epoch=0, start=4, stop=4),
        Lease(lease_id=5, epoch=0, start=18, stop=22),
    ],
)
def test_a_lease_that_cannot_be_is_refused(lease):
    with pytest.raises(DilocoError) as caught:
        Bench().grant(lease)
    assert caught.value.reason is Reason.MALFORMED


@pytest.mark.asyncio
async def test_leased_data_raises_at_the_first_sample_in_a_sharded_run():
    service = ScriptedSynchronizer(make_settings(data_mode="shards"))
    model = make_model()
    async with make_learner(service, model) as learner:
        train(model)
        learner.step(num_tokens=1)
        with pytest.raises(UsageError, match="data shard"):
            next(learner.data.indices())
        with pytest.raises(UsageError, match="0 samples were handed out"):
            learner.step(num_tokens=1, num_samples=1)


def test_a_snapshot_keeps_leases_and_resumes_at_the_first_untrained_sample():
    """Samples that were only fetched ahead are fetched again."""
    bench = Bench()
    for start in (0, 4, 8):
        bench.lease(start, start + 4)
    bench.data.take(9)
    bench.data.trained(6)
    saved = bench.data.saved(Incarnation(1, 2))
    again = Bench()
    again.data.restore(saved_leases_from(saved.to_tensor()))
    assert again.data.list_claims() == bench.data.list_claims()
    assert again.data.progress == bench.data.progress == LeaseProgress({UNNAMED: (2, 6)})
    assert again.data.take(4) == [(0, 6), (0, 7), (0, 8), (0, 9)]


def test_a_snapshot_keeps_the_order_of_a_named_source():
    grown = DataSource("web", 9, "1", block_size=2, open_blocks=3, growth=((4, 7),))
    sources = DataSource(UNNAMED, 0), grown, DataSource("code", 5, "1")
    saved = SavedLeases(incarnation=Incarnation(1, 2), queues=dict.fromkeys(sources, SavedQueue()))
    stored = json.loads(json.dumps(saved.named_to_json()))
    assert saved_leases_from(saved.to_tensor(), stored) == saved
    del stored[1][4:]  # A file may omit the plain order.
    assert saved_leases_from(saved.to_tensor(), stored) == saved


@pytest.mark.parametrize(
    "rows",
    [
        [[1, 2, 0, 0]],
        [[0, 2, 0, 0, 0]],
        [[1, 2, 0, 0, 0], [1, 0, 4, 4, 4]],
        [[1, 2, 0, 0, 0], [1, 0, 0, 4, 5]],
        [[1, 2, 0, 0, 0], [2, 0, 0, 4, -1], [1, 0, 4, 8, 4]],
        [[1, 2, 0, 0, 0], [1, 0, 0, 4, 0], [2, 0, 4, 8, -1]],
    ],
    ids=["columns", "incarnation", "empty", "position", "order", "used"],
)
def test_invalid_saved_leases_are_refused(rows):
    with pytest.raises(ValueError):
        saved_leases_from(torch.tensor(rows))


@pytest.mark.parametrize(("sync_interval", "expected"), [(12, 1024), (96, 3072), (960, 30_720)])
def test_leases_grow_with_the_batch_and_h(sync_interval, expected):
    data = Bench(data_length=0).data
    data.begin(make_settings(data_mode="leases", sync_interval=sync_interval), sources=())
    assert data.take(1024) is None
    assert data.list_wishes() == [Wish(DataSource("", 0), expected)]


@pytest.mark.parametrize("num_small", [9, *for_release(1, 99, 299)])
def test_a_mixtures_reserve_lasts_about_as_long_as_it_has_trained_up_to_256_steps(num_small):
    data = Bench().data
    data.begin(make_settings(data_mode="leases", total_tokens=10**9), sources=())
    data.run_share = lambda: data.num_steps / 10**6
    lengths = {"web": 10**7} | {str(i): 200 for i in range(num_small)}
    mixture = Mixture(lengths)
    mixture.set_weights(dict.fromkeys(lengths, 1) | {"web": 49})
    lease_ids, stops = itertools.count(1), Counter()

    def grant():
        while wishes := data.list_wishes():
            data.on_requested()
            for source, size, *_ in wishes:
                start = stops[source.name]
                stops[source.name] += size
                lease = Lease(lease_id=next(lease_ids), epoch=0, start=start, stop=start + size)
                data.on_granted({source: [lease]})

    for step in range(1, 400):
        while data.take(64, mixture=mixture) is None:
            grant()
        data.trained()
        grant()
        queues = map(data._sources.queues.get, lengths)
        assert min(x.num_ahead / x.per_step for x in queues) >= min(0.7 * step, 250)


def test_prefetched_samples_of_a_mixture_stay_untrained_in_their_sources():
    data = Bench().data
    data.begin(make_settings(**SETTINGS), sources=())
    mixture = Mixture({"web": 300, "code": 100})
    assert data.take(8, mixture=mixture) is None
    lease = Lease(lease_id=1, epoch=0, start=0, stop=50)
    data.on_granted({wish.source: [lease] for wish in data.list_wishes()})
    first, _ = (data.take(8, mixture=mixture) for _ in range(2))
    num_web = sum(index < 300 for _, index in first)
    assert data.trained(8).places == {"web": (1, num_web), "code": (1, 8 - num_web)}
    data.has_failed = lambda: True
    assert [x.start for [x] in data.list_failures().values()] == [num_web, 8 - num_web]
    data.lost()
    assert data.trained(8) == LeaseProgress(is_lost=True)
