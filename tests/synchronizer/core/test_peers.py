"""The peer judge names a learner that differs, and finds it harmful only if it learns nothing."""

import math

import numpy as np
import pytest

from synchronizer_server.core.health.peers import Bearing, LossScales, PeerJudge, Push
from synchronizer_server.merge.samples import compare

P, VOCABULARY, SIZE = 12, 256, 256
GUESSING = math.log(VOCABULARY)


def judge(
    *,
    loss=lambda _: 2.2,
    peer_loss=lambda _: 2.2,
    signal=0.5,
    length=1.0,
    steps=24,
    num_learners=4,
    vocabulary=VOCABULARY,
    tolerance=0.3,
    num_syncs=6,
    before_trial=None,
    factors=(1, 1),
    first_losses=(GUESSING, GUESSING),
    recipe="classic",
):
    """Returns the first sync at which each learner was named, and at which it was harmful.

    A push is unit noise plus a share of its round's common direction: 0.5, or ``signal`` for
    learner 0. The losses are functions of the sync. Learner 0 and its peers begin at
    ``first_losses``, and record all losses times their ``factors``.
    """
    peers, rng = PeerJudge(P, tolerance, vocabulary, recipe), np.random.default_rng(0)
    if before_trial:
        peers.begin_trial("0", before_trial / GUESSING)
    scale, peer_scale = np.multiply(factors, first_losses)
    names, named, harmful = [str(i) for i in range(num_learners)], {}, {}
    for step in range(num_syncs * P):
        sync, (common, *noise) = step // P + 1, rng.standard_normal((num_learners + 1, SIZE))
        samples = [length * (noise[0] + signal * common), *(x + 0.5 * common for x in noise[1:])]
        own, *others = compare(samples)
        pushes = [Push("0", steps, steps, loss(sync) and factors[0] * loss(sync), own, scale)]
        pushes += [
            Push(str(i), 24, 24, factors[1] * peer_loss(sync), x, peer_scale)
            for i, x in enumerate(others, 1)
        ]
        for name, verdict in peers.observe(names, pushes).items():
            for found, text in ((named, verdict.difference), (harmful, verdict.harm)):
                if text:
                    found.setdefault(int(name), sync)
    return named, harmful


def rising(sync):
    return 2.2 if sync < 2 else 2.7


ALIKE = {
    "the same data": {},
    "five times the speed": {"steps": 120, "length": 5.0, "signal": 1.1},
    "a fifth of the speed": {"steps": 5, "length": 0.45, "signal": 0.2},
    "no reported loss": {"loss": lambda _: None},
    "losses near zero": {"loss": lambda _: 0.05, "peer_loss": lambda _: 0.001},
    "negative losses": {"loss": lambda _: -1.0, "peer_loss": lambda _: -9.0},
}

DIFFERENT = {
    "noisy gradients": {"signal": 0.0},
    "unshifted labels or easy data": {"signal": -0.5, "loss": lambda _: 0.1},
    "a hard language": {"signal": -0.5, "length": 5.0, "loss": lambda _: 0.9 * GUESSING},
    "a new language": {"signal": -0.5, "length": 20.0, "loss": lambda sync: 9 * 0.9**sync},
    "hard data that crowds its peers": {"length": 4.0, "loss": lambda _: 4.0, "peer_loss": rising},
    "a high loss that harms no peer": {"loss": lambda _: 41.0},
    "long pushes that harm no peer": {"length": 20.0, "loss": lambda _: 4.0},
    "opposed without a reported loss": {"signal": -0.5, "loss": lambda _: None},
    "opposed without a vocabulary": {"signal": -0.5, "loss": lambda _: 9.0, "vocabulary": 0},
    "a tolerance of zero": {"signal": -0.5, "loss": lambda _: 41.0, "tolerance": 0.0},
}

HARMFUL = {
    "random labels": {"signal": -0.5, "loss": lambda _: GUESSING},
    "negated gradients": {"signal": -0.5, "loss": lambda sync: 30.0 * sync, "vocabulary": 0},
    "noise in the weights": {"length": 20.0, "loss": lambda _: 4.0, "peer_loss": rising},
}


