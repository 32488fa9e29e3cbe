"""Synchronizers that win the lease: when they write the in-sync set and start serving."""

import asyncio
import gc
import weakref
from pathlib import Path

import pytest

from benchmarks.harness.polling import until
from decoupled_diloco.errors import DilocoError, Reason
from decoupled_diloco.rpc.claims import Claim
from tests.support.synchronizer.inline_runner import InlineRunner
from tests.support.synchronizer.node_kit import (
    KEY,
    LeaseStoreFixture,
    running_nodes,
    virtual_nodes,
    with_virtual_leases,
)
from tests.support.synchronizer.replication_kit import Lineage, bits, store_with
from tests.support.synchronizer.store_in_memory import StoreInMemory
from tests.support.synchronizer.unanswered_lease import RUN, UnansweredLease


class FullDisk(StoreInMemory):
    """No term can be begun while it is full."""

    full = True

    def begin_term(self, term: int, record: object = None) -> None:
        if self.full:
            raise DilocoError(Reason.DISK_FULL, "no room for the first record of the term")
        super().begin_term(term, record)  # type: ignore[arg-type]


@pytest.fixture
def lease_store(tmp_path: Path) -> LeaseStoreFixture:
    return virtual_nodes(tmp_path)


@with_virtual_leases
async def test_a_leader_with_a_full_disk_releases_the_lease_to_another(
    lease_store: LeaseStoreFixture,
) -> None:
    store = FullDisk()
    full, _ = lease_store.process("full", store=store, run=RUN)
    other, _ = lease_store.process("other", run=RUN)
    lease_store.names(full, other)
    lease_store.start(full)
    await until(lambda: "letting another synchronizer lead first: DISK_FULL" in full.waits[1])
    assert lease_store.server.in_sync == {full.identity.store_id, other.identity.store_id}
    assert lease_store.server.lease is None
    lease_store.start(other)
    await until(lambda: other.leads)
    assert lease_store.server.in_sync == {other.identity.store_id}
    assert not full.leads


@with_virtual_leases
async def test_the_only_store_in_sync_begins_once_its_disk_has_room(
    lease_store: LeaseStoreFixture,
) -> None:
    store = FullDisk()
    alone, _ = lease_store.process("alone", store=store, run=RUN)
    lease_store.names(alone)
    lease_store.start(alone)
    await until(lambda: lease_store.server.term > 4)
    store.full = False
    await until(lambda: alone.leads)
    assert lease_store.server.in_sync == {alone.identity.store_id}


@with_virtual_leases
async def test_a_term_is_served_only_after_the_in_sync_set_is_written(
    lease_store: LeaseStoreFixture,
) -> None:
    waiting, lease = lease_store.process("waiting", lease=UnansweredLease, run=RUN)
    other, _ = lease_store.process("other", run=RUN)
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


@with_virtual_leases
async def test_a_leader_that_loses_redis_before_serving_steps_down(
    lease_store: LeaseStoreFixture,
) -> None:
    cut_off, lease = lease_store.process("cut-off", lease=UnansweredLease, run=RUN)
    lease.deaf = "altogether"  # type: ignore[attr-defined]
    other, _ = lease_store.process("other", run=RUN)
    lease_store.names(cut_off, other)
    lease_store.start(cut_off)
    await until(lambda: lease_store.server.term > 4)
    lease_store.start(other)
    await until(lambda: other.leads)
    assert not cut_off.leads
    assert lease_store.server.in_sync == {other.identity.store_id}


@with_virtual_leases
async def test_a_leader_waiting_for_redis_stops_at_once(
    lease_store: LeaseStoreFixture,
) -> None:
    waiting, lease = lease_store.process("waiting", lease=UnansweredLease, run=RUN)
    lease_store.names(waiting)
    lease_store.start(waiting)
    await until(lambda: waiting.waits[0] == "beginning")
    waiting.stopping.set()
    await until(lease_store.tasks[0].done)
    assert lease.deaf  # type: ignore[attr-defined]
    assert not waiting.leads
    assert lease_store.server.lease is None, "another one need not wait until it has run out"


@with_virtual_leases
async def test_a_leader_keeps_its_lease_while_a_slow_store_begins_the_term(
    lease_store: LeaseStoreFixture,
) -> None:
    is_beginning, may_begin = asyncio.Event(), asyncio.Event()

    class SlowStore(StoreInMemory):
        def begin_term(self, *args):
            is_beginning.set()
            super().begin_term(*args)

    class SlowRunner(InlineRunner):
        def submit(self, job):
            return asyncio.ensure_future(self._answer(super().submit(job)))

        async def _answer(self, outcome):
            if is_beginning.is_set():
                await may_begin.wait()
            return await outcome

    slow, _ = lease_store.process("slow", store=SlowStore(), run=RUN)
    other, _ = lease_store.process("other", run=RUN)
    object.__setattr__(slow.node.resources, "store_runner", SlowRunner())
    lease_store.names(slow, other)
    lease_store.start(slow)
    try:
        await until(is_beginning.is_set)
        term = lease_store.server.term
        three_leases_later = lease_store.server.clock() + 3 * RUN.lease_timeout_s
        lease_store.start(other)
        await until(lambda: slow.leadership.core.held_until > three_leases_later)
        assert not slow.leads
    finally:
        may_begin.set()
    await until(lambda: slow.leads)
    assert lease_store.server.term == term
    assert not other.leads


@with_virtual_leases
async def test_a_term_that_failed_after_the_hand_over_begins_again_from_the_store(
    lease_store: LeaseStoreFixture,
) -> None:
    store, lineage = FullDisk(), Lineage()
    lineage.round(2)
    alone, _ = lease_store.process("alone", store=store_with(lineage, store), run=RUN)
    lease_store.names(alone)
    lease_store.start(alone)
    await until(lambda: lease_store.server.term > 4 and lease_store.server.lease is None)
    store.full = False
    await until(lambda: alone.leads)
    updates = alone.node.assembled.engine.updates
    assert bits({p: updates.state(p) for p in lineage.states}) == bits(lineage.states)


@pytest.mark.asyncio
async def test_a_deposed_leader_frees_its_model_before_it_loads_the_store(tmp_path: Path) -> None:
    """This needs a real loop, because a virtual one keeps all of its tasks."""
    models, is_freed = [], []

    class Watched(StoreInMemory):
        def load(self):
            is_freed.extend(model() is None for model in models)
            return super().load()

    async with running_nodes(tmp_path) as lease_store:
        alone, _ = lease_store.process("alone", store=store_with(Lineage(), Watched()), run=RUN)
        object.__setattr__(alone.node.resources, "collect_garbage", lambda: models and gc.collect())
        lease_store.names(alone)
        lease_store.start(alone)
        await until(lambda: alone.leads)
        models.append(weakref.ref(alone.node.assembled.engine.updates.state(0)))
        alone.leadership.on_claim(
            Claim(run_id=RUN.run_id, term=99, leader_id="other").signed_with(KEY)
        )
        await until(lambda: is_freed)
    assert is_freed[0]
