"""An update in a packed codec uses zstd only on links where that saves time."""

import numpy as np
import pytest

from decoupled_diloco.codecs import get_codec
from tests.support.synchronizer.fake_learner import make_settings, serving

pytestmark = [
    pytest.mark.asyncio,
    pytest.mark.parametrize(("bytes_per_s", "is_slow"), [(1e6, True), (1e10, False)]),
]

CODEC = "bf16+zstd"


def is_compressed(payload_bytes, num_elements):
    return payload_bytes < get_codec(CODEC).payload_bounds(num_elements)[1]


async def test_updates_are_compressed_only_on_a_slow_link(bytes_per_s, is_slow):
    async with serving(settings=make_settings(num_learners=1, codec_down=CODEC)) as fleet:
        (a,) = await fleet.seeded("a")
        fleet.engine.codecs.observe("a", int(1000 * bytes_per_s), 1000.0)
        await a.turn(np.ones(a.num_elements(1), dtype=np.float32))
        await fleet.committed_is(1)
        update = fleet.engine.updates.newest_update(1)
        assert is_compressed(len(update.payload), update.num_elements) == is_slow
