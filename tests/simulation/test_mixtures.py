"""Mixtures and large batches in virtual time, judged by the samples in the model."""

from collections import Counter
from itertools import compress, product

import numpy as np
import pytest

from learner_client.data.mixture import Mixture, Source
from synchronizer_server.core import events
from synchronizer_server.leader.status import data_status
from tests.simulation.harness.convergence import run_until
from tests.support.marked_fleet import Site, marked_fleet, samples_in_model
from tests.support.tiers import for_release

H = 12
LEASES = {"data_mode": "leases", "sync_interval": H}
LENGTHS = {"web": 10**12, "code": 50_000, "books": 900, "math": 20_000}
WEIGHTS = {"web": 0.6, "code": 0.25, "books": 0.15, "math": 0}


def make_mixture():
    mixture = Mixture(LENGTHS)
    mixture.set_weights(WEIGHTS)
    return mixture


def split(samples):
    samples = np.array(samples)
    numbers = np.searchsorted(np.cumsum(list(LENGTHS.values())), samples, side="right")
    return {name: samples[numbers == i].tolist() for i, name in enumerate(LENGTHS)}


def up_to_last_new(samples):
    """An epoch ends only when its last sample is trained, whichever learner holds that."""
    distinct = list(dict.fromkeys(samples))
    return samples[: samples.index(distinct[-1]) + 1] if samples else []


def shares_of(samples):
    return {name: len(own) / len(samples) for name, own in split(samples).items()}


@pytest.mark.release
@pytest.mark.parametrize("seed", range(1, 12))
def test_shares_hold_through_kills_a_failover_and_an_added_site(seed):
    mixture = make_mixture()
    sites = Site(1, 32, mixture=mixture), Site(2.5, 20, mixture=mixture)
    with marked_fleet(*sites, seed=seed, **LEASES) as fleet:
        fleet.run_to(2.5)
        fleet.restart(fleet.learners[1], 20)
        fleet.run_to(5)
        fleet.restart(fleet.leader(), 5)
        fleet.run_to(7)
        fleet.add_site(Site(1.5, 7, mixture=mixture))
        fleet.run_to(9)
        fleet.restart(fleet.learners[0], 2)
        fleet.run_to(14)
        samples = samples_in_model(fleet)
        status = data_status(fleet.engine)
        assert fleet.engine.core.state.term > 1
        assert fleet.merged_share("l2") > 0.5
    assert shares_of(samples) == pytest.approx(WEIGHTS, abs=0.002)
    assert {x.name: x.share for x in status.sources} == pytest.approx(WEIGHTS, abs=0.002)
    assert status.sources[2].epochs > 1
    num_faults = 3
    for name, own in split(samples).items():
        first_epoch = up_to_last_new(own)
        assert len(first_epoch) - len(set(first_epoch)) <= num_faults * H * 32 * WEIGHTS[name]
    assert len(set(split(samples)["books"])) == LENGTHS["books"]


@pytest.mark.release
@pytest.mark.parametrize("case", list(product([True, False], [0.05, 0.2, 1])))
def test_a_grown_source_has_each_sample_once_through_kills_and_an_added_site(case):
    """A leader may die before any record has the growth."""
    was_unnamed, failover_after = case
    before = None if was_unnamed else Mixture({"web": 800})
    sites = [Site(x, 8, mixture=before, shuffle_seed=0) for x in (1, 2)]
    settings = LEASES | {"data_length": 800 * was_unnamed, "data_lease_length": 16}
    with marked_fleet(*sites, **settings) as fleet:
        for syncs, length in ((1, 1000), (2.5, 1300)):
            fleet.run_to(syncs)
            for site in sites:
                site.mixture = Mixture({"web": Source(length, was_unnamed=True, may_grow=True)})
            fleet.run_to(syncs + failover_after)
            fleet.restart(fleet.leader(), 5)
        fleet.run_to(4)
        # A new leader settles a learner's steps only once it has had a push of each fragment.
        pushed = fleet.engine.core.state.account.of("l1").pushed_steps
        assert run_until(fleet, 60, lambda: len(pushed) == fleet.settings.num_fragments)
        assert max(Counter(samples_in_model(fleet)).values()) == 1
        last_steps = [x for x in fleet.steps if x.learner_id == "l1"][-H - fleet.settings.overlap :]
        fleet.restart(fleet.learners[1], 20)
        fleet.add_site(Site(1.5, 7, mixture=Mixture({"web": 1300})))
        fleet.run_to(11)
        in_model = compress(fleet.steps, fleet.marks().any(0))
        [status] = data_status(fleet.engine).sources
    pairs = (pair for x in in_model for pair in zip(x.epochs, x.samples, strict=True))
    times = Counter(index for epoch, index in pairs if not epoch)
    assert times.keys() == set(range(1300))
    repeated = {index for index, count in times.items() if count > 1}
    assert repeated <= {index for x in last_steps for index in x.samples}, "its unsettled sync"
    assert (status.name, status.length) == ("web", 1300)


@pytest.mark.parametrize("case", [(40, 10**9), *for_release((10, 0))])
def test_sites_outlast_an_outage_although_a_small_source_ends_its_epochs(case):
    length, budget = case
    mixture = Mixture({"web": 10**7, "math": length})
    mixture.set_weights({"web": 49, "math": 1})
    with marked_fleet(
        *[Site(batch=32, mixture=mixture)] * 2, total_tokens=budget, **LEASES
    ) as fleet:
        fleet.run_to(3)
        num_before = len(fleet.steps)
        for synchronizer in fleet.synchronizers:
            synchronizer.kill()
        assert run_until(fleet, 60, lambda: len(fleet.steps) >= 2 * num_before)


