"""A hub, the relays of one site and learners in lockstep, on loopback in this process."""

import asyncio
import contextlib
from collections.abc import AsyncIterator

import numpy as np

from benchmarks.harness.polling import until
from diloco_fleet.local.plan import free_ports
from diloco_fleet.relay.process import run_relay
from synchronizer_server.settings import ServerSettings
from tests.support.synchronizer.shard_kit import Lockstep, Model, running, settings_for

SITE = "east"


def site_settings(**changes):
    defaults = {"num_learners": 3, "quorum": 3, "codec_up": "int4+zstd", "codec_down": "int4+zstd"}
    return settings_for(**(defaults | changes))


class SiteFleet(Lockstep):
    """Learners named east-N are in the site, and any other is beside the hub."""

    def __init__(self, replica, stack, tls):
        super().__init__(replica, [], [])
        self._stack, self._tls, self.relays = stack, tls, []

    @property
    def site(self):
        return next((x for x in self.replica.engine.sites if x.name == SITE), None)

    def start_relay(self, **changes):
        (port,) = free_ports(0)
        files = self._tls(f"relay/{SITE}") if self._tls else {}
        settings = ServerSettings(address=f"127.0.0.1:{port}", **(files | changes))
        self.relays.append(asyncio.ensure_future(run_relay(settings, SITE, [self.replica.address])))

    async def relayed(self):
        def serves():
            for task in self.relays:
                assert not task.done(), task.result()
            site = self.site
            links = site.relays.values() if site else ()
            return sum(x.is_ready for x in links) == len(self.relays) and site.is_relayed

        await until(serves)

    async def stop_relays(self):
        tasks, self.relays = self.relays, []
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)

    async def join(self, name, model=None, **options):
        environ = {"DILOCO_SITE": SITE} if name.startswith(SITE) else {}
        if self._tls:
            options["security"] = ServerSettings(**self._tls(f"learner/{name}")).security()
        self.models.append(model or Model())
        learner = self.replica.learner(self.models[-1], name, _environ=environ, **options)
        self.learners.append(await self._stack.enter_async_context(learner))
        await until(lambda: name in self.replica.engine.streams)

    def step(self):
        for rank, (learner, model) in enumerate(zip(self.learners, self.models, strict=True)):
            model.train_a_step(8 * learner.global_step + rank)
            learner.step(num_tokens=8)

    def weights(self):
        return np.concatenate([x.detach().numpy().ravel() for x in self.models[0].weights])


@contextlib.asynccontextmanager
async def site_fleet(
    path, run=None, *, num_shards=1, num_relays=1, names=("hub", "east-0", "east-1"), tls=None
) -> AsyncIterator[SiteFleet]:
    """``tls`` returns the settings for the certificate of a role/name."""
    files = tls("synchronizer/hub") if tls else {}
    async with (
        running(path, num_shards, run or site_settings(), **files) as replica,
        contextlib.AsyncExitStack() as stack,
    ):
        fleet = SiteFleet(replica, stack, tls)
        stack.push_async_callback(fleet.stop_relays)
        for _ in range(num_relays):
            fleet.start_relay()
        for name in names:
            await fleet.join(name)
            if num_relays:
                await fleet.relayed()
        yield fleet
