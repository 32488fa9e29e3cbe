"""Files in the store formats 2 and 5 open with the values that were recorded with them."""

import contextlib
import json
import shutil

import pytest
from safetensors.torch import load_file

from learner_client import load_published
from learner_client.checkpoint.saved_state import saved_state_from
from synchronizer_server.store.disk import DiskStore
from tests.compatibility import stored
from tests.compatibility.record_logs import LOGGED, vector_digests
from tests.compatibility.record_range_log import RANGE_LOG
from tests.compatibility.versions import TODAY, is_platform
from tests.support.learner.published_kit import tied_model
from tests.support.synchronizer.store_scenario import RUN, states_in

READINGS = json.loads((LOGGED / "readings.json").read_text())


@pytest.fixture(params=[LOGGED, RANGE_LOG], ids=lambda folder: folder.name)
def folder(request):
    return request.param


@pytest.fixture
def readings(folder):
    return json.loads((folder / "readings.json").read_text())


def test_format_2_has_fresh_and_full_checkpoints():
    checkpoints = LOGGED.glob("store/*/*/fragment-*.safetensors")
    assert {len(load_file(file)) for file in checkpoints} == {1, 3}


def test_store_and_snapshot_replay_to_the_same_states(tmp_path, folder, readings):
    path = shutil.copytree(folder / "store", tmp_path / "store")
    with contextlib.closing(DiskStore(path, RUN)) as store:
        (manifest,) = store.snapshots.complete()
        loaded = {"store": store.load()}
        loaded["snapshot"] = store.restore_snapshot(manifest.name), states_in(store)
    for name, (record, states) in loaded.items():
        assert record.global_step == readings[name]["global_step"]
        assert vector_digests(states) == readings[name]["vectors"]


@pytest.mark.parametrize(
    ("source", "reading"), [("store", "store"), ("store/snapshots/1.5", "snapshot")]
)
def test_store_and_snapshot_give_the_same_model(folder, readings, source, reading):
    model = tied_model(1)
    assert load_published(model, folder / source) == readings[reading]["global_step"]
    assert stored.digests(model.state_dict()) == readings[reading]["weights"]


def test_learner_state_has_the_versions_that_the_synchronizer_published():
    tensors = load_file(LOGGED / "learner.safetensors")
    assert tensors["xxh3"].all()
    saved = saved_state_from(tensors)
    digests = [version.digest.hex() for version in saved.versions.values()]
    assert {"local_step": saved.local_step, "digests": digests} == READINGS["learner"]


@pytest.mark.skipif(
    not is_platform(READINGS["platform"]),
    reason=f"the tape replays bit for bit only with {READINGS['platform']}",
)
@pytest.mark.integration
def test_tape_replays_bit_for_bit(tmp_path):
    run = shutil.copytree(LOGGED / "taped", tmp_path / "run")
    assert stored.replay_hash(TODAY, run) == READINGS["replay"]
