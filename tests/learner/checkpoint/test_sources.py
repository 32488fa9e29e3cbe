"""The source of a starting learner's optimizer state, for each combination that is on offer."""

import asyncio
import contextlib
import shutil

import pytest

from learner_client import load_training_state, save_training_state
from synchronizer_server.node.restore import restore_store
from tests.support.learner.launched_script import SETTINGS, STALE_ROUNDS, Script
from tests.support.learner.learner_kit import descend
from tests.support.synchronizer.shard_kit import running

# Each source has a step count of its own, by which it is recognized.
STEPS = {"given": 1001, "snapshot": 1002, "own": 1003, "other": 1004}
SHORT, LONG, PEER = 1, 2000, 10**5

pytestmark = pytest.mark.release

TABLE = [
    # on offer, recover, winner, source in the journal
    ("", "peer", "fresh", "fresh"),
    ("other", "peer", "other", "checkpoint"),
    ("used other", "peer", "snapshot", "checkpoint"),
    ("own used other", "peer", "own", "checkpoint"),
    ("snapshot own peer", "peer", "snapshot", "snapshot"),
    ("given snapshot own", "peer", "given", "snapshot"),
    ("damaged used", "peer", "snapshot", "checkpoint"),
    ("own other peer", "params", "fresh", "fresh"),
    ("used own", "params", "snapshot", "checkpoint"),
    ("snapshot", "params", "snapshot", "snapshot"),
    ("own idle", "peer", "own", "checkpoint"),
    ("own peer", "peer", "peer", "peer"),
    ("own young", "peer", "own", "checkpoint"),
    ("own peer", "checkpoint", "own", "checkpoint"),
    ("used peer", "checkpoint", "snapshot", "checkpoint"),
    ("other peer", "checkpoint", "peer", "peer"),
    ("other young", "peer", "other", "checkpoint"),
    ("young", "peer", "peer", "peer"),
    ("own short", "peer", "own", "checkpoint"),
    ("own long", "peer", "long", "script"),
    ("other short", "peer", "short", "script"),
    ("snapshot long", "peer", "snapshot", "snapshot"),
    ("long peer", "peer", "peer", "peer"),
    ("declared given snapshot own peer", "peer", "fresh", "script"),
]


async def record_history(folder):
    """Leaves a run that was restored from a snapshot and has trained on, with all its files."""
    snapshots = folder / "snapshots"
    async with (
        running(folder / "store", 1, SETTINGS, snapshots=snapshots) as fleet,
        Script(fleet, folder, snapshots=snapshots) as first,
    ):
        await first.rounds(60)
        request = asyncio.ensure_future(fleet.engine.snapshots.take("request"))
        await first.train_until(lambda: fleet.engine.snapshots.status().complete)
        await request
    restore_store(folder / "store", SETTINGS.run_id, snapshots, "latest")
    async with (
        running(folder / "store", 1, SETTINGS, snapshots=snapshots) as fleet,
        Script(fleet, folder, snapshots=snapshots) as second,
    ):
        await second.rounds(4)


@pytest.fixture(scope="module")
def history(tmp_path_factory):
    folder = tmp_path_factory.mktemp("history")
    asyncio.run(record_history(folder))
    return folder


def set_steps(optimizer, number):
    for slots in optimizer.state.values():
        slots["step"].fill_(number)


def lay_out(history, folder, offered):
    """Writes the files that are on offer."""
    [part], own = history.glob("snapshots/*/a.safetensors"), history / "checkpoints/a.safetensors"
    in_snapshot = folder / part.relative_to(history)
    files = {
        "given": (part, folder / "given.safetensors"),
        "snapshot": (part, in_snapshot),
        "used": (part, in_snapshot),
        "own": (own, folder / "checkpoints/a.safetensors"),
        "other": (own, folder / "checkpoints/c.safetensors"),
    }
    for name in offered & files.keys():
        state, target = load_training_state(files[name][0]), files[name][1]
        for key in [key for key in state.inner if key.endswith(".step")]:
            state.inner[key] = state.inner[key] * 0 + STEPS.get(name, STEPS["snapshot"])
        target.parent.mkdir(parents=True, exist_ok=True)
        save_training_state(target, state)
    if "used" in offered:
        shutil.copy(f"{part}.used", in_snapshot.parent)
    if "damaged" in offered:
        (folder / "checkpoints").mkdir()
        (folder / "checkpoints/a.safetensors").write_bytes(own.read_bytes()[:-2])


@contextlib.asynccontextmanager
async def started(script, fleet, history, folder, offered):
    """Starts a script beside a peer that is as old as the run, young, or has not trained."""
    if not offered & {"peer", "young", "idle"}:
        async with script:
            yield
        return
    if "young" not in offered:
        shutil.copytree(history / "checkpoints", folder / "b/checkpoints")
    (folder / "b").mkdir(exist_ok=True)
    async with Script(fleet, folder / "b", "b") as peer:
        if "idle" in offered:
            async with script:
                yield
            return
        await peer.rounds(STALE_ROUNDS)
        set_steps(peer.optimizer, PEER)
        async with script.beside(peer):
            yield


@pytest.mark.asyncio
@pytest.mark.parametrize("row", TABLE, ids=lambda row: "-".join(row[:2]))
async def test_the_best_source_on_offer_wins(history, tmp_path, row):
    offered, recover, winner, source = row
    offered = set(offered.split())
    lay_out(history, tmp_path, offered)
    shutil.copytree(history / "store", tmp_path / "store")
    options = {"recover": recover, "snapshots": tmp_path / "snapshots"}
    if "given" in offered:
        options["resume_from"] = tmp_path / "given.safetensors"
    async with running(tmp_path / "store", 1, SETTINGS) as fleet:
        script = Script(fleet, tmp_path, **options)
        if offered & {"short", "long"}:
            descend(script.model, script.optimizer)
            set_steps(script.optimizer, LONG if "long" in offered else SHORT)
        if "declared" in offered:
            script.learner.assume_restored()
        async with started(script, fleet, history, tmp_path, offered):
            expected = STEPS | {"fresh": 0, "short": SHORT, "long": LONG, "peer": PEER}
            assert (min(script.num_steps, PEER), script.source) == (expected[winner], source)
