"""A snapshot that shards wrote opens with the values that record_shards.py recorded."""

import json
import subprocess
import sys
import tarfile

import pytest

from synchronizer_server.node.restore import restore_store
from tests.compatibility.record_logs import vector_digests
from tests.compatibility.record_shards import SNAPSHOT, export_digest, states_of
from tests.compatibility.versions import recorded, releases_from, resharding_cases
from tests.support.synchronizer.shard_kit import running, settings_for

pytestmark = pytest.mark.asyncio

FOLDERS = {"first": SNAPSHOT} | {x: recorded(x) / "format-4" for x in releases_from("0.3.0")}
RUN_ID = settings_for().run_id


@pytest.mark.parametrize(("writer", "num_shards"), resharding_cases(FOLDERS))
async def test_snapshot_exports_and_restores_with_the_same_states(tmp_path, writer, num_shards):
    folder = FOLDERS[writer]
    readings = json.loads((folder / "readings.json").read_text())
    snapshots, store = tmp_path / "snapshots", tmp_path / "store"
    with tarfile.open(folder / "snapshot.tar.xz") as archive:
        archive.extractall(snapshots, filter="data")
    assert export_digest(snapshots / readings["snapshot"]) == readings["export"]
    restore_store(store, RUN_ID, snapshots, "latest")
    assert export_digest(store) == readings["export"]
    async with running(store, num_shards, settings_for(data_mode="shards")) as replica:
        assert replica.committed == 5
        assert vector_digests(await states_of(replica)) == readings["vectors"]


def restore_with(source, store):
    command = [sys.executable, "-m", "synchronizer_server.cli", "restore", f"--store={store}"]
    return subprocess.run(
        [*command, f"--run-id={RUN_ID}"],
        cwd=store,
        env=source.environment(),
        capture_output=True,
        text=True,
        check=False,
    )
