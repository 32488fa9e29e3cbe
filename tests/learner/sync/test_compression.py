"""A packed codec uses zstd only on links where that saves time, in both directions."""

from __future__ import annotations

import dataclasses

import numpy as np
import pytest

from decoupled_diloco.codecs import get_codec
from learner_client import Runtime
from tests.support.learner import learner_kit
from tests.support.learner.scripted_synchronizer import ScriptedSynchronizer, until
from tests.support.synchronizer.fake_learner import make_settings, serving

pytestmark = [
    pytest.mark.asyncio,
    pytest.mark.parametrize(("bytes_per_s", "is_slow"), [(1e6, True), (1e10, False)]),
]

CODEC = "bf16+zstd"


def is_compressed(payload_bytes, num_elements):
    return payload_bytes < get_codec(CODEC).payload_bounds(num_elements)[1]


async def test_pushes_are_compressed_only_on_a_slow_link(bytes_per_s, is_slow):
    now = 0.0

    class Timed(ScriptedSynchronizer):
        def _answer(self, header, stager):
            nonlocal now
            now += header.encoding.payload_bytes / bytes_per_s
            return super()._answer(header, stager)

    service = Timed(learner_kit.make_settings(codec_up=CODEC))
    model = learner_kit.make_model()
    runtime = dataclasses.replace(Runtime.scripted(1), clock=lambda: now)
    async with learner_kit.make_learner(service, model, runtime=runtime) as learner:
        for step in (1, 2):
            learner_kit.train(model)
            learner.step(num_tokens=1)
            service.pull(learner_kit.NAME, step, step)
            await until(lambda step=step: learner.status.pushes.get("ACCEPTED") == step)
    sent = [x.header.encoding for x in service.pushes]
    assert [is_compressed(x.payload_bytes, x.num_elements) for x in sent] == [True, is_slow]


async def test_updates_are_compressed_only_on_a_slow_link(bytes_per_s, is_slow):
    async with serving(settings=make_settings(num_learners=1, codec_down=CODEC)) as fleet:
        (a,) = await fleet.seeded("a")
        fleet.engine.rounds.codecs.observe("a", int(1000 * bytes_per_s), 1000.0)
        await a.turn(np.ones(a.num_elements(1), dtype=np.float32))
        await fleet.committed_is(1)
        update = fleet.engine.updates.newest_update(1)
        assert is_compressed(len(update.payload), update.num_elements) == is_slow
