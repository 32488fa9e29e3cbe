"""Scenario files: shipped scenarios, validation, schedules and targets."""

import itertools
import statistics
from pathlib import Path

import pytest

from decoupled_diloco.errors import EXIT_USAGE, DilocoError, Reason, UsageError
from diloco_fleet.chaos import scenario_file
from diloco_fleet.chaos.process.own_fleet import resolve_shape
from diloco_fleet.chaos.scenario import FaultKind, Scenario
from diloco_fleet.chaos.scenario_file import SHIPPED, load_scenario, parse_scenario
from diloco_fleet.chaos.schedule import draw_schedule
from diloco_fleet.chaos.targets import (
    check_exists,
    check_target,
    resolve_groups,
    resolve_target,
)
from diloco_fleet.local import settings as fleet_settings

GOOD = """
about = "a learner dies"
duration_s = 60
[steady]
rounds_lost = 0
[[faults]]
fault = "kill"
who = "random learner"
at_s = [10, 20]
short = { at_s = [1] }
[short]
duration_s = 5
"""
NAMES = {"learner-0", "learner-1", "learner-10", "synchronizer-0", "synchronizer-1", "redis"}


def parse(text: str, *, short: bool = False) -> Scenario:
    return parse_scenario(text, "test", where="test.toml", short=short)


def changed(old: str, new: str) -> str:
    assert old in GOOD
    return GOOD.replace(old, new)


def cut(between: str) -> str:
    """A partition between groups."""
    lasting = changed('"kill"', f'"partition"\nbetween = {between}\nduration_s = 3')
    return lasting.replace('who = "random learner"\n', "")


@pytest.mark.parametrize("short", [False, True])
@pytest.mark.parametrize("name", SHIPPED)
def test_shipped_scenarios_can_be_run(name: str, short: bool) -> None:
    """Their settings must be valid, and a Poisson process must draw at least one injection."""
    scenario = load_scenario(name, short=short)
    assert draw_schedule(scenario, 0)
    assert scenario.steady.rounds_lost == 0
    run = resolve_shape(scenario.fleet, "test", {}).run.value
    usual = resolve_shape(parse(GOOD).fleet, "test", {}).run.value
    assert (run.recipe, run.outer_optimizer) == (usual.recipe, usual.outer_optimizer)


def test_an_own_scenario_that_gives_an_interval_keeps_the_other_defaults() -> None:
    shape = parse(GOOD + "[fleet.run]\nsync_interval = 8\n").fleet
    run = resolve_shape(shape, "test", {}).run.value
    assert (run.recipe, run.codec_up, run.num_fragments) == ("auto", "int4", 8)


def test_a_variable_selects_the_recipe_of_a_shipped_scenario() -> None:
    shape = load_scenario("leader-kill", short=True).fleet
    run = resolve_shape(shape, "test", {"DILOCO_RECIPE": "classic"}).run.value
    assert (run.recipe, run.codec_up) == ("classic", "bf16")


def test_every_shipped_file_has_a_name_that_is_known() -> None:
    folder = Path(scenario_file.__file__).parent / "scenarios"
    assert sorted(path.stem for path in folder.glob("*.toml")) == sorted(SHIPPED)


@pytest.mark.parametrize("name", SHIPPED)
def test_short_forms_take_less_than_a_minute_of_faults(name: str) -> None:
    short = load_scenario(name, short=True)
    assert short.duration_s < min(60.0, load_scenario(name).duration_s)
    assert {fault.fault for fault in short.faults} == {
        fault.fault for fault in load_scenario(name).faults
    }


def test_the_short_form_replaces_keys() -> None:
    assert parse(GOOD).faults[0].at_s == (10.0, 20.0)
    short = parse(GOOD, short=True)
    assert (short.duration_s, short.faults[0].at_s) == (5.0, (1.0,))


DEEP = ".".join("a" * 3000)


