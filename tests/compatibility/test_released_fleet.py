"""Learners of a release train beside today's, under a synchronizer of either version."""

from __future__ import annotations

import contextlib
import json
from pathlib import Path

import pytest

from tests.compatibility import stored
from tests.compatibility.prepared_run import DEFAULT_RECIPE, GLOBAL_STEPS, SETTINGS, prepare
from tests.compatibility.versions import OLDEST, TODAY, in_ci, releases_from
from tests.support.messages import mentions

pytestmark = pytest.mark.integration

VERSIONS = ("released", "today")
AUTO_WITH_DECAY = SETTINGS.replace(
    "[run]",
    '[run]\ncodec_up = "auto"\ncodec_down = "auto"\n'
    "error_feedback = true\nerror_feedback_decay = 0.5",
)


@pytest.mark.parametrize(
    ("synchronizer", "seeder"),
    [
        ("released", "today"),
        ("today", "released"),
        *(pytest.param(x, x, marks=pytest.mark.release) for x in VERSIONS),
    ],
)
@pytest.mark.parametrize("sources", in_ci(OLDEST), indirect=True)
def test_own_script_trains_one_model_under_both_versions(sources, synchronizer, seeder, tmp_path):
    run = prepare(sources[synchronizer], tmp_path)
    with contextlib.ExitStack() as stack:
        address, _ = stack.enter_context(stored.serving(sources[synchronizer], run))
        learners = []
        for name in sorted(VERSIONS, key=lambda name: name != seeder):
            script = ("tests.compatibility.own_loop", address, name)
            learners.append(stack.enter_context(sources[name].start(*script, log=run / name)))
            learners[-1].wait_until((run / f"{name}.joined").exists)
        for learner in learners:
            learner.finish()
    for name in VERSIONS:
        result = json.loads((run / f"{name}.json").read_text())
        assert Path(result["source"]).parents[1] == sources[name].root
        assert result["global_step"] == GLOBAL_STEPS
        assert result["loss_after"] < result["loss_before"]
    assert (run / "released.safetensors").read_bytes() == (run / "today.safetensors").read_bytes()


def pass_state_on(sources, synchronizer: str, folder: Path, *arguments: str) -> Path:
    """Hands one optimizer state from a release to today's learner and back. Returns the run."""
    endless = SETTINGS.replace(f"total_global_steps = {GLOBAL_STEPS}", "total_global_steps = 0")
    alone = endless.replace("quorum = 2", "startup_wait_s = 0.0\nquorum = 1")
    alone = alone.replace("num_learners = 2", "num_learners = 3")
    run = prepare(sources[synchronizer], folder, alone.replace("interval = 4", "interval = 24"))
    chain = {"first": "released", "second": "today", "third": "released"}
    with contextlib.ExitStack() as stack:
        address, _ = stack.enter_context(stored.serving(sources[synchronizer], run))
        donor = None
        for name, version in chain.items():
            script = ("tests.compatibility.peer_loop", address, name, *arguments)
            learner = stack.enter_context(sources[version].start(*script, log=run / name))
            learner.wait_until((run / f"{name}.trained").exists)
            if donor is not None:
                donor.kill()
            donor = learner
    assert len({(run / f"{name}.safetensors").read_bytes() for name in chain}) == 1
    return run


@pytest.mark.parametrize(
    "synchronizer", [pytest.param("released", marks=pytest.mark.release), "today"]
)
def test_optimizer_state_passes_between_the_versions_both_ways(sources, synchronizer, tmp_path):
    run = pass_state_on(sources, synchronizer, tmp_path)
    assert "FRESH_STATE" not in (run / "second.log").read_text()


@pytest.mark.release
@pytest.mark.parametrize("sources", ["0.7.0"], indirect=True)
def test_a_peer_that_sends_no_learned_group_values_causes_a_warning(sources, tmp_path):
    run = pass_state_on(sources, "today", tmp_path, "counting")
    assert mentions((run / "second.log").read_text(), "FRESH_STATE", "values count", "upgrade")


@pytest.mark.parametrize(
    ("synchronizer", "settings"),
    [
        pytest.param("released", SETTINGS, marks=pytest.mark.release),
        pytest.param("today", SETTINGS, marks=pytest.mark.release),
        pytest.param("today", AUTO_WITH_DECAY, marks=pytest.mark.release),
        ("today", DEFAULT_RECIPE),
    ],
    ids=[*VERSIONS, "auto with decay", "default recipe"],
)
@pytest.mark.parametrize("sources", in_ci(OLDEST), indirect=True)
def test_shipped_trainers_of_both_versions_train_one_model(
    sources, synchronizer, settings, tmp_path
):
    run = prepare(sources[synchronizer], tmp_path, settings)
    with contextlib.ExitStack() as stack:
        address, _ = stack.enter_context(stored.serving(sources[synchronizer], run))
        train = ("learner_client.cli", "train", "--address", address, "--device", "cpu")
        learners = [
            stack.enter_context(
                sources[name].start(*train, "--pace", 0.05, "--learner-id", name, log=run / name)
            )
            for name in VERSIONS
        ]
        for learner in learners:
            learner.finish()
    # Today's code reproduces every inner step and every merge of both versions.
    replayed = TODAY.run("diloco_fleet.cli", "replay", ".", folder=run)
    assert f"to global step {GLOBAL_STEPS}:" in replayed
    assert "bit-identical" in replayed


@pytest.mark.release
def test_a_released_script_trains_and_stops_in_a_run_with_total_tokens(sources, tmp_path):
    length = 'total_tokens = "20k"\nweighting = "tokens"'
    run = prepare(TODAY, tmp_path, SETTINGS.replace(f"total_global_steps = {GLOBAL_STEPS}", length))
    with contextlib.ExitStack() as stack:
        address, _ = stack.enter_context(stored.serving(TODAY, run))
        script = ("tests.compatibility.own_loop", address)
        for learner in [
            stack.enter_context(sources[x].start(*script, x, log=run / x)) for x in VERSIONS
        ]:
            learner.finish()
    for name in VERSIONS:
        result = json.loads((run / f"{name}.json").read_text())
        assert result["loss_after"] < result["loss_before"]
        is_named = f"{name}: SCHEDULE_NOT_FITTED" in (run / "synchronizer.log").read_text()
        assert is_named == (sources[name].release in releases_from(OLDEST, "0.4.0"))
