"""Joins and recoveries yield to learners that they make fall behind, and to no others."""

import asyncio

import pytest

from synchronizer_server.leader import yielding
from tests.support.core.site import FRAGMENTS, STEP_S, SYNC_S, Site
from tests.support.synchronizer.fake_donor import STATE, Recipient, donate, recovering, trained
from tests.support.synchronizer.fake_learner import serving

pytestmark = pytest.mark.asyncio


class Transfer:
    """A transfer beside a site that has kept up so far. Its waits let the site's time pass."""

    def __init__(self, monkeypatch, push_s=0.05, **changes):
        self.site = Site("ab", "x", push_s, **changes)
        self.site.run(2 * SYNC_S)
        self._yielder = yielding.Yielder(self.site.core.state, lambda: self.site.now)
        self.notices = []
        monkeypatch.setattr(asyncio, "sleep", self._sleep)

    async def _sleep(self, seconds):
        self.site.run(max(seconds, 0.05))

    async def seconds_for(self, num_rounds):
        await self._yielder.wait(0)
        began = self.site.now
        await self._yielder.wait(num_rounds, lambda: self.notices.append(self.site.now))
        return self.site.now - began


@pytest.mark.parametrize("push_s", [0.05, 0.9], ids=["fast", "always slow"])
async def test_a_transfer_that_harms_no_learner_never_waits(monkeypatch, push_s):
    assert await Transfer(monkeypatch, push_s).seconds_for(1000) == 0


async def test_late_pushes_slow_a_transfer_until_they_are_on_time_again(monkeypatch):
    transfer = Transfer(monkeypatch)
    transfer.site.push_s = 5.0
    transfer.site.run(1.0)
    assert await transfer.seconds_for(6) == pytest.approx(6 * STEP_S, rel=0.1)
    assert len(transfer.notices) >= 2
    transfer.site.push_s = 0.05
    transfer.site.run(8 * SYNC_S)
    assert await transfer.seconds_for(6) < STEP_S


@pytest.mark.parametrize(("num_missing", "waits"), [(2, False), (6, True)])
async def test_late_updates_slow_a_transfer(monkeypatch, num_missing, waits):
    transfer = Transfer(monkeypatch)
    state = transfer.site.core.state
    state.roster.find("x").known_global_steps = (state.committed - num_missing,) * FRAGMENTS
    assert (await transfer.seconds_for(2) > 0) == waits


@pytest.mark.parametrize(("push_timeout_s", "most_s"), [(8.0, 2.0), (1e4, 12 * SYNC_S)])
async def test_a_wait_ends_although_yielding_does_not_help(monkeypatch, push_timeout_s, most_s):
    transfer = Transfer(monkeypatch, push_timeout_s=push_timeout_s)
    transfer.site.push_s = 5.0
    transfer.site.run(1.0)
    assert 0 < await transfer.seconds_for(1000) <= most_s + 0.1


async def test_a_recovery_goes_at_the_speed_of_updates_at_the_least(monkeypatch):
    pieces = []

    async def wait(_, num_rounds, on_wait=None):
        pieces.append(num_rounds)

    async with serving(**recovering()) as fleet:
        (a,) = await trained(fleet, "a")
        x = await fleet.learner("x")
        monkeypatch.setattr(yielding.Yielder, "wait", wait)
        recipient = Recipient(x)
        await donate(a)
        assert await recipient.end() is None
        update_bytes = len(fleet.engine.updates.newest_update(1).payload)
    assert sum(pieces) == pytest.approx(len(STATE) / update_bytes)
