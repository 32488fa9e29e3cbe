"""Learners of the previous release train beside today's, under a synchronizer of either version."""

import contextlib
import json
from pathlib import Path

import pytest

from tests.compatibility import stored
from tests.compatibility.prepared_run import DEFAULT_RECIPE, GLOBAL_STEPS, SETTINGS, prepare
from tests.compatibility.versions import TODAY

pytestmark = pytest.mark.release

VERSIONS = ("released", "today")
LEASES = DEFAULT_RECIPE.replace("[run]", '[run]\ndata_mode = "leases"\ndata_lease_length = 8')
AUTO_WITH_DECAY = SETTINGS.replace(
    "[run]",
    '[run]\ncodec_up = "auto"\ncodec_down = "auto"\n'
    "error_feedback = true\nerror_feedback_decay = 0.5",
)


@pytest.mark.parametrize(("synchronizer", "seeder"), [VERSIONS, VERSIONS[::-1]])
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


@pytest.mark.parametrize("synchronizer", VERSIONS)
def test_optimizer_state_passes_between_the_versions_both_ways(sources, synchronizer, tmp_path):
    endless = SETTINGS.replace(f"total_global_steps = {GLOBAL_STEPS}", "total_global_steps = 0")
    alone = endless.replace("quorum = 2", "startup_wait_s = 0.0\nquorum = 1")
    alone = alone.replace("num_learners = 2", "num_learners = 3")
    run = prepare(sources[synchronizer], tmp_path, alone.replace("interval = 4", "interval = 24"))
    chain = {"first": "released", "second": "today", "third": "released"}
    with contextlib.ExitStack() as stack:
        address, _ = stack.enter_context(stored.serving(sources[synchronizer], run))
        donor = None
        for name, version in chain.items():
            script = ("tests.compatibility.peer_loop", address, name)
            learner = stack.enter_context(sources[version].start(*script, log=run / name))
            learner.wait_until((run / f"{name}.trained").exists)
            if donor is not None:
                donor.kill()
            donor = learner
    assert len({(run / f"{name}.safetensors").read_bytes() for name in chain}) == 1
    assert "FRESH_STATE" not in (run / "second.log").read_text()


@pytest.mark.parametrize("synchronizer", VERSIONS)
@pytest.mark.parametrize("settings", [LEASES, AUTO_WITH_DECAY], ids=["leases", "auto with decay"])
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
