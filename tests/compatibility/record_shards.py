"""Records a store in format 3, whose fragments lie in two shards.

    .venv/bin/python -m tests.compatibility.record_shards

The files must open with every later version, so run it only to add to them.
"""

from __future__ import annotations

import asyncio
import json
import tarfile
import tempfile
from pathlib import Path
from unittest import mock

import numpy as np

from tests.compatibility.record_logs import vector_digests
from tests.support.synchronizer import shard_kit

SHARDED = Path(__file__).with_name("format-3")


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


def record_store(target: Path) -> None:
    """Writes the store's archive and its readings into a folder."""
    target.mkdir(exist_ok=True)
    with (
        tempfile.TemporaryDirectory() as folder,
        mock.patch.object(shard_kit, "gradient_for", _compressible),
    ):
        readings = asyncio.run(_record(Path(folder)))
        with tarfile.open(target / "store.tar.xz", "w:xz") as archive:
            for path in sorted(Path(folder).rglob("*.*")):
                if "tape" not in path.parts:
                    archive.add(path, path.relative_to(folder), filter=_anonymous)
    (target / "readings.json").write_text(json.dumps(readings, indent=1) + "\n")


def _anonymous(member: tarfile.TarInfo) -> tarfile.TarInfo:
    return member.replace(mtime=0, uid=0, gid=0, uname="", gname="", deep=False)


if __name__ == "__main__":
    record_store(SHARDED)
