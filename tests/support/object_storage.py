"""A fleet that keeps its snapshots under a URL."""

import asyncio
import contextlib
from collections.abc import AsyncIterator
from functools import partial
from pathlib import Path

import torch

from benchmarks.harness.polling import until
from decoupled_diloco.storage import objects
from decoupled_diloco.values.urls import Url
from learner_client import (
    OptimizerState,
    SnapshotDirectory,
    TrainingState,
    load_published,
    load_training_state,
)
from synchronizer_server.core.events import SnapshotWanted
from synchronizer_server.node.restore import restore_store
from tests.support.synchronizer.shard_kit import Lockstep, Model, running, settings_for

BUCKET = Url("s3://bucket")
"""The bucket that the fixture ``filesystem`` creates in tests/extras."""


@contextlib.asynccontextmanager
async def fleet_with_snapshots(
    store: Path, url: Url, num_shards: int = 1
) -> AsyncIterator[Lockstep]:
    """A synchronizer that keeps one snapshot, and two learners that train in lockstep."""
    run = settings_for(keep_snapshots=1)
    async with (
        running(store, num_shards, run, snapshots=url) as replica,
        contextlib.AsyncExitStack() as stack,
    ):
        models, learners = [Model(), Model()], []
        for rank, model in enumerate(models):
            inner = OptimizerState(model, torch.optim.SGD(model.parameters(), lr=0.1))
            learner = replica.learner(
                model,
                f"learner-{rank}",
                snapshots=SnapshotDirectory(str(url)),
                training_state=partial(TrainingState.capture, model, inner, data={"rank": rank}),
            )
            learners.append(await stack.enter_async_context(learner))
        await until(lambda: len(replica.engine.streams) == len(learners))
        yield Lockstep(replica, learners, models)


async def begin_snapshot(fleet: Lockstep) -> str:
    """Begins a periodic snapshot, which later ones may prune."""
    engine = fleet.replica.engine
    snapshots = engine.core.snapshots
    engine.handle(SnapshotWanted())
    await fleet.step_until(lambda: not snapshots.wanted)
    return f"{engine.core.state.term}.{snapshots.cut}"


async def end_snapshot(fleet: Lockstep):
    engine = fleet.replica.engine
    await fleet.step_until(lambda: engine.core.snapshots.pending is None)
    return engine.snapshots.status()


async def survives_the_loss_of_its_store(folder: Path, url: Url, num_shards: int) -> None:
    """Takes two snapshots, and continues from the second in an empty store."""
    async with fleet_with_snapshots(folder / "lost", url, num_shards) as fleet:
        await fleet.rounds(4)
        for _ in range(2):
            name = await begin_snapshot(fleet)
            status = await end_snapshot(fleet)
            assert (status.complete, status.failure) == (name, "")
            assert list(status.participants) == ["learner-0", "learner-1"]
    assert [x for x in objects.folders(url) if objects.sizes(url / x)] == [name], "one is pruned"
    assert not list((folder / "lost/staging").iterdir())
    assert load_training_state(f"{url}/{name}/learner-1.safetensors").data == {"rank": 1}

    uploaded, restored = Model(), Model()
    global_step = load_published(uploaded, str(url))
    assert f"1.{global_step}" == name
    assert not torch.equal(uploaded.weights[0], restored.weights[0])
    assert restore_store(folder / "new", fleet.replica.run.run_id, url, "latest").term == 10_001
    assert not (folder / "new/staging").exists()
    async with fleet_with_snapshots(folder / "new", url, num_shards) as fleet:
        snapshots = fleet.replica.engine.snapshots
        await until(lambda: str(snapshots.complete) == name)
        step = await asyncio.to_thread(load_published, restored, fleet.replica.address)
        assert step == global_step
        torch.testing.assert_close(restored.state_dict(), uploaded.state_dict(), rtol=0, atol=0)
        await fleet.step_until(lambda: fleet.replica.committed > global_step)