@pytest.mark.parametrize("num_learners", [2, 4])
@pytest.mark.parametrize("name", ALIKE)
def test_learner_like_its_peers_is_not_named(name, num_learners):
    assert judge(num_learners=num_learners, **ALIKE[name]) == ({}, {})


def test_long_healthy_run_names_no_learner():
    assert judge(num_syncs=100) == ({}, {})


@pytest.mark.parametrize("name", DIFFERENT)
def test_learner_that_differs_is_named_and_not_harmful(name):
    assert judge(**DIFFERENT[name]) == ({0: 2}, {})


@pytest.mark.parametrize("num_learners", [3, 4, 30])
@pytest.mark.parametrize("name", HARMFUL)
def test_learner_that_learns_nothing_and_works_against_its_peers_is_harmful(name, num_learners):
    assert judge(num_learners=num_learners, **HARMFUL[name]) == ({0: 2}, {0: 2})


@pytest.mark.parametrize("factors", [(4, 1), (1, 4), (4096, 4096), (0.25, 1), (1, 0.25)])
def test_no_scale_sets_a_learner_apart_or_makes_it_harmful(factors):
    assert judge(factors=factors) == ({}, {})
    other_data = {"signal": -0.5, "loss": lambda _: 4.5, "num_learners": 2, "factors": factors}
    assert judge(**other_data)[1] == {}
    assert judge(**other_data, vocabulary=0)[1] == {}
    assert judge(**other_data, first_losses=(4.5, 2.2))[1] == {}, "under a new leader"


@pytest.mark.parametrize("factors", [(4, 1), (1, 4), (4096, 4096)])
@pytest.mark.parametrize("name", HARMFUL)
def test_harmful_learner_is_found_among_summed_losses(name, factors):
    assert set(judge(factors=factors, **HARMFUL[name])[1]) == {0}


@pytest.mark.parametrize("factor", [1, 4])
def test_site_that_moves_to_hard_data_under_a_new_leader_is_not_harmful(factor):
    found = judge(factors=(factor, 1), first_losses=(2.2, 2.2), **DIFFERENT["a hard language"])
    assert found == ({0: 2}, {})


def test_learner_that_is_sick_from_a_late_start_is_named_even_with_one_peer():
    named, _ = judge(num_learners=2, first_losses=(GUESSING, 2.2), **HARMFUL["random labels"])
    assert named[0] == 2


def test_scale_is_measured_against_the_fleet_and_again_with_another_batch():
    scales = LossScales()
    scales.on_round([0.5, 9.0])
    for loss in (0.0, 8.0, 30.0):
        scales.on_loss("a", loss)
    for tokens_per_step, scale in ((100, 16.0), (120, 16.0), (200, 32.0)):
        scales.on_push("a", tokens_per_step)
        scales.on_loss("a", 16.0)
        assert scales.of("a") == scale


def test_of_two_opposed_learners_only_the_one_that_guesses_is_harmful():
    assert judge(num_learners=2, **HARMFUL["random labels"])[1] == {0: 2}


@pytest.mark.parametrize(
    ("recipe", "rise", "harmful"),
    [("fast", 1.08, {0}), ("fast", 1.03, set()), ("classic", 1.08, set()), ("classic", 1.15, {0})],
)
def test_long_pushes_are_harmful_from_a_rise_that_depends_on_the_recipe(recipe, rise, harmful):
    def peer_loss(sync):
        return 2.2 if sync < 3 else 2.2 * rise

    _, found = judge(length=24.0, loss=lambda _: 4.0, peer_loss=peer_loss, recipe=recipe)
    assert set(found) == harmful


@pytest.mark.parametrize(
    ("before", "loss", "harmful"),
    [(1.8, lambda _: 2.2, {0: 2}), (2.2, lambda _: 4.0, {0: 2}), (2.2, lambda x: 9 * 0.9**x, {})],
    ids=["its peers suffer", "it is stuck", "it learns"],
)
def test_long_pushes_fail_a_trial_on_one_sign_of_harm(before, loss, harmful):
    assert judge(length=20.0, loss=loss, before_trial=before)[1] == harmful


