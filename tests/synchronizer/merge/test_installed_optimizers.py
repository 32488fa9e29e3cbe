"""Outer optimizers from other packages, which are found by their entry points."""

import asyncio
import sys
import tomllib
from pathlib import Path

import numpy as np
import pytest

from decoupled_diloco.config.loading import load_settings
from decoupled_diloco.errors import Reason
from decoupled_diloco.kernels import Sum, Term
from decoupled_diloco.layout import TensorSpec, layout_in
from decoupled_diloco.outer import FragmentState, Moments, OuterOptimizer
from decoupled_diloco.outer.step import Rule
from decoupled_diloco.outer_registry import ENTRY_POINTS, MissingOptimizerError, load_optimizer
from decoupled_diloco.settings import RunSettings
from decoupled_diloco.values.versions import Version
from diloco_fleet.replay.run import replay
from synchronizer_server.capacity import costs
from synchronizer_server.fragments.merger import Merger, ValidatedGradient
from synchronizer_server.store.stored_settings import stored_settings
from synchronizer_server.tape.reader import Tape
from tests.support.fleet.recording_bench import Toy, disturbed
from tests.support.messages import raises
from tests.support.run_settings import paper_settings
from tests.support.synchronizer.replication_kit import Lineage, Standby, assert_equal, leading
from tests.support.synchronizer.shard_kit import NUM_FRAGMENTS, exported, resumed, settings_for

EXAMPLE = Path(__file__).parents[3] / "examples" / "outer_optimizer"


class EveryHook(OuterOptimizer):
    """Normalizes pushes and their merge, and has a schedule, two more vectors and weight decay."""

    extra_state = ("last", "total")

    def push(self, push, momentum):
        norms = yield Sum(push.vector, units=self.tensors)
        return push._replace(vector=Sum(Term(push.vector, 1 / norms), units=self.tensors).dense())

    def merged(self, gradient):
        dense = gradient.dense()
        return Sum(dense, scale=1 / (yield Sum(dense, units=self.tensors)).max())

    def numbers(self, count, pushes):
        return {"factor": np.float64(1 / count)}

    @classmethod
    def step(cls, state, gradient, settings, numbers):
        extra = {"last": gradient, "total": state.extra.get("total", 0.0) + gradient}
        direction = numbers["factor"] * extra["total"] + 0.01 * state.published
        return Moments(direction, state.momentum, extra)


@pytest.fixture
def install(tmp_path, monkeypatch):
    """Exposes the example as pip would. The result replaces its entry points."""
    folder = tmp_path / "site" / "diloco_aggmo-1.0.dist-info"
    folder.mkdir(parents=True)
    (folder / "METADATA").write_text("Name: diloco-aggmo\nVersion: 1.0\n")

    def install(**entries):
        lines = [f"[{ENTRY_POINTS}]", *(f"{name} = {x}" for name, x in entries.items())]
        (folder / "entry_points.txt").write_text("\n".join(lines))
        load_optimizer.cache_clear()

    project = tomllib.loads((EXAMPLE / "pyproject.toml").read_text())["project"]
    install(**project["entry-points"][ENTRY_POINTS], Every_Hook=f"{__name__}:EveryHook")
    monkeypatch.syspath_prepend(folder.parent)
    monkeypatch.syspath_prepend(EXAMPLE)
    yield install
    load_optimizer.cache_clear()
    sys.modules.pop("diloco_aggmo", None)


def merges(name, count=1, frozen=()):
    """Returns the result of merging a push of ones into zeros, time after time."""
    run = paper_settings(outer_optimizer=name, codec_down="fp32", num_fragments=2, overlap=1)
    tensors = [TensorSpec(name=x, shape=(4,), dtype="float32") for x in "abcd"]
    merger, state = Merger(layout_in(run, tensors), run, 1), FragmentState.seeded(np.ones(8, "f"))
    for step in range(1, 2 * count, 2):
        merger.add(step, 1, ValidatedGradient(np.ones(8, "f")), 1.0, momentum=state.momentum)
        merged = merger.merge(step, 1, Version(1, 0, state.digest()), state, frozen=frozen)
        state = merged.state
    return merged


