"""A standby gets the departed learners only when they change, unless it is of release 0.8.0."""

import dataclasses

import pytest

from decoupled_diloco.protocol import PROTOCOL_VERSION
from synchronizer_server.core.records import LearnerTable
from synchronizer_server.replication.leader import Shipper
from synchronizer_server.replication.outbox import Shipment
from synchronizer_server.store.cut import Persisted
from synchronizer_server.store.record_json import record_from_json
from tests.support.synchronizer.inline_runner import InlineRunner
from tests.support.synchronizer.replication_kit import Lineage, Standby, claim_of, leading
from tests.support.synchronizer.store_scenario import departed

pytestmark = pytest.mark.asyncio

FIRST = departed("left-1", "left-2")
TABLES = [FIRST, FIRST, departed("left-1"), departed(), departed()]


def round_with(lineage: Lineage, table: LearnerTable) -> Persisted:
    lineage.record = lineage.record.parts[0] if lineage.record.parts else lineage.record
    persisted = lineage.round()
    lineage.record = lineage.record.with_departed(table)
    stored = dataclasses.replace(persisted.cut.stored, record=lineage.record)
    return dataclasses.replace(persisted, cut=dataclasses.replace(persisted.cut, stored=stored))


async def announced(protocol: int) -> list[tuple]:
    """Returns a record for each of the `TABLES`, with its message on one stream."""
    lineage = Lineage()
    shipper = Shipper(claim_of(1), InlineRunner(), lineage.whole, set(), protocol)
    sent = []
    for table in TABLES:
        shipment = Shipment(cut=round_with(lineage, table).cut, fragments=())
        sent += [(lineage.record, x.record) async for x in shipper.messages(shipment)]
    return sent


async def test_a_standby_stores_whole_records_while_the_departed_change() -> None:
    lineage = Lineage()
    async with leading(lineage) as led, Standby().following(led.address) as standby:
        for table in TABLES:
            led.send(round_with(lineage, table))
            await standby.has(lineage)
    assert not standby.errors


async def test_a_stream_carries_each_table_once() -> None:
    messages = [message for _, message in await announced(PROTOCOL_VERSION)]
    tables = [x.departed_json if x.HasField("departed_json") else None for x in messages]
    assert tables == [FIRST.text, None, TABLES[2].text, "", None]
    assert not any("left-1" in x.record_json for x in messages)


async def test_a_standby_of_the_previous_protocol_gets_every_learner_in_every_record() -> None:
    for record, message in await announced(2):
        assert not message.HasField("departed_json")
        assert record_from_json(message.record_json) == record