@pytest.mark.release
def test_a_budget_of_one_epoch_repeats_no_sample_although_the_reserves_ignore_epochs():
    mixture = Mixture({"web": 3000, "code": 1000})
    sites = Site(1, 16, mixture=mixture), Site(2.5, 16, mixture=mixture)
    with marked_fleet(*sites, total_global_steps=90, **LEASES) as fleet:
        fleet.run_to(14)
        samples = samples_in_model(fleet)
    assert len(set(samples)) == len(samples) > 3500


def test_new_weights_apply_at_once_and_a_failover_repeats_nothing():
    mixture = make_mixture()
    with marked_fleet(*[Site(batch=16, mixture=mixture)] * 2, **LEASES) as fleet:
        fleet.run_to(2)
        num_before = len(fleet.steps)
        mixture.set_weights(annealing := {"web": 0.2, "code": 0, "books": 0, "math": 0.8})
        fleet.run_to(2.5)
        fleet.restart(fleet.leader(), 5)
        fleet.run_to(5)
        samples = samples_in_model(fleet)
        totals = fleet.engine.core.state.data.totals_by_source()
    assert shares_of(samples[16 * num_before :]) == pytest.approx(annealing, abs=0.005)
    assert max(Counter(samples).values()) == 1
    assert totals["code"].merged == len(split(samples)["code"]), "an ended stage is settled"


@pytest.mark.release
def test_a_drained_sites_samples_are_free_at_once_and_trained_after_the_reserve():
    mixture = make_mixture()
    with marked_fleet(*[Site(batch=64, mixture=mixture)] * 2, **LEASES) as fleet:
        fleet.run_to(1)
        state = fleet.engine.core.state
        lost = next(x.samples for x in reversed(fleet.steps) if x.learner_id == "l1")
        fleet.learners[1].kill()
        incarnation = state.roster.find("l1").incarnation

        async def drain():
            fleet.engine.handle(events.LearnerDrained(learner_id="l1", reason="for good"))
            fleet.engine.handle(
                events.LearnerLeft(learner_id="l1", incarnation=incarnation, reason="drain")
            )

        next(x for x in fleet.synchronizers if x.engine).spawn(drain())
        fleet.scheduler.run(fleet.scheduler.now)
        assert state.data.holders() == ["l0"]
        num_before = len(fleet.steps)
        fleet.run_to(8)
    assert set(lost) <= {x for step in fleet.steps[num_before:] for x in step.samples}


@pytest.mark.parametrize("step_s", [0.05, *for_release(0.15, 0.4)])
def test_a_site_150_ms_away_does_not_wait_for_batches_of_8192(step_s):
    site = Site(step_s, batch=64, lease_s=0.15)
    with marked_fleet(site, **LEASES) as fleet:
        fleet.run_to(0.5)
        site.batch = 8192
        # The reserve grows with each step, and not with the rounds, so count in steps.
        num_steps = len(fleet.steps) + 10
        assert fleet.scheduler.run(fleet.scheduler.now + 60, lambda: len(fleet.steps) >= num_steps)
        data = fleet.learners[0].learner.data
        num_waits = data.status.num_waits
        fleet.run_to(4)
        assert (data.status.num_waits, data.status.num_lost) == (num_waits, 0)


@pytest.mark.integration
@pytest.mark.parametrize("failover_at", [5, *for_release(4.5, 4.7, 4.8, 5.2, 5.3, 5.5, 5.7, 6)])
def test_a_finished_stage_gives_its_reserve_back_and_may_continue_later(failover_at):
    mixture = Mixture({"books": 1500, "web": 10**6})
    mixture.set_weights({"books": 1})
    with marked_fleet(*[Site(batch=16, mixture=mixture)] * 2, **LEASES) as fleet:
        fleet.run_to(1)
        mixture.set_weights({"web": 1})
        fleet.run_to(failover_at)
        fleet.restart(fleet.leader(), 5)
        fleet.run_to(7)
        assert fleet.engine.core.state.data.totals_by_source()["books"].leased == 2
        mixture.set_weights({"books": 1})
        fleet.run_to(12)
        books = [x for x in samples_in_model(fleet) if x < 1500]
    assert len(set(books[:1300])) == 1300
    assert len(set(books)) == 1500


def test_a_batch_may_pass_over_a_source_many_times():
    mixture = Mixture({"tiny": 3})
    with marked_fleet(Site(batch=600, lease_s=0.15, mixture=mixture), **LEASES) as fleet:
        fleet.run_to(2)
        status = fleet.learners[0].learner.data.status
    assert (status.num_waits, status.num_lost) == (1, 0)
    assert Counter(fleet.steps[-1].samples) == {0: 200, 1: 200, 2: 200}


@pytest.mark.release
@pytest.mark.parametrize("seed", [1, 2, 3])
def test_many_sources_end_their_epochs_together_through_faults(seed):
    """Their leases last for several syncs, and must still not hold back the end of an epoch."""
    length = 200
    mixture = Mixture({str(i): length for i in range(128)})
    sites = Site(1, 64, mixture=mixture), Site(3, 32, mixture=mixture)
    with marked_fleet(*sites, seed=seed, **LEASES) as fleet:
        fleet.run_to(5)
        fleet.restart(fleet.learners[1], 20)
        fleet.run_to(8)
        fleet.restart(fleet.leader(), 5)
        fleet.run_to(10)
        fleet.add_site(Site(1.5, 32, mixture=mixture))
        fleet.run_to(32)
        samples = samples_in_model(fleet)
    num_faults = 3
    per_sync = H * sum(x.site.batch for x in fleet.learners) / 128
    for start in mixture.offsets:
        first_epoch = up_to_last_new([x for x in samples if start <= x < start + length])
        assert len(set(first_epoch)) == length
        assert len(first_epoch) - length <= num_faults * per_sync
