"""Stores in format 3 open with what record_shards.py wrote, and earlier ones move into shards."""

from __future__ import annotations

import contextlib
import json
import shutil
import tarfile

import pytest

from decoupled_diloco.settings import RunSettings
from learner_client import load_published
from synchronizer_server.store import DiskStore
from synchronizer_server.store.stored_settings import stored_settings
from tests.compatibility.record_logs import vector_digests
from tests.compatibility.record_shards import SHARDED, states_of
from tests.compatibility.versions import RECORDED
from tests.support.synchronizer.shard_kit import Model, running

pytestmark = pytest.mark.asyncio

READINGS = json.loads((SHARDED / "readings.json").read_text())


@pytest.mark.parametrize("num_shards", [2, 3])
async def test_sharded_store_resumes_with_the_same_states(tmp_path, num_shards):
    with tarfile.open(SHARDED / "store.tar.xz") as archive:
        archive.extractall(tmp_path, filter="data")
    assert load_published(Model(), tmp_path) == READINGS["global_step"]
    async with running(tmp_path, num_shards) as replica:
        assert replica.committed == READINGS["global_step"]
        assert vector_digests(await states_of(replica)) == READINGS["vectors"]


async def test_released_store_moves_into_shards_and_back_unchanged(tmp_path):
    path = shutil.copytree(RECORDED / "finished/store", tmp_path / "store")
    run = RunSettings(**{**stored_settings(path), "run_id": "finished"})

    def stored_vectors():
        with contextlib.closing(DiskStore(path, run.run_id)) as store:
            return vector_digests(store.load()[1])

    released = stored_vectors()
    async with running(path, 2, run) as replica:
        assert vector_digests(await states_of(replica)) == released
    async with running(path, 1, run):
        pass
    assert stored_vectors() == released
