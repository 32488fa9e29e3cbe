"""The norm bound on outer gradients: what it refuses, and how learners can move it."""

import math

import pytest
from hypothesis import given
from hypothesis import strategies as st

from synchronizer_server.core import effects as ef
from synchronizer_server.core.norm_bound import NormScale
from tests.support.core.script import Script, answers, only, settings

FACTOR = 50.0
honest = st.floats(0.5, 2.0)


def filled(norms: dict[str, list[float]], *, num_steps: int = 1) -> NormScale:
    """A scale that took the learners' norms in turn."""
    scale = NormScale(FACTOR)
    for row in zip(*norms.values(), strict=True):
        for name, norm in zip(norms, row, strict=True):
            scale.observe(0, name, norm, num_steps)
    return scale


def test_bound_applies_after_eight_contributions_from_two_learners():
    scale = NormScale(FACTOR)
    for _ in range(3):
        scale.observe(0, "a", 2.0, 4)
        scale.observe(0, "b", 2.0, 4)
    assert scale.bound(0, 1) is None
    for _ in range(30):
        scale.observe(1, "a", 2.0, 4)
    assert scale.bound(1, 1) is None, "a learner that is alone is bounded by the absolute norm"
    scale.observe(0, "a", 2.0, 4)
    scale.observe(0, "b", 2.0, 4)
    assert scale.bound(0, 1) == FACTOR
    assert scale.bound(0, 16) == 4 * FACTOR, "a walk of 16 steps is four times as long"
    assert scale.bound(2, 1) is None, "every fragment has a scale of its own"


@given(st.lists(honest, min_size=8, max_size=20), st.data())
def test_one_hostile_learner_of_three_cannot_move_the_bound_past_an_honest_one(norms, data):
    """Whatever it gets accepted, the bound stays between those of its neighbours."""
    hostile = data.draw(
        st.lists(st.floats(0.0, 1e30), min_size=len(norms), max_size=len(norms)), label="hostile"
    )
    other = data.draw(st.lists(honest, min_size=len(norms), max_size=len(norms)), label="other")
    bound = filled({"a": norms, "b": other, "evil": hostile}).bound(0, 1)
    assert bound is not None
    assert 0.5 * FACTOR <= bound <= 2.0 * FACTOR


def test_one_that_contributes_more_often_has_no_more_votes():
    scale = filled({"a": [1.0] * 4, "b": [1.0] * 4})
    for _ in range(50):
        scale.observe(0, "evil", 49.0, 1)
    bound = scale.bound(0, 1)
    assert bound is not None
    assert bound <= FACTOR * 1.0 + 1e-9


def test_of_two_the_higher_counts_so_that_none_can_shut_the_other_out():
    bound = filled({"a": [1.0] * 8, "evil": [1e-9] * 8}).bound(0, 1)
    assert bound == FACTOR


def test_zero_vector_does_not_affect_the_scale():
    scale = filled({"a": [1.0] * 8, "b": [1.0] * 8})
    for _ in range(64):
        scale.observe(0, "b", 0.0, 1)
    assert scale.bound(0, 1) == FACTOR


@pytest.mark.parametrize(
    ("norm", "num_steps", "share"),
    [(16.0, 4, 1.0), (32.0, 4, 0.25), (16.0, 1, 0.25), (400.0, 100, 1.0), (800.0, 100, 0.25)],
)
def test_a_push_loses_weight_beyond_eight_times_the_usual_length(norm, num_steps, share):
    scale = filled({"a": [2.0] * 4, "b": [2.0] * 4}, num_steps=4)
    assert scale.trust_in(0, norm, num_steps, sync_interval=4) == share
    assert scale.trust_in(1, norm, num_steps, sync_interval=4) == 1.0, "no scale is known yet"


def warm(norm: float = 1.0, **changes: object) -> Script:
    """Three learners whose contributions have a norm, until the scale of every fragment acts."""
    s = Script(settings(norm_bound_factor=FACTOR, **changes)).warm("a", "b", "c")
    s.auto = {"merge", "persist"}
    for _ in range(4 * s.P):
        s.report("a", "b", "c")
        for name in "abc":
            s.push(name, norm=norm)
        s.advance(0.1)
    assert all(s.core.state.scale.bound(f, 1) for f in range(s.P))
    return s


