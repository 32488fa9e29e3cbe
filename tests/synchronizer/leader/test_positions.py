"""The position of each data shard reaches the store and the standbys, and survives bad files."""

import dataclasses

import pytest

from benchmarks.harness.polling import until
from decoupled_diloco.errors import DilocoError, Reason
from decoupled_diloco.storage.store_format import seal
from decoupled_diloco.v1 import synchronizer_pb2 as pb
from synchronizer_server.store.positions import Positions, ShardPosition
from tests.support.synchronizer.fake_learner import serving
from tests.support.synchronizer.replication_kit import Lineage, Standby, leading

LARGE = Positions(1, {x: ShardPosition(7, bytes(100_000), b"places") for x in range(3)})


@pytest.mark.asyncio
async def test_a_standby_stores_the_positions_and_each_later_version():
    async with leading(lineage := Lineage()) as led:
        led.leader.send_file(LARGE)
        async with Standby().following(led.address) as standby:
            await standby.has(lineage)
            assert standby.store.read_positions() == LARGE
            led.leader.send_file(later := dataclasses.replace(LARGE, shards={}))
            await until(lambda: standby.store.read_positions() == later)
            assert not standby.errors


@pytest.mark.asyncio
@pytest.mark.parametrize(("restored_term", "is_kept"), [(1, True), (2, False)])
async def test_positions_from_before_a_restore_are_void(restored_term, is_kept):
    async with serving() as fleet:
        fleet.store.keep_positions(LARGE)
        fleet.engine.positions.load(restored_term)
        joined = (await fleet.learner("a")).joined
        assert (joined.HasField("loaders"), joined.local_step) == (is_kept, 7 * is_kept)


@pytest.mark.asyncio
async def test_a_failing_store_stops_nothing_and_is_tried_again(monkeypatch, caplog):
    def fail(*_):
        raise DilocoError(Reason.STORAGE_FAILED, "bad disk")

    async with serving() as fleet:
        await fleet.seeded("a")
        positions = fleet.engine.positions
        with monkeypatch.context() as patch:
            patch.setattr(fleet.store, "read_positions", fail)
            patch.setattr(fleet.store, "keep_positions", fail)
            positions.load(0)
            positions.keep("a", pb.LoaderRecord(starts=b"starts", places=b"places"))
            await positions.flush(60)
        assert caplog.text.count("bad disk") == 2
        await positions.flush(60)
        assert fleet.store.read_positions().shards == {0: ShardPosition(0, b"starts", b"places")}


@pytest.mark.parametrize("shards", [3, [[0, 1, ""]], [[0, -1, "", ""]], [[0, 1, "a", 5]]])
def test_malformed_positions_are_damage(shards):
    with pytest.raises(DilocoError) as caught:
        Positions.decode(seal({"format": 1, "term": 1, "shards": shards}))
    assert caught.value.reason is Reason.STORE_CORRUPT
