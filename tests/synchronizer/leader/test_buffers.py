"""Which offers of buffers are accepted, and that they reach store, snapshots and standby."""

import asyncio
import contextlib
import math

import pytest
import torch

from benchmarks.harness.polling import until
from decoupled_diloco.codecs import chunk_messages
from decoupled_diloco.errors import DilocoError, Reason
from decoupled_diloco.storage.buffer_sets import MAX_PAYLOAD_BYTES, BufferReceiver, BufferSet
from decoupled_diloco.storage.snapshots import SnapshotName
from decoupled_diloco.v1 import buffers_pb2 as pb
from decoupled_diloco.values.versions import digest_of
from learner_client.model.module_buffers import decode_buffers, encode_buffers
from synchronizer_server.store.base import Manifest
from synchronizer_server.store.disk import DiskStore
from tests.simulation.harness.memory_volume import MemoryVolume
from tests.support.synchronizer import store_scenario
from tests.support.synchronizer.fake_learner import PATIENCE_S, make_settings, refusal, serving
from tests.support.synchronizer.replication_kit import Lineage, Standby, leading
from tests.support.synchronizer.restoring import restore_snapshot
from tests.support.synchronizer.store_in_memory import StoreInMemory


def buffers(value: float, global_step: int, size: int = 2) -> BufferSet:
    tensors = {"mean": torch.full((size,), value), "mask": torch.tensor([0.0, -math.inf])}
    return encode_buffers(tensors, global_step)


def learned(value: float, global_step: int) -> BufferSet:
    tensors = {"code": torch.tensor([value]), "own": torch.tensor([value])}
    return encode_buffers(tensors, global_step, merged=["code"])


def values(held: BufferSet) -> tuple[float, float]:
    tensors, _ = decode_buffers(held)
    return tensors["code"].item(), tensors["own"].item()


async def fetched(learner, wait_s: float) -> tuple[float, float]:
    request = pb.FetchBuffersRequest(learner_id=learner.learner_id, merge_wait_seconds=wait_s)
    first, *rest = [x async for x in learner.fleet.stub.FetchBuffers(request, timeout=PATIENCE_S)]
    receiver = BufferReceiver(first.header)
    return values([receiver.add(x.chunk) for x in rest][-1])


async def offer(
    learner, offered: BufferSet, *, has_payload=True, header=None, is_last=False, num_tokens=0
):
    """Makes one call; returns whether the payload is needed."""
    first = pb.BufferOffer(
        learner_id=learner.learner_id,
        incarnation=learner.incarnation,
        buffers=header or offered.header(),
        is_last=is_last,
        has_payload=has_payload,
        num_tokens=num_tokens,
    )
    chunks = chunk_messages(pb.OfferBuffersRequest, offered.payload if has_payload else b"")
    requests = iter([pb.OfferBuffersRequest(header=first), *chunks])
    return (await learner.fleet.stub.OfferBuffers(requests, timeout=PATIENCE_S)).needs_payload


@contextlib.asynccontextmanager
async def at_step_nine(**options):
    """Two learners of a run of four fragments, whose buffers are of global step 4."""
    async with serving(**options) as fleet:
        a, b = await fleet.seeded("a", "b")
        fleet.engine.core.state.committed = 9
        await offer(a, buffers(1.0, 4))
        yield fleet.engine.buffers, a, b


@pytest.mark.asyncio
async def test_only_the_seeder_gives_the_first_set():
    async with serving() as fleet:
        seeder, other = await fleet.learner("a"), await fleet.learner("b")
        assert not await offer(other, buffers(2.0, 0), has_payload=False)
        await offer(seeder, buffers(1.0, 0))
        assert fleet.engine.buffers.current == buffers(1.0, 0)