def test_the_example_has_its_step_defaults_and_size(install):
    directions = 1, (1.7 + 1.85) / 2
    np.testing.assert_allclose(merges("aggmo", 2).state.published, 1 - 0.4 * sum(directions), 1e-5)
    run = load_settings(RunSettings, flags={"outer_optimizer": "AggMo"}, environ={}).value
    assert (run.outer_momentum, costs.state_bytes(run)) == (0.5, 16)


def test_weight_decay_does_not_move_a_frozen_piece(install):
    published = merges("every-hook", 3, frozen=[0]).state.published
    assert [x == 1 for x in published] == [True] * 4 + [False] * 4


def test_the_example_trains_and_replays_and_its_tape_needs_it(install, tmp_path):
    published = asyncio.run(disturbed(tmp_path / "tape", outer_optimizer="aggmo"))
    assert replay(Tape(tmp_path / "tape"), Toy).hash == published
    install()
    with raises(Reason.CONFIG_INVALID, "aggmo", "install"):
        replay(Tape(tmp_path / "tape"), Toy)


@pytest.mark.asyncio
async def test_a_standby_gets_the_extra_state_and_repeats_the_step(install):
    lineage, standby = Lineage(), Standby()
    rule = Rule(optimizer="every-hook", numbers={"factor": 0.5})
    lineage.round(1, rule)
    async with leading(lineage) as led, standby.following(led.address):
        await standby.has(lineage)
        for _ in range(3):
            led.send(lineage.round(1, rule))
            await standby.has(lineage)
    assert_equal(standby.store, lineage)
    assert standby.errors == []


@pytest.mark.asyncio
@pytest.mark.integration
@pytest.mark.parametrize(("name", "counts"), [("aggmo", (1, 1)), ("every-hook", (1, 2))])
async def test_restarts_and_shards_change_no_bit_and_the_store_needs_it(
    install, tmp_path, name, counts
):
    run, store = settings_for(outer_optimizer=name), tmp_path / "store"
    for num_shards in counts:
        found = await resumed(store, num_shards, NUM_FRAGMENTS + 1, run)
    assert found == await resumed(tmp_path / "plain", 1, 2 * NUM_FRAGMENTS + 2, run)
    assert exported(store) == exported(tmp_path / "plain")
    install()
    for read in (exported, stored_settings):
        with raises(Reason.CONFIG_INVALID, name, "install"):
            read(store)


@pytest.mark.parametrize(
    ("place", "problem"), [("no_such_module:X", "no_such_module"), ("pathlib:Path", "subclass")]
)
def test_a_broken_entry_point_is_refused_and_cannot_replace_a_built_in(install, place, problem):
    install(broken=place, cgad=place)
    with raises(Reason.CONFIG_INVALID, "broken", problem, kind=MissingOptimizerError):
        paper_settings(outer_optimizer="broken")
    assert OuterOptimizer.named("cgad").extra_state == ("second_moment",)


@pytest.mark.parametrize(
    ("hook", "value", "problem"),
    [
        ("step", lambda state, *_: state.momentum.fill(1), "read-only"),
        ("step", lambda state, gradient, *_: Moments(gradient, gradient), "extra state"),
        ("numbers", lambda *_: {"factor": np.inf}, "finite"),
        ("numbers", lambda *_: dict.fromkeys(map(str, range(500)), 1.0), "a few"),
    ],
)
def test_a_hook_cannot_damage_the_state_or_the_log(install, monkeypatch, hook, value, problem):
    monkeypatch.setattr(EveryHook, hook, value)
    with pytest.raises(ValueError, match=problem):
        merges("every-hook")


def test_a_state_that_is_not_finite_skips_the_round(install, monkeypatch):
    def step(state, gradient, *_):
        return Moments(gradient, gradient, {"last": gradient, "total": np.inf * gradient})

    monkeypatch.setattr(EveryHook, "step", step)
    assert merges("every-hook").is_skipped


@pytest.mark.parametrize("names", ["ab", ("momentum",), ("a", "a"), ("a b",), tuple("abcdef")])
def test_extra_state_needs_a_few_new_names(names):
    with pytest.raises(ValueError, match="extra_state"):
        type("Bad", (OuterOptimizer,), {"extra_state": names})
