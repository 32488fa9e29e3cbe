"""A standby is sent log entries where they are shorter than states, and recovers if they fail."""

import asyncio
import contextlib
import dataclasses
import threading
import weakref

import pytest

from benchmarks.harness.polling import until
from decoupled_diloco.errors import DilocoError, Reason
from decoupled_diloco.outer import OuterStep
from synchronizer_server.core.replication import ReplicationCore
from synchronizer_server.replication.leader import Shipper
from synchronizer_server.replication.messages import GRADIENT, TENSOR_NAMES, ProgressReporter
from synchronizer_server.replication.outbox import Outbox
from synchronizer_server.replication.staging import RecordStager
from tests.simulation.harness.machine import kind_of
from tests.simulation.harness.memory_volume import MemoryVolume
from tests.support.synchronizer.inline_runner import InlineRunner
from tests.support.synchronizer.replication_kit import (
    ADAM,
    LAYOUT,
    SETTINGS,
    Lineage,
    Scripted,
    Standby,
    assert_equal,
    bits,
    claim_of,
    leading,
    serve,
    store_with,
    stream_of,
)
from tests.support.synchronizer.store_in_memory import StoreInMemory

pytestmark = pytest.mark.asyncio

FRAGMENTS = range(LAYOUT.num_fragments)


@pytest.fixture
def received(monkeypatch):
    """The fragment and name of every tensor that a standby starts to receive."""
    names, tensor = [], RecordStager.tensor

    def recording(self, message):
        names.append((message.fragment, message.name))
        tensor(self, message)

    monkeypatch.setattr(RecordStager, "tensor", recording)
    return names


def without_checkpoints(**options):
    return Lineage(background=lambda _job: None, **options)


def states_of(*fragments):
    return [(fragment, name) for fragment in fragments for name in TENSOR_NAMES]


class CountedVolume(MemoryVolume):
    num_reads = 0

    def read(self, path):
        self.num_reads += kind_of(path) in {"entry", "checkpoint"}
        return super().read(path)


async def test_standby_that_keeps_up_gets_only_log_entries_and_fails_over_from_memory(received):
    lineage, volume = Lineage(), CountedVolume()
    standby = Standby(store_with(lineage, StoreInMemory(volume=volume)))
    async with leading(lineage) as led, standby.following(led.address):
        await until(lambda: led.heard.has_acked("standby-1", lineage.record))
        volume.num_reads = 0
        for _ in range(6):
            led.send(lineage.round())
            await until(lambda: led.heard.has_acked("standby-1", lineage.record))
    assert received == [(step % 3, GRADIENT) for step in range(1, 7)]
    record, states = standby.follower.hand_over()
    assert volume.num_reads == 0
    assert (record, bits(states)) == (lineage.record, bits(lineage.states))
    # The thread that decoded the last entry holds its result until it is scheduled again.
    await asyncio.get_running_loop().shutdown_default_executor()
    handed = weakref.ref(states[0])
    del states
    assert handed() is None, "only the new leader holds the model"
    assert_equal(standby.store, lineage)


@pytest.mark.parametrize("num_missed", [1, 6, 7])
async def test_standby_catches_up_by_entries_unless_states_are_smaller(num_missed, received):
    """Six bf16 gradients are as large as the three fp32 vectors of a state."""
    lineage = without_checkpoints()
    standby = Standby(store_with(lineage))
    lineage.round(3 * num_missed)
    async with leading(lineage) as led, standby.following(led.address):
        await standby.has(lineage)
    entries = [(fragment, GRADIENT) for fragment in FRAGMENTS for _ in range(num_missed)]
    assert received == (entries if num_missed <= 6 else states_of(*FRAGMENTS))
    assert standby.errors == []


async def test_second_moment_of_cgad_is_sent_with_the_states_that_have_one(received):
    lineage, standby, adam = Lineage(), Standby(), ADAM
    lineage.round(1, adam)
    async with leading(lineage) as led, standby.following(led.address):
        await standby.has(lineage)
        for _ in FRAGMENTS:
            led.send(lineage.round(1, adam))
            await standby.has(lineage)
    assert [fragment for fragment, name in received if name == "second_moment"] == [1]
    assert_equal(standby.store, lineage)


async def test_fresh_fragment_is_sent_without_its_zeros(received):
    lineage, standby = Lineage(is_fresh=True), Standby()
    lineage.round()
    async with leading(lineage) as led, standby.following(led.address):
        await standby.has(lineage)
    assert received == [(0, "published"), *states_of(1), (2, "published")]


@pytest.mark.parametrize("is_empty", [False, True], ids=["entries", "states"])
async def test_catch_up_is_complete_although_the_leader_goes_on_and_prunes(is_empty):
    lineage = Lineage(checkpoint_every=4, num_retained=1)
    lineage.round(12)
    standby = Standby() if is_empty else Standby(store_with(lineage))
    held = {} if is_empty else dict(enumerate(lineage.record.versions))
    lineage.round(3)
    shipped, run = lineage.fork(), stream_of(lineage)[0]
    shipment = Outbox("standby-1", held, behind=True).take(lineage.whole().cut)
    shipper = Shipper(claim_of(1), InlineRunner(), lineage.whole, set())
    messages = shipper.messages(shipment)
    sent, files = [await anext(messages)], set(lineage.files())
    lineage.round(30)
    sent += [message async for message in messages]
    assert (GRADIENT in {x.tensor.name for x in sent}) != is_empty
    async with serve(Scripted([run, *sent])) as address, standby.following(address):
        await standby.has(shipped)
    del shipment
    lineage.round(3)
    assert not files & set(lineage.files()), "only the shipment kept them"