@pytest.mark.parametrize(
    ("text", "words"),
    [
        (changed("duration_s = 60\n[steady]", "[steady]"), ["no end", "duration_s"]),
        (changed("duration_s = 60\n[steady]", "duration_s = inf\n[steady]"), ["no end"]),
        (changed('"kill"', '"kil"'), ["unknown fault kil", "did you mean kill?"]),
        (changed("rounds_lost", "round_lost"), ["[steady]", "did you mean rounds_lost?"]),
        (changed("who =", "whom ="), ["fault 1", "did you mean who?"]),
        (changed("random learner", "random lerner"), ["unknown target", "'random learner'"]),
        (changed("random learner", "the donor"), ["donor", "mid_recovery"]),
        (changed("at_s = [10, 20]", "mtbf_s = 3\nat_s = [10, 20]"), ["give one of"]),
        (changed("at_s = [10, 20]", "at_s = [10, 70]"), ["70 s is after its end"]),
        (changed("at_s = [10, 20]", "first_s = 1\nat_s = [10, 20]"), ["first_s", "no effect"]),
        (changed("at_s = [10, 20]", "at_s = [nan]"), ["at_s is nan"]),
        (changed("at_s = [10, 20]", "at_s = [-1]"), ["at_s is -1"]),
        (changed("at_s = [10, 20]", f"at_s = [1{'0' * 400}]"), ["at_s is inf"]),
        (changed("rounds_lost = 0", f"rounds_lost = 1{'0' * 400}"), ["[steady]", "too large"]),
        (
            changed("at_s = [10, 20]", "mtbf_s = 0.1").replace("60", "6000"),
            ["about 60000 injections"],
        ),
        (changed("at_s = [10, 20]", f"at_s = {[1] * 10001}"), ["10001 injections"]),
        (changed('"kill"', '"clock-skew"\nduration_s = 3\noffset_s = 0'), ["must not be 0"]),
        (changed("short = { at_s", "short = { at_z"), ["short: unknown key at_z", "at_s?"]),
        (cut('["learner-0", "learner-0"]'), ["learner-0 is named twice"]),
        (cut('["learner-0, redis", "redis, learner-1"]'), ["redis is named twice"]),
        (cut('["rest, learner-0", "learner-1"]'), ["rest means", "alone"]),
        (cut('["rest", "rest"]'), ["only one group"]),
        (cut('["the donor", "rest"]'), ["donor", "mid_recovery"]),
        (cut('["learner-0", " , "]'), ["two groups"]),
        (changed("at_s = [10, 20]", 'at_s = "soon"'), ["Expected `array`", "at_s"]),
        (changed("at_s = [10, 20]", 'on = "leader-chang"'), ["leader-change"]),
        (changed('"kill"', '"freeze"'), ["duration_s is missing"]),
        (changed('"kill"', '"partition"'), ["two groups"]),
        (changed('"kill"', '"disk-full"\nduration_s = 3'), ["only a synchronizer's disk"]),
        (changed('"kill"', '"disk-hang"\nduration_s = 3'), ["it has no store"]),
        (changed('"kill"', '"kill"\ndirection = "inbound"'), ["only a partition has a direction"]),
        (changed('"kill"', '"kill"\ndirection = "in-bond"'), ["did you mean inbound?"]),
        (changed('"kill"', '"kill"\nresumes_s = 3'), ["a fault that lasts", "recovery_s"]),
        (changed('"kill"', '"freeze"\nduration_s = 3\nresumes_s = 3'), ["must outlast resumes_s"]),
        (changed('"kill"', '"latency"\nduration_s = 3'), ["delay_s is missing"]),
        (changed('"kill"', '"kill"\nmbit_per_s = 3'), ["mbit_per_s", "no effect"]),
        (changed("rounds_lost = 0\n", ""), ["no query"]),
        (changed("rounds_lost = 0", "uptime = 1.5"), ["uptime is 1.5"]),
        (changed("[short]\nduration_s", "[short]\nduration"), ["[short]", "did you mean"]),
        (GOOD.split("[[faults]]", maxsplit=1)[0], ["no fault"]),
        ("duration_s = = 3", ["test.toml"]),
        (changed('"random learner"', "{ a = 1 }"), ["Expected `str`", "who"]),
        (changed('"random learner"', f"{{ {DEEP} = 1 }}"), ["are nested more than"]),
        (changed("[short]", f"[short]\nfleet.{DEEP} = 1"), ["are nested more than"]),
        (changed("[steady]", f"[fleet.run]\nsync_interval.{DEEP} = 1\n[steady]"), ["nested"]),
    ],
)
def test_invalid_scenario_is_refused_with_the_cause(text: str, words: list[str]) -> None:
    with pytest.raises(UsageError) as caught:
        parse(text)
    assert caught.value.exit_code == EXIT_USAGE
    for word in ["test.toml", *words]:
        assert word in caught.value.message


def test_an_unknown_scenario_is_refused_with_the_nearest_name(tmp_path: Path) -> None:
    with pytest.raises(UsageError, match="did you mean leader-kill"):
        load_scenario("leader-kil")
    with pytest.raises(UsageError, match="cannot be read") as caught:
        load_scenario(str(tmp_path / "none.toml"))
    assert caught.value.reason is Reason.CONFIG_INVALID


def test_sections_of_settings_are_those_of_diloco_run() -> None:
    assert tuple(fleet_settings.SECTIONS) == scenario_file.SECTIONS


def test_settings_of_the_fleet_are_those_of_diloco_run() -> None:
    shape = parse(GOOD + "[fleet]\nlearners = 2\nstandby = false\n[fleet.run]\nquorum = 2\n").fleet
    resolved = resolve_shape(shape, "test", {})
    assert (resolved.run.value.num_learners, resolved.run.value.quorum) == (2, 2)
    wrong = parse(GOOD + "[fleet.run]\nquorun = 2\n").fleet
    with pytest.raises(UsageError, match="did you mean quorum"):
        resolve_shape(wrong, "test", {})
    for line in ("quorum = { a = 1 }", '"a b\\n" = 1', "quorum = nan"):
        with pytest.raises(UsageError) as caught:
            resolve_shape(parse(GOOD + f"[fleet.run]\n{line}\n").fleet, "test", {})
        assert "[fleet] of the scenario" in caught.value.message, "and no file that is gone"
    own = parse(GOOD + "[fleet.run]\nnum_learners = 2\n").fleet
    with pytest.raises(UsageError, match=r"^CONFIG_CONFLICT.*num_learners.*\[fleet\]"):
        resolve_shape(own, "test", {})


