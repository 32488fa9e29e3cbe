"""The leader keeps the log entries that a standby lacks, within a bound and no longer."""

import pytest

from decoupled_diloco.rpc.wire import held_to
from decoupled_diloco.storage.range_files import Position
from tests.support.synchronizer.replication_kit import ADAM, Lineage, hello, leading, raw_stream


def checkpointing():
    """A store whose standby is absent, and that needs hardly any entries itself."""
    lineage = Lineage(checkpoint_every=1, num_retained=1)
    lineage._store.log_limit = 1
    return lineage


def steps_in(lineage):
    entries = (file for file in lineage.files() if file.is_entry and file.fragment == 0)
    return sorted(file.position.global_step for file in entries)


@pytest.mark.parametrize(("adam", "most"), [(None, 6), (ADAM, 8)])
def test_entries_stay_up_to_the_size_of_the_state(adam, most):
    """These gradients are bf16, and the optimizer has three or four fp32 vectors."""
    lineage = checkpointing()
    lineage.round(30, adam)
    assert steps_in(lineage) == list(range(33 - 3 * most, 31, 3))


def test_acknowledged_entries_are_removed_unless_a_shipment_reads_them():
    lineage = checkpointing()
    cut = lineage.round(12).cut
    shipment = cut.log.entries_since(cut.target(0), Position(1, 0), 1 << 30)
    del cut
    lineage._store.log_limit = 0
    lineage.round(6)
    assert steps_in(lineage) == [3, 6, 9, 12, 15, 18]
    del shipment
    lineage.round(3)
    assert steps_in(lineage) == [18, 21]


def test_no_entries_lead_across_a_version_without_one():
    lineage = checkpointing()
    lineage.round(5)
    rolled_back = lineage.fork()
    cut = rolled_back.round(3).cut
    assert not cut.log.entries_since(cut.target(0), Position(1, 0), 1 << 30)
    assert cut.log.entries_since(cut.target(0), Position(1, 3), 1 << 30)


@pytest.mark.asyncio
async def test_returning_standby_gets_entries_across_checkpoints():
    lineage = checkpointing()
    held = held_to(dict(enumerate(lineage.record.versions)))
    greeting = hello(held=held)
    async with leading(lineage) as led:
        for _ in range(12):
            led.send(lineage.round())
        async with raw_stream(led.address, greeting) as call:
            assert (await call.read()).HasField("run")
            assert (await call.read()).record.num_tensors == 12
