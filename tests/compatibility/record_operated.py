"""Records small stores and tapes with the fields that release 0.6.0 has added.

Usage: python -m tests.compatibility.record_operated FOLDER. Leave a release's folder as it is.
"""

import asyncio
import contextlib
import functools
import json
import sys
import tempfile
from dataclasses import asdict, astuple, replace
from pathlib import Path

import torch

from decoupled_diloco.v1.admin_pb2 import RecordEvaluationRequest
from diloco_fleet.replay.run import hash_of
from synchronizer_server.core.restored_data import count_merged
from synchronizer_server.store.paths import StorePaths
from synchronizer_server.store.stored_settings import newest_record
from tests.compatibility.versions import pack
from tests.support.fleet.recording_bench import Bench, Toy
from tests.support.learner.reading_site import LEASES, LOADERS, SHARDS, Site, hub_in, restore
from tests.support.synchronizer.shard_kit import running

_FAST = {"recipe": "fast", "outer_optimizer": "isoloco-wide", "codec_up": "int4"}
_KEPT = "readings.json store/*.json store/group-000/*.json store/group-000/term-* tape"


class ExactToy(Toy):
    """A trainee that only adds, so that its tape replays on any processor."""

    def __init__(self):
        super().__init__()
        for parameter in self.model.parameters():
            torch.nn.init.zeros_(parameter)

    @torch.no_grad()
    def step(self, global_step):
        factor = 2 + self.data.initial_seed()
        for x in self.model.parameters():
            x.add_(((torch.arange(x.numel()) * factor + global_step) % 7 - 3).view_as(x) / 256)
        return 8


def marks_in(store: Path) -> list[list[int]]:
    return [list(astuple(x)) for x in newest_record(StorePaths(store, 0)).accounts["a"].marks]


async def _skipped(loader: str, folder: Path) -> dict:
    """A fixed shard, just after a restore that has skipped its discarded samples."""
    async with hub_in(folder, SHARDS) as hub, Site(hub, folder, loader=loader) as site:
        await site.snapshot()
        await site.rounds(4)
    restore(folder, "discarded")
    return {"num_seen": len(site.samples)}


async def _leased(folder: Path) -> dict:
    """Two terms with curves, on leased data whose length the script declares."""
    run = replace(LEASES, **_FAST, total_tokens=10**6)
    for _ in range(2):
        async with (
            running(folder / "store", 1, run, tape="full", tape_dir=folder / "tape") as hub,
            Site(hub, folder, loader="sampler") as site,
        ):
            state, curves = hub.engine.core.state, hub.engine.curves
            for number in range(1, 7):
                site.learner.record_loss(1 / number)
                await site.rounds(1)
            copy = {"term": state.term, "global_step": state.committed}
            await curves.record(RecordEvaluationRequest(**copy, values={"loss": 1 / state.term}))
    return {
        "settings": asdict(run),
        "marks": marks_in(folder / "store"),
        "num_merged": count_merged(newest_record(StorePaths(folder / "store", 0))),
        "losses": curves.current.losses,
        "evaluations": curves.current.evaluations["loss"],
    }


async def _fast(folder: Path) -> dict:
    """A tape with kept steps, rounds that are not flattened, and a learner that keeps pausing."""
    async with contextlib.AsyncExitStack() as stack:
        bench = Bench(stack)
        bench.toys = {name: ExactToy() for name in "abc"}
        await bench.start(folder / "tape", is_full=True, overlap=3, **_FAST)
        fragments = bench.engine.fragments
        for obstacle in ("", "it is too small", ""):
            fragments.hub = fragments.hub._replace(obstacle=obstacle)
            await bench.run(5)
            await bench.run(3, "ab")
        await bench.run(3, "")
    return {"hash": hash_of(x.digest for x in bench.engine.updates.versions())}


def record(target: Path) -> None:
    """Writes one archive for each run."""
    target.mkdir(parents=True, exist_ok=True)
    skipped = {f"skipped-{x}": functools.partial(_skipped, x) for x in LOADERS}
    for name, run in {**skipped, "leased": _leased, "fast": _fast}.items():
        with tempfile.TemporaryDirectory() as temporary:
            folder = Path(temporary)
            (folder / "readings.json").write_text(json.dumps(asyncio.run(run(folder))))
            pack(folder, target / f"{name}.tar.xz", _KEPT)


if __name__ == "__main__":
    record(Path(sys.argv[1]))
