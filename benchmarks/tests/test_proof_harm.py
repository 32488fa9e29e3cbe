"""The fleet of `make proof-harm` shows the harm of an outage, and its verdicts can fail."""

import argparse

import pytest

from benchmarks.harness.site_trials import Trial, site_report
from benchmarks.proofs.harm import Cell, H, Harm, P, fleet_for, report
from learner_client.train.corpus import open_corpus, write_corpus
from learner_client.train.tokenizer import ByteTokenizer


@pytest.fixture(scope="module")
def fleet(tmp_path_factory):
    folder = tmp_path_factory.mktemp("harm") / "text"
    write_corpus([argparse.__file__], folder, ByteTokenizer(), sequence_length=16)
    fleet = fleet_for(Cell("fast", seed=0, num_learners=2), open_corpus(folder))
    fleet.run_rounds(20 * P)
    return fleet


@pytest.mark.release
def test_remedies_change_no_bit_of_an_undisturbed_run(fleet):
    guarded, plain = fleet.fork(), fleet.fork(is_guarded=False)
    for fork in (guarded, plain):
        fork.run_rounds(P)
        assert fork.local_step == fleet.local_step + fleet.setup.run.sync_interval
    ours, theirs, before = ([x.digest() for x in y.states] for y in (guarded, plain, fleet))
    assert ours == theirs != before
    assert guarded.num_damped == 0


@pytest.mark.release
def test_long_outage_raises_the_loss_only_without_damping(fleet):
    offline, rises = fleet.fork(), {}
    for _ in range(30 * H):
        offline.train()
    offline.start_leader()
    for is_guarded in (True, False):
        fork = offline.fork(is_guarded=is_guarded)
        fork.run_rounds(P)
        rises[is_guarded] = fork.held_out_loss(2048) - fleet.held_out_loss(2048)
    assert rises[True] < 0.15
    assert rises[False] > 0.5


@pytest.mark.parametrize(
    "change", [{"rise": 0.16}, {"excess": 0.03}, {"excess": float("nan")}, {"num_quarantined": 1}]
)
def test_one_seed_beyond_a_bound_fails_its_line(change):
    good = Harm("outage", True, rise=0.15, excess=0.02, num_damped=P, num_quarantined=0)
    results = {Cell("fast", 0): [good]}
    assert "FAILS" not in report(results)
    assert "FAILS" in report(results | {Cell("fast", 1): [good._replace(**change)]})


@pytest.mark.parametrize(
    ("site", "change", "verdict"),
    [
        ("prose", {"excluded_at": 9}, "FAILS"),
        ("prose", {"num_blamed": 1}, "FAILS"),
        ("random labels", {"named_at": 121}, "FAILS"),
        ("random labels", {"named_from_start": 121}, "FAILS"),
        ("noisy gradients", {"named_at": 0}, "FAILS"),
        ("labels of another sample", {"named_from_start": 0}, "FAILS"),
        ("another tokenizer", {"named_at": 0}, "holds"),
        ("random labels", {"excess": 0.021}, "holds"),
    ],
)
def test_only_a_broken_guarantee_fails_a_site(site, change, verdict):
    good = Trial(site, 120, 0, 120, 0, excess=0.02, unguarded_excess=0.1)
    assert site_report([good]).rstrip().endswith("| holds |")
    assert verdict in site_report([good, good._replace(**change)])
