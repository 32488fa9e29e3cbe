"""Sites and their ranks read different blocks, and leases still cover each sample once."""

import itertools
import random

import pytest

from benchmarks.blocks.fleet import Fleet
from learner_client.data.mixture import Mixture, Source
from learner_client.island.data import BlockDealer
from synchronizer_server.core.data.leases import DataLeases
from synchronizer_server.core.data.records import DataRange
from tests.support.core.leases_kit import ONE, reloaded
from tests.support.tiers import for_release

SMALL = Mixture({"web": Source(100, block_size=10, open_blocks=2)}).sources[0]
"""Five windows of 20 positions."""


@pytest.fixture
def leases():
    leases = DataLeases(length=0, lease_length=1)
    leases.declare(SMALL)
    return leases


def grant(leases, learner_ids, length=5):
    """Returns the starts of the leases that these learners get in turn."""
    ids = (f"r{leases.sources['web'].record.next_lease_id}" for _ in itertools.count())
    return [leases.grant(x, ONE, next(ids), "web", length).where.start for x in learner_ids]


def count_reads(fleet, block_size, num_parts=1):
    """Returns the blocks that all parts of all sites' batches touch, over the distinct ones."""
    reads = {
        (name, place * num_parts // len(batch), epoch, index // block_size)
        for name, site in fleet.sites.items()
        for batch in site.batches
        for place, (epoch, index) in enumerate(batch)
    }
    return len(reads) / len({x[2:] for x in reads})


def test_a_learner_finishes_its_window_before_it_opens_another(leases):
    assert grant(leases, "abaaaacb") == [0, 20, 5, 10, 15, 40, 60, 25]


def test_a_new_leader_keeps_the_learners_in_their_windows(leases):
    grant(leases, "ab")
    assert grant(reloaded(leases), "cba") == [40, 25, 5]


def test_the_window_of_a_dead_learner_comes_before_fresh_ones(leases):
    grant(leases, "ab", 10)
    leases.give_back("a", ONE)
    assert grant(leases, "bbbb", 10) == [30, 0, 10, 40]


def test_learners_share_the_last_windows_instead_of_beginning_the_next_epoch(leases):
    assert grant(leases, "abcde", 10) == [0, 20, 40, 60, 80]
    assert grant(leases, "fgaaaab", 10) == [10, 30, 50, 70, 90, 100, 120]


@pytest.mark.parametrize(("length", "stop"), [(10, 10), (11, 20), (20, 20), (21, 40), (150, 160)])
def test_a_lease_leaves_no_short_rest_of_a_window(leases, length, stop):
    assert leases.grant("a", ONE, "1", "web", length).where == DataRange(0, 0, stop)


def test_samples_on_which_a_script_failed_stay_withheld(leases):
    grant(leases, "a", 10)
    leases.failed("a", ONE, [DataRange(0, 2, 4)], 1, "web")
    leases.give_back("a", ONE)
    assert grant(leases, "bb") == [0, 4]


@pytest.mark.parametrize("seed", [0, *for_release(1, 2, 3)])
def test_kills_and_added_sites_leave_each_sample_merged_once(seed):
    length = 10_007
    fleet = Fleet(Mixture({"web": Source(length, block_size=25, open_blocks=8)}, seed), 16)
    draw = random.Random(seed)
    alive = ["a", "b", "c"]
    for step in range(1, 1000):
        fleet.step(draw.choices(alive, range(1, len(alive) + 1))[0])
        if step in (150, 350, 600):
            fleet.kill(alive.pop(draw.randrange(len(alive))))
        if step in (100, 250, 400, 550):
            alive.append(f"site-{step}")
    for name in alive * 24:  # The slowest site has yet to merge its end of the first epoch.
        fleet.step(name)
    merged = [
        x for site in fleet.sites.values() for y in site.batches[: site.num_merged] for x in y
    ]
    assert len(set(merged)) == len(merged) == fleet.leases.totals_by_source()["web"].merged
    assert sorted(index for epoch, index in merged if epoch == 0) == list(range(length))
    assert count_reads(fleet, 25) < 1.5


@pytest.mark.parametrize(
    ("batch_size", "num_parts", "most"), [(64, 1, 1), (64, 8, 1), (48, 2, 1.2)]
)
def test_sites_and_ranks_read_each_block_about_once(batch_size, num_parts, most):
    fleet = Fleet(Mixture({"web": Source(10**9, block_size=32)}), batch_size)
    for name in "aabc" * 60:
        fleet.step(name)
    assert count_reads(fleet, 32, num_parts) <= most


def test_the_nodes_of_an_island_also_divide_the_blocks_of_a_mixture():
    mixture = Mixture({x: Source(2**30, block_size=128) for x in ("web", "code", "math")})
    mixture.set_weights({"web": 0.6, "code": 0.3, "math": 0.1})
    fleet = Fleet(mixture, 128)
    for name in "ab" * 100:
        fleet.step(name)
    assert count_reads(fleet, 128, num_parts=4) < 1.4


def test_a_batch_without_blocks_keeps_its_order():
    batch = [(0, x) for x in range(8)]
    assert BlockDealer().arrange(batch, Mixture({"web": 8})) == batch