@pytest.mark.asyncio
@pytest.mark.parametrize(
    ("value", "global_step", "is_last", "is_needed"),
    [
        (2.0, 8, False, True),
        (1.0, 8, False, False),  # unchanged
        (2.0, 7, False, False),  # of the same full sync
        (2.0, 7, True, True),
        (2.0, 4, True, False),  # the first offer for a step wins
        (2.0, 12, True, False),  # not committed
    ],
)
async def test_payload_is_needed_only_where_it_would_be_kept(
    value, global_step, is_last, is_needed
):
    async with at_step_nine() as (held, _, b):
        offered = buffers(value, global_step)
        assert await offer(b, offered, has_payload=False, is_last=is_last) is is_needed
        await offer(b, offered, is_last=is_last)
        assert held.current == (offered if is_needed else buffers(1.0, 4))


@pytest.mark.asyncio
async def test_confirmed_set_is_final_for_its_step():
    async with at_step_nine() as (held, a, b):
        confirmation = pb.BufferHeader(global_step=9)
        await offer(a, buffers(0.0, 9), has_payload=False, header=confirmation, is_last=True)
        await offer(b, buffers(2.0, 9), is_last=True)
        assert held.current == buffers(1.0, 9)


@pytest.mark.asyncio
async def test_set_from_rounds_that_were_given_up_is_replaced():
    async with at_step_nine() as (held, a, _):
        a.fleet.engine.core.state.committed = 2
        await offer(a, buffers(2.0, 2))
        assert held.current == buffers(2.0, 2)


@pytest.mark.asyncio
async def test_bad_offers_are_refused_and_change_nothing():
    def header(**changes) -> pb.BufferHeader:
        made = buffers(2.0, 8).header()
        made.MergeFrom(pb.BufferHeader(**changes))
        return made

    garbage = BufferSet(global_step=8, payload=b"no tensors", digest=digest_of(b"no tensors"))
    cases = [
        (Reason.NON_FINITE, buffers(math.nan, 8), None),
        (Reason.NON_FINITE, buffers(math.inf, 8), None),
        (Reason.MALFORMED, garbage, None),
        (Reason.CORRUPT, buffers(3.0, 8), header()),
        (Reason.TRUNCATED, buffers(2.0, 8), header(payload_bytes=10_000)),
        (Reason.OVERSIZED, buffers(2.0, 8), header(payload_bytes=MAX_PAYLOAD_BYTES + 1)),
    ]
    async with at_step_nine() as (held, a, _):
        for reason, offered, claimed in cases:
            assert (await refusal(offer(a, offered, header=claimed))).reason is reason
        await a.fleet.learner("a", request_id="second")
        assert (await refusal(offer(a, buffers(2.0, 8)))).reason is Reason.FENCED
        assert held.current == buffers(1.0, 4)
        assert not held.uploads


@pytest.mark.asyncio
async def test_set_that_cannot_be_stored_is_not_served_and_may_be_offered_again(monkeypatch):
    def no_room(_buffers):
        raise DilocoError(Reason.DISK_FULL, "no room")

    store = StoreInMemory()
    async with at_step_nine(store=store) as (held, a, _):
        with monkeypatch.context() as patch:
            patch.setattr(store, "keep_buffers", no_room)
            assert (await refusal(offer(a, buffers(2.0, 8)))).entry.retry
        assert held.current == buffers(1.0, 4)
        await offer(a, buffers(2.0, 8))
        assert held.current == store.read_buffers() == buffers(2.0, 8)


@pytest.mark.parametrize("at_snapshot", [buffers(1.0, 2), None])
@pytest.mark.parametrize("kind", ["memory", "disk"])
def test_restoring_a_snapshot_restores_its_buffers(tmp_path, kind, at_snapshot):
    store = DiskStore(MemoryVolume().root if kind == "memory" else tmp_path, store_scenario.RUN)
    with contextlib.closing(store):
        record = store_scenario.rounds(store, store_scenario.begin(store), 3)
        if at_snapshot is not None:
            store.keep_buffers(at_snapshot)
        name = SnapshotName(1, 3)
        store.pin(store.cut())
        manifest = Manifest(
            name=name, run_id=record.run_id, group=0, versions=(), participants={}, left_out={}
        )
        store.snapshots.keep(manifest, 1)
        store_scenario.rounds(store, record, 3)
        store.keep_buffers(buffers(2.0, 6))
        store.restore_snapshot(name)  # abandoned before a term began on it
        store_scenario.begin(store)
        assert store.read_buffers() == buffers(2.0, 6)
        restore_snapshot(store, "latest")
        assert store.read_buffers() == at_snapshot


