"""The leader keeps the log entries that a standby lacks, within a bound and no longer."""

from __future__ import annotations

import dataclasses

import pytest

from decoupled_diloco.errors import DilocoError
from decoupled_diloco.outer import GatedAdam
from decoupled_diloco.rpc.wire import held_to
from synchronizer_server.replication.trail import LogTrail
from tests.support.synchronizer.replication_kit import Lineage, hello, leading, raw_stream


def checkpointing():
    return Lineage(checkpoint_every=1, num_retained=1)


def steps_in(trail, fragment=0):
    return [file.global_step for file in trail.files(fragment)]


@pytest.mark.parametrize(("adam", "most"), [(None, 6), (GatedAdam.at(2, 0.5, 0.8), 8)])
def test_entries_stay_up_to_the_size_of_the_state(adam, most):
    """These gradients are bf16, and the optimizer has three or four fp32 vectors."""
    lineage, trail = checkpointing(), LogTrail()
    for _ in range(30):
        trail.add(lineage.round(1, adam), acked=-1)
    assert steps_in(trail) == list(range(33 - 3 * most, 31, 3))
    cut = lineage.whole().cut
    assert [cut.entry(x).result.global_step for x in trail.files(0)] == steps_in(trail)


def test_acknowledged_entries_are_removed_unless_a_shipment_reads_them():
    lineage, trail = checkpointing(), LogTrail()
    for _ in range(12):
        trail.add(lineage.round(), acked=-1)
    shipment, oldest = trail.copy(), trail.files(0)[0]
    for _ in range(6):
        trail.add(lineage.round(), acked=12)
    assert steps_in(trail) == [15, 18]
    assert lineage.whole().cut.entry(oldest).result.global_step == 3
    del shipment
    with pytest.raises(DilocoError, match="is missing"):
        lineage.round().cut.entry(oldest)


def test_a_version_without_an_entry_ends_the_trail_of_its_fragment():
    lineage, trail = checkpointing(), LogTrail()
    for _ in range(5):
        trail.add(lineage.round(), acked=-1)
    trail.add(dataclasses.replace(lineage.round(), entries={}), acked=-1)
    assert (steps_in(trail, 0), steps_in(trail, 1)) == ([], [1, 4])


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
