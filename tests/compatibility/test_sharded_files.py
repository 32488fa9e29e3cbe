"""Stores in format 3 open with what record_shards.py wrote, and earlier ones move into shards."""

import contextlib
import json
import shutil
import tarfile

import pytest
from safetensors.torch import load_file

from learner_client import load_published
from synchronizer_server.store.disk import DiskStore
from synchronizer_server.store.stored_settings import stored_settings
from tests.compatibility import stored
from tests.compatibility.record_logs import vector_digests
from tests.compatibility.record_shards import SHARDED, states_of
from tests.compatibility.versions import (
    NEWEST_WITH_RUN,
    OLDEST,
    TODAY,
    in_ci,
    recorded,
    releases_from,
    resharding_cases,
)
from tests.support.fleet.command_line import output_of
from tests.support.run_settings import paper_settings
from tests.support.synchronizer.shard_kit import Model, running, settings_for

RELEASES = releases_from("0.2.0", NEWEST_WITH_RUN)
FOLDERS = {"first": SHARDED} | {x: recorded(x) / "format-3" for x in RELEASES}


@pytest.mark.parametrize(("writer", "num_shards"), resharding_cases(FOLDERS))
@pytest.mark.asyncio
async def test_sharded_store_resumes_with_the_same_states(tmp_path, writer, num_shards):
    folder = FOLDERS[writer]
    readings = json.loads((folder / "readings.json").read_text())
    with tarfile.open(folder / "store.tar.xz") as archive:
        archive.extractall(tmp_path, filter="data")
    assert load_published(Model(), tmp_path) == readings["global_step"]
    async with running(tmp_path, num_shards, settings_for(data_mode="shards")) as replica:
        assert replica.committed == readings["global_step"]
        assert vector_digests(await states_of(replica)) == readings["vectors"]


@pytest.mark.asyncio
@pytest.mark.integration
@pytest.mark.parametrize("release", in_ci(OLDEST, NEWEST_WITH_RUN, last=NEWEST_WITH_RUN))
async def test_released_store_moves_into_shards_and_back_unchanged(release, tmp_path):
    path = shutil.copytree(recorded(release) / "finished/store", tmp_path / "store")
    run = paper_settings(**{**stored_settings(path), "run_id": "finished"})

    def stored_vectors():
        with contextlib.closing(DiskStore(path, run.run_id)) as store:
            return vector_digests(store.load()[1])

    released = stored_vectors()
    async with running(path, 2, run) as replica:
        assert vector_digests(await states_of(replica)) == released
    async with running(path, 1, run):
        pass
    assert stored_vectors() == released


@pytest.mark.parametrize("release", RELEASES)
def test_released_sharded_run_exports_the_same_model(release, tmp_path):
    run = recorded(release) / "sharded"
    output_of("export", run, "--out", tmp_path)
    weights = json.loads((run / "readings.json").read_text())["weights"]
    assert stored.digests(load_file(tmp_path / "model.safetensors")) == weights


@pytest.mark.release
@pytest.mark.usefixtures("same_kernels")
@pytest.mark.parametrize("release", RELEASES)
def test_released_sharded_run_resumes_with_its_momentum(release, tmp_path):
    run = shutil.copytree(recorded(release) / "sharded", tmp_path / "sharded")
    TODAY.run(
        "diloco_fleet.cli",
        "run",
        "--resume",
        "--run-dir",
        run,
        "--global-steps",
        16,
        folder=tmp_path,
    )
    assert stored.read_export(run)["metadata"]["global_step"] == 16
    assert "bit-identical" in TODAY.run("diloco_fleet.cli", "replay", ".", folder=run)
