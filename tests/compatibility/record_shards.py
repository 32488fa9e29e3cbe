"""Records a store in format 3, whose fragments lie in two shards, or their snapshot in format 4.

    .venv/bin/python -m tests.compatibility.record_shards store|snapshot

The files must open with every later version, so run it only to add to them.
"""

import asyncio
import hashlib
import json
import sys
import tarfile
import tempfile
from pathlib import Path
from unittest import mock

import numpy as np

from tests.compatibility.record_logs import vector_digests
from tests.compatibility.versions import anonymous
from tests.support.synchronizer import shard_kit

SHARDED = Path(__file__).with_name("format-3")
SNAPSHOT = Path(__file__).with_name("format-4")


def _compressible(fragment, seed):
    pattern = np.random.default_rng(seed).standard_normal(128, dtype=np.float32)
    return np.resize(0.01 * pattern, fragment.num_elements)


async def states_of(replica):
    """Gathers every fragment from the shards of a running synchronizer."""
    versions = enumerate(replica.engine.updates.versions())
    return {p: await replica.state_of(p, version) for p, version in versions}


async def _record(store: Path) -> dict[str, object]:
    async with shard_kit.scripted(store, 2) as fleet:
        await fleet.rounds(5)
        return {"global_step": 5, "vectors": vector_digests(await states_of(fleet.replica))}


def export_digest(source) -> str:
    return hashlib.sha256(b"".join(shard_kit.exported(source)[1])).hexdigest()


async def record_snapshot(folder: Path) -> dict[str, object]:
    """The readings come from the shards and their stores, not from the snapshot."""
    run = shard_kit.settings_for(recipe="classic")  # Flattened values would not compress.
    with tempfile.TemporaryDirectory() as store:
        async with shard_kit.scripted(Path(store), 2, run, snapshots=folder) as fleet:
            await fleet.rounds(4)
            name = (await fleet.snapshot()).complete
            vectors = vector_digests(await states_of(fleet.replica))
        return {"snapshot": name, "vectors": vectors, "export": export_digest(Path(store))}


def record_store(target: Path, record=_record, name: str = "store") -> None:
    """Writes an archive of what ``record`` stores, and its readings, into a folder."""
    target.mkdir(exist_ok=True)
    with (
        tempfile.TemporaryDirectory() as folder,
        mock.patch.object(shard_kit, "gradient_for", _compressible),
    ):
        readings = asyncio.run(record(Path(folder)))
        with tarfile.open(target / f"{name}.tar.xz", "w:xz") as archive:
            for path in sorted(Path(folder).rglob("*.*")):
                if path.is_file() and "tape" not in path.parts:
                    archive.add(path, path.relative_to(folder), filter=anonymous)
    (target / "readings.json").write_text(json.dumps(readings, indent=1) + "\n")


if __name__ == "__main__":
    kinds = {"store": (SHARDED, _record), "snapshot": (SNAPSHOT, record_snapshot)}
    record_store(*kinds[sys.argv[1]], name=sys.argv[1])