@pytest.mark.parametrize("position", [10, -1])
def test_damaged_buffers_are_reported_with_their_file(tmp_path, position):
    with contextlib.closing(DiskStore(tmp_path, store_scenario.RUN)) as store:
        store.keep_buffers(buffers(1.0, 2))
        path = tmp_path / "group-000/buffers.bin"
        data = bytearray(path.read_bytes())
        data[position] ^= 1
        path.write_bytes(data)
        with pytest.raises(DilocoError, match=r"STORE_CORRUPT.*buffers\.bin"):
            store.read_buffers()


@pytest.mark.asyncio
async def test_standby_gets_the_set_before_its_first_record_and_every_later_one():
    lineage, large = Lineage(), buffers(2.0, 4, size=600_000)
    async with leading(lineage) as led:
        led.leader.send_file(buffers(1.0, 0))
        async with Standby().following(led.address) as standby:
            await standby.has(lineage)
            assert standby.store.read_buffers() == buffers(1.0, 0)
            led.leader.send_file(large)
            await until(lambda: standby.store.read_buffers() == large)
            assert not standby.errors


@pytest.mark.asyncio
async def test_merged_buffers_become_the_stored_mean_once_all_learners_have_offered():
    store = StoreInMemory()
    async with at_step_nine(store=store) as (held, a, b):
        await offer(a, learned(1.0, 8), num_tokens=1)
        await offer(a, learned(9.0, 8), num_tokens=1)  # repeated after a lost answer
        assert values(store.read_buffers()) == await fetched(a, 0) == (1.0, 1.0)
        waiting = asyncio.ensure_future(fetched(a, PATIENCE_S))
        await offer(b, learned(5.0, 9), num_tokens=3)
        assert await waiting == values(store.read_buffers()) == (4.0, 1.0)
        assert held.current.global_step == 8


@pytest.mark.asyncio
async def test_mean_that_was_served_does_not_change_for_a_late_offer():
    async with at_step_nine() as (_, a, b):
        await offer(a, learned(1.0, 9), num_tokens=1, is_last=True)
        assert await fetched(a, 0.01) == (1.0, 1.0)
        await offer(b, learned(5.0, 9), num_tokens=1, is_last=True)
        assert await fetched(b, PATIENCE_S) == (1.0, 1.0)


@pytest.mark.asyncio
@pytest.mark.parametrize("kind", ["unmerged", "quarantined", "unchanged"])
async def test_offer_that_adds_nothing_ends_the_wait_for_it(kind):
    async with at_step_nine() as (_, a, b):
        await offer(a, learned(1.0, 8), num_tokens=1)
        if kind == "quarantined":
            roster = a.fleet.engine.core.state.roster
            roster.leave_out(roster.find("b"), "LOSS_DIVERGED")
        offered = learned(1.0 if kind == "unchanged" else 5.0, 8)
        await offer(b, offered, num_tokens=int(kind != "unmerged"))
        assert await fetched(a, 2 * PATIENCE_S) == (1.0, 1.0)


@pytest.mark.asyncio
async def test_non_finite_offer_does_not_spoil_a_mean():
    async with at_step_nine() as (_, a, b):
        await offer(a, learned(1.0, 8), num_tokens=1)
        error = await refusal(offer(b, learned(math.nan, 8), num_tokens=1))
        assert error.reason is Reason.NON_FINITE
        assert await fetched(a, 0.01) == (1.0, 1.0)


@pytest.mark.asyncio
async def test_final_mean_holds_no_earlier_offer_of_the_same_full_sync():
    async with at_step_nine(settings=make_settings(total_global_steps=9)) as (_, a, b):
        await offer(a, learned(100.0, 8), num_tokens=1)
        await offer(b, learned(1.0, 9), num_tokens=1, is_last=True)
        await offer(a, learned(3.0, 9), num_tokens=1, is_last=True)
        assert await fetched(a, PATIENCE_S) == (2.0, 1.0)