def test_a_norm_far_above_the_usual_is_refused_with_both_numbers_and_moves_nothing():
    s = warm()
    s.report("a", "b", "c")
    fragment = s.core.state.rounds[0].fragment
    before = s.core.state.scale.bound(fragment, 1)
    assert answers(s.push("a", norm=49.0)) == ["a accepted"]
    effects = s.push("b", norm=1e3)
    assert answers(effects) == ["b refused NORM_BOUND"]
    (answer,) = only(effects, ef.AnswerPush)
    assert "norm 1000" in answer.message
    assert "above 50," in answer.message
    assert answers(s.push("c", norm=1.0)) == ["c accepted"]
    after = s.core.state.scale.bound(fragment, 1)
    assert after == before, "one long outer gradient among many does not move a median"


@pytest.mark.parametrize(("merge", "share"), [("rescaled", 1 / 16), ("rda", 1.0)])
def test_a_very_long_push_does_not_choose_the_direction_of_an_average(merge, share):
    s = warm(merge=merge)
    s.report("a", "b", "c")
    (usual,) = only(s.push("a", norm=1.0), ef.AcceptPush)
    (long,) = only(s.push("b", norm=32.0), ef.AcceptPush)
    assert long.weight == pytest.approx(share * usual.weight)


def test_the_norm_that_is_usual_depends_on_the_steps_behind_it():
    s = warm()
    s.advance(0.1)
    s.report("a", "b", "c")
    local_step = s.steps["a"]
    assert answers(s.push("a", norm=60.0, num_steps=1)) == ["a refused NORM_BOUND"]
    assert answers(s.push("b", norm=60.0, num_steps=2, local_step=local_step)) == ["b accepted"]
    assert math.sqrt(2) * FACTOR > 60.0


def test_refused_norms_never_move_the_scale():
    """Of two learners the higher median counts: only accepted norms may get into it."""
    s = Script(settings(norm_bound_factor=FACTOR, quarantine_after=0)).warm("a", "b", "c")
    s.leave("c")
    s.auto = {"merge", "persist"}
    seen = []
    for turn in range(32 * s.P):
        s.report("a", "b")
        s.push("a", norm=1.0)
        refused = answers(s.push("b", norm=1.0 if turn < 8 * s.P else 1e6))
        seen += [x for x in refused if "NORM_BOUND" in x]
        s.advance(0.1)
    assert len(seen) >= 20 * s.P, "many more than were ever accepted of it"
    assert {s.core.state.scale.bound(f, 1) for f in range(s.P)} == {FACTOR}


# -- a fleet that moves alike --------------------------------------------------------------------


def fleet(names: str, *, usual: float = 1.0, **changes) -> Script:
    """Learners, one per letter, that have pushed their usual norm for eight passes."""
    s = Script(settings(num_learners=len(names), **changes)).warm(*names)
    s.auto = {"merge", "persist"}
    train(s, dict.fromkeys(names, usual), 8 * s.P)
    return s


def train(s: Script, norms: dict[str, float], num_steps: int) -> list[str]:
    """The learners step, and push these norms in this order when asked; returns the answers."""
    seen = []
    for _ in range(num_steps):
        s.report(*norms)
        s.advance(0.05)
        for name, norm in norms.items():
            if any(name in round_.pending for round_ in s.core.state.rounds):
                seen += answers(s.push(name, norm=norm))
        s.advance(0.05)
    return seen


def quarantined(s: Script) -> set[str]:
    return {effect.learner_id for _, effect in s.log if isinstance(effect, ef.QuarantineChanged)}


