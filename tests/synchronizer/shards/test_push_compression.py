"""A learner skips zstd only once the leader has measured its link as fast."""

import pytest

from decoupled_diloco.codecs import get_codec
from learner_client.sync.pusher import Pusher
from synchronizer_server.fragments.auto_codecs import AutoCodecs
from tests.support.synchronizer.shard_kit import running, settings_for, training

pytestmark = [pytest.mark.asyncio, pytest.mark.integration]

CODEC = get_codec("int4+zstd")


@pytest.mark.parametrize("num_shards", [1, 2])
@pytest.mark.parametrize(
    ("measured", "compresses"),
    [((10**7, 0.01), False), ((10**7, 0.2), True), ((10**3, 0.0), True)],
    ids=["fast", "slow", "too few bytes to tell"],
)
async def test_the_leader_decides(tmp_path, monkeypatch, num_shards, measured, compresses):
    found, observe, deliver = set(), AutoCodecs.observe, Pusher.deliver

    def record(pusher, header, payload, *rest):
        if header.global_step:
            is_compressed = len(payload) < CODEC.planned_bytes(header.encoding.num_elements)
            found.add((header.global_step, is_compressed))
        return deliver(pusher, header, payload, *rest)

    monkeypatch.setattr(Pusher, "deliver", record)
    monkeypatch.setattr(AutoCodecs, "observe", lambda *x: observe(*x[:2], *measured))
    run = settings_for(codec_up=CODEC.name)
    async with running(tmp_path, num_shards, run) as replica, training(replica) as fleet:
        await fleet.rounds(2)
    assert found == {(1, True), (2, compresses)}
