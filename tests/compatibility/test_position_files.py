"""The data positions that record_positions.py wrote continue with the rest of their epoch."""

import asyncio
import json
import shutil
from pathlib import Path

import pytest

from synchronizer_server.store.positions import Positions
from tests.compatibility.record_positions import NUM_SAMPLES, train
from tests.support.learner.learner_kit import make_settings
from tests.support.synchronizer.fake_learner import serving

FILES = Path(__file__).with_name("positions")


def assert_completes_the_epoch(name, samples):
    seen = json.loads((FILES / name / "seen.json").read_text())
    assert sorted(seen + samples) == list(range(NUM_SAMPLES))


@pytest.mark.parametrize("name", ["0.4.0", "0.5.0"])
def test_a_checkpoint_continues_and_so_does_the_one_after_it(tmp_path, caplog, name):
    shutil.copy(FILES / name / "a.safetensors", tmp_path)
    assert_completes_the_epoch(name, train(tmp_path, 0) + train(tmp_path, 2) + train(tmp_path, 5))
    assert "DATA_NOT_RESUMED" not in caplog.text


@pytest.mark.asyncio
@pytest.mark.parametrize("name", ["store-0.4.0", "store-0.5.0"])
async def test_a_store_continues_what_a_learner_of_either_release_reported(tmp_path, name):
    data = (FILES / name / "positions.json").read_bytes()
    assert Positions.decode(data).encode() == data
    run = make_settings(num_learners=1, startup_wait_s=0.0, data_mode="shards")
    async with serving(settings=run) as fleet:
        fleet.store.keep_positions(Positions.decode(data))
        fleet.engine.positions.load(0)
        assert_completes_the_epoch(name, await asyncio.to_thread(train, tmp_path, 7, fleet.address))
