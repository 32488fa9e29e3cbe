"""A synchronizer without a standby loses a shard."""

import shutil

import pytest

from decoupled_diloco.errors import DilocoError, Reason
from tests.support.synchronizer.fake_learner import until
from tests.support.synchronizer.shard_kit import NUM_FRAGMENTS, running, training

pytestmark = pytest.mark.asyncio


async def undisturbed(path, num_rounds):
    async with running(path / "plain", 1) as replica, training(replica) as fleet:
        await fleet.rounds(num_rounds)
        return fleet.digests()


def waits_of(replica):
    return {x.reason: x.detail for x, _ in replica.engine.core.waits(replica.engine.deps.clock())}


async def test_restarted_shard_continues_from_its_log(tmp_path):
    async with running(tmp_path / "store", 3) as replica, training(replica) as fleet:
        await fleet.rounds(2 * NUM_FRAGMENTS + 1)
        await replica.stop_shard(1)
        await until(lambda: "shard 1 at" in waits_of(replica).get("shards", ""))
        replica.start_shard(1)
        await replica.serves()
        await fleet.rounds(NUM_FRAGMENTS)
        assert fleet.digests() == await undisturbed(tmp_path, 3 * NUM_FRAGMENTS + 1)


async def test_training_goes_on_and_no_learner_is_blamed_while_a_shard_is_down(tmp_path):
    async with running(tmp_path, 2) as replica, training(replica) as fleet:
        await fleet.rounds(1)
        await replica.stop_shard(0)
        await until(lambda: "shards" in waits_of(replica))
        await fleet.step_until(lambda: fleet.learners[0].local_step > 50)
        assert replica.committed == 1
        assert [sum(x.status.pushes.values()) for x in fleet.learners] == [1, 1]
        replica.start_shard(0)
        await fleet.step_until(lambda: replica.committed > 1 + NUM_FRAGMENTS)


async def test_empty_volume_is_store_lost_with_the_remedy(tmp_path):
    async with running(tmp_path, 2) as replica, training(replica) as fleet:
        await fleet.rounds(2)
        await replica.stop_shard(1)
        shutil.rmtree(replica.store_of(1))
        replica.start_shard(1)
        with pytest.raises(DilocoError, match=r"shard 1 .* store is empty.*snapshot") as caught:
            await replica.serving
        assert caught.value.reason is Reason.STORE_LOST