@pytest.mark.parametrize(
    ("agreements", "named"),
    [
        ((0.54, 0.85, 0.81, 0.43, 0.0), [5]),
        ((0.54, 0.85, 0.81, 0.43, 0.43), []),
        ((0.64, 0.89, 0.86, 0.61, 0.0), []),
    ],
    ids=["labels of another sample", "only distant", "one odd sync"],
)
def test_learner_that_was_distant_is_named_in_its_first_sync_apart(agreements, named):
    """The first cosines are those of a real run, which begins by learning the frequent tokens."""
    peers, usuals, found = PeerJudge(P, 0.3, VOCABULARY), (0.64, 0.89, 0.86, 0.61, 0.62), []
    for sync, (own, usual) in enumerate(zip(agreements, usuals, strict=True), 1):
        pushes = [Push("0", 24, 24, 3.2, Bearing(1.0, own, usual))]
        pushes += [Push(x, 24, 24, 3.2, Bearing(1.0, usual, own)) for x in "123"]
        for _ in range(P):
            verdicts = peers.observe("0123", pushes)
        found += [sync for x in verdicts.values() if x.difference]
    assert found == named


def judge_late_run(num_syncs, *, sick_from=math.inf, luck=0.05, syncs_per_leader=1000):
    """Returns each sync and learner that is named, among three that agree by a cosine of 0.06.

    Each pair's cosine has the luck of its sync's batches, and that of its fragment. Their sizes are
    those of a small model late in a run, with batches of 64 tokens. A sick learner 0 pushes noise.
    """
    rng = np.random.default_rng(0)
    named = []
    for sync in range(num_syncs):
        if sync % syncs_per_leader == 0:
            peers = PeerJudge(P, 0.3, VOCABULARY)
        # Column i is the pair without learner i.
        cosines = 0.06 + rng.normal(0, 0.9 * luck, 3) + rng.normal(0, 1.6 * luck, (P, 3))
        if sync >= sick_from:
            cosines[:, 1:] = 0
        for pairs in cosines.tolist():
            bearings = [Bearing(1.0, (sum(pairs) - x) / 2, x) for x in pairs]
            pushes = [Push(str(i), 12, 768, 1.7, x) for i, x in enumerate(bearings)]
            verdicts = peers.observe("012", pushes)
        named += [(sync, name) for name, x in verdicts.items() if x.difference]
    return named


@pytest.mark.parametrize("syncs_per_leader", [1000, 10])
def test_unlucky_batches_do_not_set_a_healthy_learner_apart(syncs_per_leader):
    assert judge_late_run(240, syncs_per_leader=syncs_per_leader) == []


def test_a_calm_start_under_a_new_leader_is_no_measure_of_chance():
    """The sizes are the soak's: a sync's cosine varies by 0.04, and that of one push by 0.07."""
    peers = PeerJudge(P, 0.3, VOCABULARY)
    for own in [0.07, 0.07, 0.08, 0.08] * 3 + [0.01, 0.01]:
        for scatter in [-0.07, 0.07] * (P // 2):
            pushes = [Push("0", 12, 768, 1.7, Bearing(1.0, own + scatter, 0.07))]
            pushes += [Push(x, 12, 768, 1.7, Bearing(1.0, 0.07, 0.07)) for x in "12"]
            verdicts = peers.observe("012", pushes)
        assert not any(x.difference for x in verdicts.values())


@pytest.mark.parametrize(("luck", "num_syncs"), [(0.01, 2), (0.05, 32)])
def test_small_gap_is_named_as_soon_as_it_stands_out_from_chance(luck, num_syncs):
    named = judge_late_run(20 + num_syncs, sick_from=20, luck=luck)
    assert {name for _, name in named} == {"0"}


def test_bearings_are_the_mean_cosines():
    samples = np.array([[3, 0], [0, 1e24], [-1e-24, 0]], dtype=np.float32)
    expected = [(3, -0.5, 0), (1e24, 0, -1), (1e-24, -0.5, 0)]
    assert np.allclose(compare(list(samples)), expected, rtol=1e-6, atol=1e-12)