async def test_standby_whose_entry_gives_another_result_asks_for_the_state(received):
    lineage = without_checkpoints()
    wrong = lineage.fork()
    wrong.states[1] = dataclasses.replace(wrong.states[1], momentum=wrong.states[1].residual)
    standby = Standby(store_with(wrong))
    lineage.round(3)
    async with leading(lineage) as led, standby.following(led.address):
        await standby.has(lineage)
        assert received[-5:] == [(0, GRADIENT), *states_of(1), (2, GRADIENT)]
        assert [error.reason for error in standby.errors] == [Reason.DIGEST_MISMATCH]
        assert standby.follower._states.unusable == set()


async def test_standby_that_cannot_read_the_base_of_an_entry_asks_for_the_state():
    """A failed write leaves the state in memory ahead of the store, which is then read."""

    class FailingOnce(StoreInMemory):
        def install(self, record, *args):
            if record.global_step == 1 and not standby.errors:
                self.damage(1)
                raise DilocoError(Reason.STORAGE_FAILED, "the disk failed")
            super().install(record, *args)

    lineage = without_checkpoints()
    standby = Standby(store_with(lineage, FailingOnce()))
    lineage.round()
    async with leading(lineage) as led, standby.following(led.address):
        await standby.has(lineage)
    assert [x.reason for x in standby.errors] == [Reason.STORAGE_FAILED, Reason.DIGEST_MISMATCH]


@pytest.mark.parametrize("global_step", [1, 4], ids=["while planning", "while sending"])
async def test_leader_with_a_damaged_log_sends_the_state_from_memory(global_step, received):
    lineage = without_checkpoints()
    standby = Standby(store_with(lineage))
    lineage.round(6)
    (entry,) = (
        path for x, path in lineage.files().items() if x.position.global_step == global_step
    )
    entry.unlink()
    async with leading(lineage) as led, standby.following(led.address):
        await standby.has(lineage)
    assert [error.reason for error in standby.errors] == [Reason.UNAVAILABLE]
    assert received[-5:] == [*states_of(1), (2, GRADIENT), (2, GRADIENT)]


async def test_entry_that_is_applied_after_its_stream_ended_changes_nothing(monkeypatch):
    lineage, volume = Lineage(), CountedVolume()
    standby, before = Standby(store_with(lineage, StoreInMemory(volume=volume))), lineage.fork()
    lineage.round()
    is_applying, may_finish, apply = threading.Event(), threading.Event(), OuterStep.apply

    def slowly(self, state):
        is_applying.set()
        may_finish.wait(20)
        return apply(self, state)

    await standby.follower.load()
    monkeypatch.setattr(OuterStep, "apply", slowly)
    async with leading(lineage) as led, standby.following(led.address):
        await until(is_applying.is_set)
    may_finish.set()
    await asyncio.get_running_loop().shutdown_default_executor()
    volume.num_reads = 0
    record, states = standby.follower.hand_over()
    assert (record, bits(states), volume.num_reads) == (before.record, bits(before.states), 0)


async def test_standby_reports_progress_for_a_bounded_time_while_its_disk_hangs():
    settings = dataclasses.replace(SETTINGS, lease_timeout_s=0.2)
    lineage, is_repaired = Lineage(), threading.Event()

    class Hanging(StoreInMemory):
        def install(self, *args):
            is_repaired.wait(20)
            super().install(*args)

    standby = Standby(Hanging(), settings=settings)
    async with leading(lineage, settings=settings) as led, standby.following(led.address):
        num_bytes = 12 * sum(x.num_elements for x in LAYOUT.fragments)
        await until(lambda: led.heard.progress.count(num_bytes) >= 4)
        await until(lambda: standby.follower._progress._credit_s == 0)
        assert led.heard.progress.count(num_bytes) <= 9, "3.7 MB earn 0.37 s"
        assert led.heard.log == [("connected", "standby-1")]
        is_repaired.set()
        await standby.has(lineage)


@pytest.mark.parametrize(
    ("persist_s", "is_kept"), [(8.0, True), (60.0, False)], ids=["large record", "hung disk"]
)
@pytest.mark.parametrize("is_queued", [False, True], ids=["alone", "behind another record"])
async def test_progress_reports_keep_a_busy_standby_in_sync(
    persist_s, is_kept, is_queued, monkeypatch
):
    """A record of 100 MB may take ten seconds, although the timeout is one."""
    core = ReplicationCore(
        mode="one", store_id="leader", ack_timeout_s=1.0, position=0,
        published=0,
    )  # fmt: skip
    core.begin(lease_held=True, now=0.0)
    core.on_connected("standby", lease_held=True, now=0.0)
    core.on_acked("standby", 0, lease_held=True, now=0.0)
    for members in ({"leader"}, {"leader", "standby"}):
        core.on_written(frozenset(members), True, lease_held=True, now=0.0)
    core.on_persisted(1, lease_held=True, now=0.0)
    progress, now = ProgressReporter(), 0.0
    for num_bytes in [100] * is_queued + [100_000_000]:
        progress.received(num_bytes)
        progress.completed()
    if is_queued:
        progress.acknowledged()

    async def sleep(seconds):
        nonlocal now
        now += seconds
        if now >= persist_s:
            raise TimeoutError

    async def report(num_bytes):
        core.on_progressed("standby", num_bytes, now=now)

    with monkeypatch.context() as patched, contextlib.suppress(TimeoutError):
        patched.setattr(asyncio, "sleep", sleep)
        await progress.run(report, 1.0)
    assert ("standby" in core._wanted(now)) == is_kept