@pytest.mark.parametrize("names", ["ab", "abc", "abcd", "abcde"])
@pytest.mark.parametrize("jump", [1e2, 1e6])
def test_bound_follows_a_jump_of_the_whole_fleet(names, jump):
    """Each fragment costs at most half of the fleet one push, and no round is lost."""
    s = fleet(names, quarantine_after=2)
    before = s.core.state.committed
    first_pass = train(s, dict.fromkeys(names, jump), s.P)
    assert sum("NORM_BOUND" in x for x in first_pass) == s.P * (len(names) // 2)
    assert s.core.state.committed == before + s.P
    later = train(s, dict.fromkeys(names, jump), 40 * s.P)
    assert set(later) == {f"{name} accepted" for name in names}
    assert s.core.state.scale.bound(0, 1) == FACTOR * jump
    assert not quarantined(s)


@pytest.mark.parametrize(
    "norms",
    [{"a": 55.0, "b": 45.0}, {"a": 1e4, "b": 1e3}, {"a": 1e3, "b": 1e3, "c": 1.0}],
    ids=["around the bound", "unequal", "two of three"],
)
def test_bound_follows_a_majority_that_moves_roughly_alike(norms):
    s = fleet("".join(norms))
    train(s, norms, s.P)
    assert set(train(s, norms, 4 * s.P)) == {f"{name} accepted" for name in norms}
    assert not quarantined(s)


@pytest.mark.parametrize("names", ["ab", "abc"])
@pytest.mark.parametrize("rest", [1.0, 1e3], ids=["of a calm fleet", "of a fleet that jumps"])
def test_single_outlier_is_refused_and_quarantined(names, rest):
    s = fleet(names)
    seen = train(s, dict.fromkeys(names, rest) | {"a": 1e6}, 4 * s.P)
    assert {x for x in seen if x.startswith("a ")} == {"a refused NORM_BOUND"}
    assert quarantined(s) == {"a"}
    assert seen[-1] == f"{names[-1]} accepted"


def test_half_of_the_fleet_is_no_majority():
    s = fleet("abcd")
    seen = train(s, {"a": 1e3, "b": 1e3, "c": 1.0, "d": 1.0}, s.P)
    assert {"a accepted", "b accepted"}.isdisjoint(seen)


def test_bound_follows_the_only_live_learner():
    s = fleet("ab")
    s.leave("b")
    assert set(train(s, {"a": 1e3}, 2 * s.P)) == {"a accepted"}


def test_known_outlier_stays_refused_when_its_peers_leave():
    s = fleet("ab", quarantine_after=0)
    train(s, {"a": 1e6, "b": 1.0}, 2 * s.P)
    s.leave("b")
    assert set(train(s, {"a": 1e6}, s.P)) == {"a refused NORM_BOUND"}


def test_stalled_learner_holds_the_bound_down_for_one_push_timeout_at_most():
    s = fleet("ab", push_timeout_s=2.0)
    assert set(train(s, {"a": 1e3}, 15)) == {"a refused NORM_BOUND"}
    s.heard("b")
    assert train(s, {"a": 1e3}, 15)[-1] == "a accepted"
    assert not quarantined(s)


@pytest.mark.parametrize("quiet", [0.0, 1e-9], ids=["zero", "rounding noise"])
def test_training_resumes_after_a_learning_rate_of_zero(quiet):
    s = fleet("ab")
    train(s, dict.fromkeys("ab", quiet), 40 * s.P)
    train(s, dict.fromkeys("ab", 1.0), s.P)
    assert set(train(s, dict.fromkeys("ab", 1.0), s.P)) == {"a accepted", "b accepted"}
    assert not quarantined(s)


def test_fragment_that_was_frozen_takes_its_first_gradients_and_then_has_a_bound():
    s = Script(settings(num_learners=2))
    s.up("a", "b")
    s.seed("a")
    s.auto = {"merge", "persist"}
    train(s, dict.fromkeys("ab", 0.0), 8 * s.P)
    assert set(train(s, dict.fromkeys("ab", 1.0), 8 * s.P)) == {"a accepted", "b accepted"}
    assert train(s, {"a": 1e3, "b": 1.0}, 1) == ["a refused NORM_BOUND", "b accepted"]


@pytest.mark.parametrize("lead", [0, 1, 3])
def test_full_quorum_survives_a_jump_that_one_learner_makes_first(lead):
    """The accepted learner is not asked again, so the round could never see its new norm."""
    s = fleet("ab", quorum=2)
    train(s, {"a": 1e3, "b": 1.0}, lead)
    train(s, dict.fromkeys("ab", 1e3), 4 * s.P)
    before = s.core.state.committed
    assert set(train(s, dict.fromkeys("ab", 1e3), s.P)) == {"a accepted", "b accepted"}
    assert s.core.state.committed >= before + s.P - 1
    assert not quarantined(s)


def test_full_quorum_pauses_for_a_lasting_outlier():
    s = fleet("ab", quorum=2, quarantine_after=0)
    before = s.core.state.committed
    assert "a accepted" not in train(s, {"a": 1e6, "b": 1.0}, 8 * s.P)
    assert s.core.state.committed == before + 5


def test_round_keeps_its_quorum_where_another_learner_can_fill_it():
    s = fleet("abc", quorum=2)
    before = s.core.state.committed
    assert train(s, {"a": 1e6, "b": 1.0}, 4).count("b accepted") == 1
    assert s.core.state.committed == before
    assert train(s, {"c": 1.0, "a": 1e6}, 2)[0] == "c accepted"
    assert s.core.state.committed == before + 1


@given(a=honest, b=honest, norm=st.floats(0, 5 * FACTOR), num_steps=st.integers(1, 4))
def test_exactly_the_norms_above_the_bound_exceed_it(a, b, norm, num_steps) -> None:
    scale = filled({"a": [a] * 4, "b": [b] * 4})
    bound = scale.bound(0, num_steps)
    assert scale.find_exceeded(0, norm, num_steps) == (bound if norm > bound else None)
