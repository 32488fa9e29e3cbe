"""Records a run on a leased mixture that has gone back past one of its snapshots.

Its round records have extensions, with two named sources.
"""

import asyncio
import json
import shutil
import tempfile
from pathlib import Path

from torch.utils.data import DataLoader

from learner_client.integrations.loading import FleetBatchSampler
from synchronizer_server.node.restore import restore_store
from synchronizer_server.store.paths import StorePaths
from synchronizer_server.store.record_json import record_to_json
from synchronizer_server.store.stored_settings import newest_record
from tests.compatibility.versions import pack
from tests.support.learner.reading_site import LEASES, Site
from tests.support.synchronizer.shard_kit import running

SOURCES = {"web": 3000, "code": 2000}
_WEIGHTS = {"web": 3, "code": 1}
_NUM_COMPARED = 8


class MixingSite(Site):
    """A script whose samples are the indices of both sources in a row."""

    def __init__(self, hub, folder):
        super().__init__(hub, folder)
        self._loader = lambda learner: DataLoader(
            range(sum(SOURCES.values())),
            batch_sampler=FleetBatchSampler(learner, SOURCES, 4, weights=_WEIGHTS, seed=7),
        )


def hub_in(folder: Path):
    places = {"snapshots": folder / "snapshots", "tape_dir": folder / "tape"}
    return running(folder / "store", 1, LEASES, tape="full", **places)


def restore(folder: Path, choice: str):
    return restore_store(folder / "store", LEASES.run_id, folder / "snapshots", choice, None)


def sources_in(folder: Path) -> dict[str, list]:
    """Returns each source's length, seed and merged samples, from the store's newest record."""
    # The JSON is the same in every release that runs this, and the record's fields are not.
    stored = json.loads(record_to_json(newest_record(StorePaths(folder / "store", 0))))
    rows = map(json.loads, stored["extensions"]["sources"])
    return {name: [length, seed, counts[2]] for name, length, seed, counts, *_ in rows}


async def next_samples(folder: Path) -> list[int]:
    """Continues the run, and returns the first samples that it trains."""
    async with hub_in(folder) as hub, MixingSite(hub, folder) as site:
        await site.train_until(lambda: len(site.samples) >= _NUM_COMPARED)
    return site.samples[:_NUM_COMPARED]


async def _train(folder: Path) -> dict:
    async with hub_in(folder) as hub, MixingSite(hub, folder) as site:
        await site.rounds(6)
        kept = await site.snapshot()
        await site.rounds(6)
        taking = asyncio.ensure_future(hub.engine.snapshots.take("another request"))
        await site.train_until(lambda: len([*folder.glob("snapshots/*/manifest.json")]) == 2)
        discarded = str(await taking)
    restore(folder, kept)
    async with hub_in(folder) as hub, MixingSite(hub, folder) as site:
        await site.rounds(6)
    return {"kept": kept, "discarded": discarded, "sources": sources_in(folder)}


def record(archive: Path) -> None:
    """Writes the store, the snapshots, the tape and the learner's checkpoint."""
    with tempfile.TemporaryDirectory() as name:
        folder = Path(name, "stored")
        folder.mkdir()
        readings = asyncio.run(_train(folder))
        continued, restored = (shutil.copytree(folder, Path(name, x)) for x in "ab")
        restore(restored, "latest")
        readings["continued"] = asyncio.run(next_samples(continued))
        readings["restored"] = asyncio.run(next_samples(restored))
        (folder / "readings.json").write_text(json.dumps(readings))
        (folder / "store/group-000/lock").unlink()
        pack(folder, archive, "readings.json store snapshots tape checkpoints")
