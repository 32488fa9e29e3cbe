"""Forced promotion of a synchronizer: the cut that it leads from, and when it is refused."""

import asyncio
import dataclasses
from pathlib import Path
from typing import Any, cast

import pytest

from benchmarks.harness.polling import until
from decoupled_diloco.errors import DilocoError, Reason
from decoupled_diloco.rpc.claims import Claim
from decoupled_diloco.v1 import admin_pb2 as pb
from synchronizer_server.core.election import SPREAD, TERM_GAP, Role
from synchronizer_server.node import promotion
from synchronizer_server.service.admin import AdminService
from synchronizer_server.service.switchboard import Switchboard
from tests.simulation.harness.memory_lease import MemoryLease
from tests.support.synchronizer.node_kit import (
    KEY,
    LeaseStoreFixture,
    Process,
    virtual_nodes,
    with_virtual_leases,
)
from tests.support.synchronizer.replication_kit import SETTINGS, Lineage, store_with
from tests.support.synchronizer.store_in_memory import StoreInMemory

RUN = dataclasses.replace(SETTINGS, lease_timeout_s=0.4, replication="one")


class SilentLease(MemoryLease):
    """An unreachable lease store."""

    async def read(self) -> Any:
        raise DilocoError(Reason.MEMBERSHIP_UNAVAILABLE, "Redis does not answer")

    async def renew(self, *_: object, **__: object) -> Any:
        return await self.read()


class FailingLease(MemoryLease):
    """A lease store that can be made unreachable."""

    silent = False

    async def read(self) -> Any:
        self._check()
        return await super().read()

    async def renew(self, *args: Any, **kwargs: Any) -> Any:
        self._check()
        return await super().renew(*args, **kwargs)

    async def set_in_sync(self, *args: Any, **kwargs: Any) -> bool:
        self._check()
        return await super().set_in_sync(*args, **kwargs)

    async def release(self, *args: Any, **kwargs: Any) -> None:
        self._check()
        await super().release(*args, **kwargs)

    def _check(self) -> None:
        if self.silent:
            raise DilocoError(Reason.MEMBERSHIP_UNAVAILABLE, "Redis does not answer")


class Disk(StoreInMemory):
    """A store that can begin a term only while it has room."""

    full = False

    def begin_term(self, term: int, record: object = None) -> None:
        if self.full:
            raise DilocoError(Reason.DISK_FULL, "no room for the first record of the term")
        super().begin_term(term, record)  # type: ignore[arg-type]


@pytest.fixture
def lease_store(tmp_path: Path) -> LeaseStoreFixture:
    return virtual_nodes(tmp_path)


def standby(lease_store: LeaseStoreFixture, store: StoreInMemory) -> Process:
    """Returns a standby that holds rounds but can reach neither the leader nor Redis."""
    process, _ = lease_store.process("far", lease=SilentLease, store=store, run=RUN)
    lease_store.start(process)
    return process


def rounds(store: StoreInMemory, number: int = 3) -> Lineage:
    lineage = Lineage()
    for _ in range(number):
        lineage.round()
    store_with(lineage, store)
    return lineage


async def promote(process: Process, name: str = "a", **changes: Any) -> pb.PromoteResponse:
    assert process.board.promote is not None
    request = pb.PromoteRequest(request_id=name, **({"lost_hub": True} | changes))
    return await process.board.promote(request)


async def refused(process: Process, name: str = "b", **changes: Any) -> Reason:
    with pytest.raises(DilocoError) as caught:
        await promote(process, name, **changes)
    return caught.value.reason


@with_virtual_leases
async def test_it_leads_from_its_last_complete_cut_and_a_repetition_gets_the_same_answer(
    lease_store: LeaseStoreFixture,
) -> None:
    store = StoreInMemory()
    lineage = rounds(store)
    far = standby(lease_store, store)
    await until(lambda: "does not answer" in far.waits[1])
    assert not far.leads, "never by itself"
    assert await refused(far, lost_hub=False) is Reason.CONFIG_INVALID
    plan = await promote(far, preview=True)
    assert not far.leads, "it was only asked what it would do"
    answer = await promote(far)
    assert far.leads
    cut = (lineage.record.term, lineage.record.global_step)
    for said in (plan, answer):
        assert (said.record_term, said.global_step) == cut
    assert answer.claim.term >= cut[0] + TERM_GAP
    assert far.identity.forced_term == answer.claim.term
    assert await promote(far) == answer
    assert await refused(far) is Reason.LEADS_ALREADY
    status = far.board.status()
    assert status.replication.by_word
    assert ("leadership", "by_word") in {(x.subject, x.reason) for x in status.waits}


