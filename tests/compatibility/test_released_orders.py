"""A release's block shuffles, grown sources and learned group values continue."""

import pytest

from tests.compatibility.record_orders import count_after, next_samples
from tests.compatibility.versions import recorded, releases_from, unpack


@pytest.fixture(params=releases_from("0.8.0"))
def readings(request, tmp_path) -> dict:
    return unpack(recorded(request.param) / "orders.tar.xz", tmp_path)


@pytest.mark.asyncio
async def test_it_continues_with_the_samples_that_its_release_takes(readings, tmp_path):
    assert await next_samples(tmp_path) == readings["continued"]


def test_its_checkpoint_restores_the_value_that_the_optimizer_has_learned(readings, tmp_path):
    assert count_after(tmp_path / "counting", 2) == readings["count"] + 2
