"""Runs and snapshots from which a test can start a branch."""

import contextlib

from decoupled_diloco.storage.run_identity import UID_KEY
from synchronizer_server.core.events import SnapshotWanted
from synchronizer_server.store.snapshots import complete_snapshots
from tests.support.learner.learner_kit import make_settings
from tests.support.learner.published_kit import StoredRun, tied_model


def settings(run_id="main", **changes):
    return make_settings(**{"run_id": run_id, "num_learners": 1, "startup_wait_s": 0.0} | changes)


async def snapshot_of(replica, script):
    """Takes a periodic snapshot, which later ones may prune."""
    status = replica.engine.snapshots.status
    before = status().last
    replica.engine.handle(SnapshotWanted())
    await script.train_until(lambda: before != status().last == status().complete != "")
    return status().complete


def names_in(location):
    return [str(x.name) for x in complete_snapshots(location)]


def store_a_run(path, uid, num_rounds=2):
    """Writes a store, and a snapshot beside it. Without a uid, it is like an earlier release's."""
    described = {UID_KEY: uid} if uid else {}
    run = StoredRun(path, tied_model(), described=described, snapshots=path.parent / "snapshots")
    with contextlib.closing(run.store):
        run.advance(num_rounds).snapshot()


def contents(folder):
    return {path: path.read_bytes() for path in folder.rglob("*") if path.is_file()}