@with_virtual_leases
async def test_a_store_without_a_complete_cut_is_never_promoted(
    lease_store: LeaseStoreFixture,
) -> None:
    far = standby(lease_store, StoreInMemory())
    await until(lambda: "does not answer" in far.waits[1])
    assert await refused(far) is Reason.STORE_LOST
    assert far.identity.forced_term == 0


@with_virtual_leases
async def test_a_promotion_whose_term_cannot_begin_is_withdrawn(
    lease_store: LeaseStoreFixture,
) -> None:
    """The operator gets the error, and the process does not lead later by that promotion.

    The term is never announced either. A process that saw it would refuse lower terms, although the
    old leader may return.
    """
    store = Disk()
    rounds(store)
    store.full = True
    far = standby(lease_store, store)
    await until(lambda: "does not answer" in far.waits[1])
    assert await refused(far) is Reason.DISK_FULL
    await until(lambda: far.identity.forced_term == 0)
    assert far.leadership.known_claim() is None
    assert far.node.not_leading().details["term"] == "0"
    store.full = False
    await promote(far, "again")
    assert far.leads


@with_virtual_leases
async def test_a_failed_earlier_term_is_not_reported_as_the_promotion_result(
    lease_store: LeaseStoreFixture,
) -> None:
    """Redis fails during a failover. The outcome of that term is not the promotion's outcome."""
    store = StoreInMemory()
    rounds(store)
    far, lease = lease_store.process("far", lease=FailingLease, store=store, run=RUN)
    assert isinstance(lease, FailingLease)
    reads, answers = asyncio.Event(), asyncio.Event()

    async def read_back() -> Any:
        reads.set()
        await answers.wait()
        raise DilocoError(Reason.MEMBERSHIP_UNAVAILABLE, "Redis does not answer")

    far.node.resources.membership.read_back = read_back  # type: ignore[method-assign]
    lease_store.names(far)
    lease_store.start(far)
    async with asyncio.timeout(30):
        await reads.wait()
    assert far.leadership.core.role is Role.LEADING
    lease.silent = True
    await until(lambda: not far.leadership.holds())
    promoting = asyncio.create_task(promote(far))
    await until(lambda: far.leadership.core.role is Role.FOLLOWING)
    answers.set()
    async with asyncio.timeout(30):
        answer = await promoting
    assert answer.claim.term - lease_store.server.term - TERM_GAP in range(SPREAD)
    assert far.leads
    assert far.leadership.core.is_forced
    assert far.identity.forced_term == answer.claim.term


@with_virtual_leases
async def test_a_forced_term_that_ends_before_it_begins_is_reported(
    lease_store: LeaseStoreFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The operator gets an error and can promote again."""
    monkeypatch.setattr(promotion, "_OUTCOME_TIMEOUT_S", 0.1)
    store = StoreInMemory()
    rounds(store)
    far, _ = lease_store.process("far", lease=SilentLease, store=store, run=RUN)
    leadership = far.leadership
    until_role = leadership.until

    async def overlooked(role: Role) -> None:
        """The process sees that it leads only once it does so in a later term."""
        await until_role(role)
        while role is Role.LEADING and leadership.core.term < TERM_GAP * 2:
            await leadership.changed()

    monkeypatch.setattr(leadership, "until", overlooked)
    lease_store.start(far)
    await until(lambda: "does not answer" in far.waits[1])
    promoting = asyncio.create_task(refused(far))
    await until(lambda: leadership.core.is_forced)
    term = leadership.core.term + TERM_GAP
    later = Claim(run_id=RUN.run_id, term=term, leader_id="other").signed_with(KEY)
    leadership.on_claim(later, "127.0.0.1:1")
    async with asyncio.timeout(30):
        assert await promoting is Reason.NOT_LEADING
        answer = await promote(far, "again")
    assert answer.claim.term > term
    assert far.leads


@pytest.mark.asyncio
async def test_a_status_request_delivers_the_callers_claim() -> None:
    claim = Claim(run_id="run", term=TERM_GAP, leader_id="far")
    heard: list[Claim] = []
    board = Switchboard(on_claim=heard.append)
    request = pb.GetStatusRequest(claim=claim.to_proto())
    await AdminService(board).GetStatus(request, cast("Any", None))
    assert heard == [claim]