def test_a_budget_of_tokens_replaces_the_length_that_a_script_would_get() -> None:
    shape = parse(GOOD + '[fleet.run]\ntotal_tokens = "1B"\n').fleet
    run = resolve_shape(shape, "test", {}, ["python", "train.py"]).run.value
    assert (run.total_tokens, run.total_global_steps) == (10**9, 0)


# -- schedules ------------------------------------------------------------------------------------


def test_a_seed_decides_the_schedule() -> None:
    churn = load_scenario("learner-churn")
    assert draw_schedule(churn, 3) == draw_schedule(churn, 3)
    assert draw_schedule(churn, 3) != draw_schedule(churn, 4)


def test_one_fault_does_not_move_where_another_is_changed() -> None:
    everything = load_scenario("everything")
    kills = [x for x in draw_schedule(everything, 1) if x.fault_index == 0]
    text = Path(scenario_file.__file__).parent / "scenarios" / "everything.toml"
    other = parse(text.read_text().replace("at_s = [20, 200]", "at_s = [20, 60, 200]"))
    again = [x for x in draw_schedule(other, 1) if x.fault_index == 0]
    assert [(x.at_s, x.pick) for x in kills] == [(x.at_s, x.pick) for x in again]


def test_a_poisson_process_has_gaps_of_its_mean_that_are_drawn_anew() -> None:
    """Exponential: mean and deviation are alike, and no gap is the one before."""
    text = changed("at_s = [10, 20]", "mtbf_s = 20").replace("duration_s = 60", "duration_s = 1e5")
    times = [injection.at_s for injection in draw_schedule(parse(text), 0)]
    gaps = [b - a for a, b in itertools.pairwise(times)]
    assert statistics.mean(gaps) == pytest.approx(20.0, rel=0.1)
    assert statistics.stdev(gaps) == pytest.approx(20.0, rel=0.1)
    assert len(set(gaps)) == len(gaps)
    assert times == sorted(times)


# -- targets --------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("target", "pick", "found"),
    [
        ("learner-1", 0.0, ("learner-1",)),
        ("learner-7", 0.0, ()),
        ("random learner", 0.0, ("learner-0",)),
        ("random learner", 0.99, ("learner-10",)),
        ("every learner", 0.0, ("learner-0", "learner-1", "learner-10")),
        ("the leader", 0.0, ("synchronizer-1",)),
        ("the follower", 0.5, ("synchronizer-0",)),
        ("redis", 0.0, ("redis",)),
    ],
)
def test_target_resolves_to_current_processes(
    target: str, pick: float, found: tuple[str, ...]
) -> None:
    check_target(target, "here")
    assert resolve_target(target, NAMES, "synchronizer-1", pick) == found


def test_leader_and_follower_are_empty_without_a_leader() -> None:
    assert resolve_target("the leader", NAMES, None, 0.0) == ()
    assert resolve_target("the follower", NAMES, None, 0.0) == ()


@pytest.mark.parametrize(
    ("groups", "found"),
    [
        ([["random learner", "random learner"]], (("learner-0", "learner-1"),)),
        ([["random learner"], ["learner-0"]], (("learner-1",), ("learner-0",))),
        ([["every learner"], ["learner-1"]], (("learner-0", "learner-10"), ("learner-1",))),
        ([["the follower", "random learner"], ["rest"]], (("synchronizer-0", "learner-0"), ())),
        ([["the leader", "learner-7"], ["redis"]], ((), ("redis",))),
        ([["the leader"], ["synchronizer-1"]], (("synchronizer-1",), ())),
    ],
)
def test_groups_are_disjoint_and_complete_or_empty(
    groups: list[list[str]], found: tuple[tuple[str, ...], ...]
) -> None:
    assert resolve_groups(groups, NAMES, "synchronizer-1", 0.0) == found


@pytest.mark.parametrize("target", ["learner-7", "the follower", "redis"])
def test_a_target_that_a_fleet_does_not_have_is_refused(target: str) -> None:
    alone = {"learner-0", "synchronizer"}
    with pytest.raises(DilocoError, match=f"no {target}; it has learner-0, synchronizer") as caught:
        check_exists(target, alone, "here")
    assert caught.value.reason is Reason.TARGET_NOT_FOUND
    assert caught.value.exit_code == EXIT_USAGE
    for there in ("learner-0", "random learner", "the leader", "synchronizer"):
        check_exists(there, alone, "here")


def test_the_catalogue_of_faults_is_that_of_the_documents() -> None:
    """Users must be able to find every kind of fault."""
    text = (Path(__file__).parents[3] / "docs/chaos.md").read_text(encoding="utf-8")
    for kind in FaultKind:
        assert f"`{kind}`" in text
