"""Files in store format 2 open with the values that record_logs.py wrote into them."""

from __future__ import annotations

import contextlib
import json
import platform
import shutil

import pytest
import torch
from safetensors.torch import load_file

from learner_client import load_published
from learner_client.checkpoint.saved_state import saved_state_from
from synchronizer_server.store import DiskStore
from tests.compatibility import stored
from tests.compatibility.record_logs import LOGGED, vector_digests
from tests.compatibility.versions import TODAY
from tests.support.learner.published_kit import tied_model
from tests.support.synchronizer.store_scenario import RUN, states_in

READINGS = json.loads((LOGGED / "readings.json").read_text())


def test_store_and_snapshot_replay_to_the_same_states(tmp_path):
    path = shutil.copytree(LOGGED / "store", tmp_path / "store")
    checkpoints = path.glob("*/*/fragment-*.safetensors")
    assert {len(load_file(file)) for file in checkpoints} == {1, 3}, "fresh and full checkpoints"
    with contextlib.closing(DiskStore(path, RUN)) as store:
        (manifest,) = store.snapshots.complete()
        loaded = {"store": store.load()}
        loaded["snapshot"] = store.restore_snapshot(manifest.name), states_in(store)
    for name, (record, states) in loaded.items():
        assert record.global_step == READINGS[name]["global_step"]
        assert vector_digests(states) == READINGS[name]["vectors"]


@pytest.mark.parametrize(
    ("source", "reading"), [("store", "store"), ("store/snapshots/1.5", "snapshot")]
)
def test_store_and_snapshot_give_the_same_model(source, reading):
    model = tied_model(1)
    assert load_published(model, LOGGED / source) == READINGS[reading]["global_step"]
    assert stored.digests(model.state_dict()) == READINGS[reading]["weights"]


def test_learner_state_has_the_versions_that_the_synchronizer_published():
    tensors = load_file(LOGGED / "learner.safetensors")
    assert tensors["xxh3"].all()
    saved = saved_state_from(tensors)
    digests = [version.digest.hex() for version, _ in saved.published.values()]
    assert {"local_step": saved.local_step, "digests": digests} == READINGS["learner"]


@pytest.mark.skipif(
    [platform.machine(), torch.__version__] != READINGS["platform"],
    reason=f"the tape replays bit for bit only with {READINGS['platform']}",
)
def test_tape_replays_bit_for_bit(tmp_path):
    run = shutil.copytree(LOGGED / "taped", tmp_path / "run")
    assert stored.replay_hash(TODAY, run) == READINGS["replay"]
