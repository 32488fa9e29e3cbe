"""A site that records the samples it trains on, and a hub that can be restored to a snapshot."""

import asyncio
import functools

from torch.utils.data import DataLoader

from benchmarks.harness.polling import until
from learner_client.integrations.loading import FleetBatchSampler
from synchronizer_server.core import events
from synchronizer_server.node.restore import restore_store
from tests.support.learner.launched_script import Script
from tests.support.learner.learner_kit import descend, make_settings
from tests.support.synchronizer.shard_kit import running

LENGTH = 5000
SHARDS = make_settings(num_learners=1, startup_wait_s=0.0, grace=False, data_mode="shards")
LEASES = make_settings(num_learners=1, startup_wait_s=0.0, grace=False, data_mode="leases")
LOADERS = {
    "loader": lambda _: DataLoader(range(LENGTH), 2),
    "sampler": lambda x: DataLoader(range(LENGTH), batch_sampler=FleetBatchSampler(x, LENGTH, 2)),
}


class Site(Script):
    """A script that notes the samples of its steps."""

    def __init__(self, hub, folder, name="a", loader="loader", start=None):
        super().__init__(hub, folder, name, snapshots=folder / "snapshots")
        self.hub, self.name, self.samples = hub, name, []
        self._loader, self._start = LOADERS[loader], start

    async def __aenter__(self):
        # The learner gets a thread of its own, as in a script. The leader runs in this loop.
        await asyncio.to_thread(self.learner.__enter__)
        return self

    async def __aexit__(self, *error):
        await asyncio.to_thread(self.learner.__exit__, *error)

    @functools.cached_property
    def _batches(self):
        return self.learner.batches(self._loader(self.learner), start=self._start)

    async def train_until(self, condition):
        async with asyncio.timeout(120):
            while not condition():
                batch = await asyncio.to_thread(next, self._batches)
                self.samples += batch.tolist()
                descend(self.model, self.optimizer)
                await asyncio.sleep(0.01)
        row = self.hub.engine.core.state.roster.find(self.name)
        await until(lambda: not self.samples or row.local_step == self.learner.local_step)

    async def snapshot(self):
        request = asyncio.ensure_future(self.hub.engine.snapshots.take("request"))
        await self.train_until(lambda: self.hub.engine.snapshots.status().complete)
        return str(await request)

    async def drain(self):
        self.hub.engine.handle(events.LearnerDrained(learner_id=self.name, reason="for good"))
        await until(lambda: self.learner.draining)


def hub_in(folder, run):
    return running(folder / "store", 1, run, snapshots=folder / "snapshots")


def restore(folder, skip_data):
    return restore_store(folder / "store", SHARDS.run_id, folder / "snapshots", "latest", skip_data)
