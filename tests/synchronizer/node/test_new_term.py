"""Synchronizers that win the lease: when they write the in-sync set and start serving."""

from __future__ import annotations

import threading
import time
from collections.abc import AsyncIterator
from pathlib import Path

import pytest
import pytest_asyncio

from decoupled_diloco.errors import DilocoError, Reason
from synchronizer_server.membership import MemoryLease
from synchronizer_server.runner import ThreadRunner
from synchronizer_server.store.memory import MemoryStore
from tests.support.synchronizer.fake_learner import until
from tests.support.synchronizer.node_kit import LeaseStoreFixture, running_nodes


class FullDisk(MemoryStore):
    """No term can be begun while it is full."""

    full = True

    def begin_term(self, term: int, record: object = None) -> None:
        if self.full:
            raise DilocoError(Reason.DISK_FULL, "no room for the first record of the term")
        super().begin_term(term, record)  # type: ignore[arg-type]


class UnansweredLease(MemoryLease):
    """A lease store that does not answer writes of the in-sync set."""

    deaf = True

    async def set_in_sync(self, *args: object, **kwargs: object) -> bool:
        if self.deaf:
            raise DilocoError(Reason.MEMBERSHIP_UNAVAILABLE, "Redis does not answer")
        return await super().set_in_sync(*args, **kwargs)  # type: ignore[arg-type]

    async def renew(self, *args: object, **kwargs: object) -> object:  # type: ignore[override]
        if self.deaf == "altogether":
            raise DilocoError(Reason.MEMBERSHIP_UNAVAILABLE, "Redis does not answer")
        return await super().renew(*args, **kwargs)  # type: ignore[arg-type]


@pytest_asyncio.fixture
async def lease_store(tmp_path: Path) -> AsyncIterator[LeaseStoreFixture]:
    async with running_nodes(tmp_path) as made:
        yield made


pytestmark = pytest.mark.asyncio


async def test_a_leader_with_a_full_disk_releases_the_lease_to_another(
    lease_store: LeaseStoreFixture,
) -> None:
    store = FullDisk()
    full, _ = lease_store.process("full", store=store)
    other, _ = lease_store.process("other")
    lease_store.names(full, other)
    lease_store.start(full)
    await until(lambda: "letting another in-sync store lead first: DISK_FULL" in full.waits[1])
    assert lease_store.server.in_sync == {full.identity.store_id, other.identity.store_id}
    assert lease_store.server.lease is None
    lease_store.start(other)
    await until(lambda: other.leads)
    assert lease_store.server.in_sync == {other.identity.store_id}
    assert not full.leads


async def test_the_only_store_in_sync_begins_once_its_disk_has_room(
    lease_store: LeaseStoreFixture,
) -> None:
    store = FullDisk()
    alone, _ = lease_store.process("alone", store=store)
    lease_store.names(alone)
    lease_store.start(alone)
    await until(lambda: lease_store.server.term > 4)
    store.full = False
    await until(lambda: alone.leads)
    assert lease_store.server.in_sync == {alone.identity.store_id}


async def test_a_term_is_served_only_after_the_in_sync_set_is_written(
    lease_store: LeaseStoreFixture,
) -> None:
    waiting, lease = lease_store.process("waiting", lease=UnansweredLease)
    other, _ = lease_store.process("other")
    lease_store.names(waiting, other)
    lease_store.start(waiting)
    await until(
        lambda: waiting.waits[0] == "beginning" and "confirms the in-sync set" in waiting.waits[1]
    )
    assert not waiting.leads
    assert lease_store.server.in_sync == {waiting.identity.store_id, other.identity.store_id}
    lease.deaf = False  # type: ignore[attr-defined]
    await until(lambda: waiting.leads)
    assert lease_store.server.in_sync == {waiting.identity.store_id}


async def test_a_leader_that_loses_redis_before_serving_steps_down(
    lease_store: LeaseStoreFixture,
) -> None:
    cut_off, lease = lease_store.process("cut-off", lease=UnansweredLease)
    lease.deaf = "altogether"  # type: ignore[attr-defined]
    other, _ = lease_store.process("other")
    lease_store.names(cut_off, other)
    lease_store.start(cut_off)
    await until(lambda: lease_store.server.term > 4)
    lease_store.start(other)
    await until(lambda: other.leads)
    assert not cut_off.leads
    assert lease_store.server.in_sync == {other.identity.store_id}


async def test_a_leader_waiting_for_redis_stops_at_once(
    lease_store: LeaseStoreFixture,
) -> None:
    waiting, lease = lease_store.process("waiting", lease=UnansweredLease)
    lease_store.names(waiting)
    lease_store.start(waiting)
    await until(lambda: waiting.waits[0] == "beginning")
    waiting.stopping.set()
    await until(lease_store.tasks[0].done)
    assert lease.deaf  # type: ignore[attr-defined]
    assert not waiting.leads
    assert lease_store.server.lease is None, "another one need not wait until it has run out"


async def test_a_leader_keeps_its_lease_while_it_loads_a_large_store(
    lease_store: LeaseStoreFixture,
) -> None:
    is_loading, is_loaded = threading.Event(), threading.Event()

    class LargeStore(MemoryStore):
        def load(self):
            if lease_store.server.lease is not None:
                is_loading.set()
                is_loaded.wait(30)
            return super().load()

    loading, _ = lease_store.process("loading", store=LargeStore())
    other, _ = lease_store.process("other")
    runner = ThreadRunner("store")
    object.__setattr__(loading.node._resources, "store_runner", runner)
    lease_store.names(loading, other)
    lease_store.start(loading)
    try:
        await until(is_loading.is_set)
        term, three_leases_later = lease_store.server.term, time.monotonic() + 1.2
        lease_store.start(other)
        await until(lambda: loading.leadership.core.held_until > three_leases_later)
    finally:
        is_loaded.set()
    await until(lambda: loading.leads)
    assert lease_store.server.term == term
    assert not other.leads
