"""Large ranges cross a long link to their shard on several connections."""

import contextlib
from collections import defaultdict

import pytest

from decoupled_diloco.layout import TensorSpec, ranges_of
from decoupled_diloco.rpc.channel import open_channel
from decoupled_diloco.rpc.range_updates import range_request
from decoupled_diloco.rpc.stripes import STRIPE_CHUNK_BYTES
from decoupled_diloco.v1.synchronizer_pb2 import UpdateHeader
from decoupled_diloco.values.versions import SLAB, DigestKind, copy_digest
from diloco_fleet.chaos.network.proxy import Proxies
from learner_client.sync import striped_watch
from learner_client.sync.routes import Routes
from learner_client.transport import GrpcTransport
from tests.support.synchronizer import shard_kit

pytestmark = [pytest.mark.asyncio, pytest.mark.integration]

RUN = shard_kit.settings_for(num_fragments=2, codec_up="fp32")


@pytest.fixture(autouse=True)
def _large_ranges(monkeypatch):
    tensors = [TensorSpec(name=x, shape=(20 * SLAB + 3,), dtype="float32") for x in "ab"]
    monkeypatch.setattr(shard_kit, "TENSORS", tensors)


@contextlib.asynccontextmanager
async def far_from_the_shards(path):
    """Yields a fleet, and the proxies of the bulk connections to each shard."""
    links = defaultdict(list)

    def opener(address, purpose, security):
        link = proxies.link(purpose, address)
        link.delay(0.015)
        if purpose == "bulk":
            links[address].append(link)
        return open_channel(link.address, purpose, security)

    with Proxies() as proxies:
        async with (
            shard_kit.scripted(path, 2, RUN) as fleet,
            contextlib.aclosing(GrpcTransport(fleet.replica.address)) as leader,
            contextlib.aclosing(
                Routes("a", leader, lambda x: GrpcTransport(x, opener=opener))
            ) as fleet.routes,
        ):
            yield fleet, links


async def fetched_digest(fleet):
    version = fleet.engine.updates.version(1)
    request = range_request("a", 1, 0, None, version)
    header = UpdateHeader(shard_addresses=fleet.replica.addresses)
    updates = await fleet.routes.fetch(header, request, ranges_of(fleet.layout, 1, 2))
    whole = b"".join(x.vectors()[0].buffers.codes for x in updates)
    return copy_digest(memoryview(whole), DigestKind.XXH3)


async def test_ranges_are_striped_both_ways_and_keep_their_bits(tmp_path):
    async with shard_kit.scripted(tmp_path / "plain", 1, RUN) as plain:
        await plain.round()
        expected = plain.digests()
    async with far_from_the_shards(tmp_path / "far") as (fleet, links):
        await fleet.round()
        assert fleet.digests() == expected
        assert await fetched_digest(fleet) == expected[1]
        for view in fleet.engine.deps.shards.views:
            states = [x.state() for x in links[view.address]]
            assert sum(x.bytes_up > STRIPE_CHUNK_BYTES for x in states) > 1
            assert sum(x.bytes_down > STRIPE_CHUNK_BYTES for x in states) > 1
            assert view.num_relayed == 0


async def test_fetch_that_loses_a_stripe_repeats_on_the_direct_route(tmp_path, monkeypatch):
    lost = []

    async def lose(chunks, limit_s):
        lost.append(chunks)

    monkeypatch.setattr(striped_watch, "_take", lose)
    async with far_from_the_shards(tmp_path) as (fleet, links):
        assert await fetched_digest(fleet) == fleet.digests()[1]
        assert len(lost) == 2
        assert all(main.state().bytes_down > 40 * SLAB for main, *_ in links.values())
