"""Ranges, the copies of a standby and recoveries cross a long link on several connections."""

import asyncio
import contextlib
from collections import Counter, defaultdict

import pytest
import torch

from benchmarks.harness.polling import until
from decoupled_diloco.errors import DilocoError, Reason
from decoupled_diloco.layout import TensorSpec, ranges_of
from decoupled_diloco.rpc import extra_connections
from decoupled_diloco.rpc.channel import open_channel
from decoupled_diloco.rpc.range_updates import range_request
from decoupled_diloco.rpc.stripes import (
    STRIPE_CHUNK_BYTES,
    Collector,
)
from decoupled_diloco.v1.synchronizer_pb2 import OfferStripesResponse, StripeOffer, UpdateHeader
from decoupled_diloco.values.versions import SLAB, DigestKind, copy_digest
from diloco_fleet.chaos.network.proxy import Proxies, Way
from learner_client.sync.routes import Routes
from learner_client.transport.grpc import GrpcTransport
from tests.simulation.harness.rpc import stream_of
from tests.support.synchronizer import shard_kit
from tests.support.synchronizer.redis_server import running_redis
from tests.support.tls_files import Authority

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
        for view in fleet.engine.shards.views:
            for way in Way:
                carried = [link.ways[way].num_bytes for link in links[view.address]]
                assert sum(count > STRIPE_CHUNK_BYTES for count in carried) > 1
            assert view.num_relayed == 0


async def test_fetch_that_loses_a_stripe_repeats_on_the_direct_route(tmp_path, monkeypatch):
    lost = set()

    async def lose(stripes, number, messages):
        await anext(messages)
        lost.add(stripes)
        await read(stripes, number, stream_of([]))

    read = Collector.read
    monkeypatch.setattr(Collector, "read", lose)
    async with far_from_the_shards(tmp_path) as (fleet, links):
        assert await fetched_digest(fleet) == fleet.digests()[1]
        assert len(lost) == 2
        assert all(main.ways[Way.DOWN].num_bytes > 40 * SLAB for main, *_ in links.values())


@pytest.mark.parametrize("is_offered", [True, False])
async def test_ranges_through_the_leader_are_striped_if_it_offers_that(
    tmp_path, monkeypatch, is_offered
):
    links = []

    def opener(address, purpose, security):
        links.append(proxies.link(purpose, address))
        links[-1].delay(0.015)
        return open_channel(links[-1].address, purpose, security)

    def hidden(address):
        raise DilocoError(Reason.UNAVAILABLE, f"{address} is hidden")

    offer = StripeOffer(max_connections=8 if is_offered else 1)
    monkeypatch.setattr(
        "synchronizer_server.leader.watching.OFFER", OfferStripesResponse(stripe_offer=offer)
    )
    with Proxies() as proxies:
        async with shard_kit.scripted(tmp_path, 2, RUN) as fleet:
            leader = GrpcTransport(fleet.replica.address, opener=opener, connections=3)
            fleet.routes = Routes("a", leader, hidden)
            async with contextlib.aclosing(leader), contextlib.aclosing(fleet.routes):
                await fleet.round()
                assert await fetched_digest(fleet) == fleet.digests()[1]
            assert [x.num_relayed for x in fleet.engine.shards.views] == [2, 2]
        for way in Way:
            used = [x for x in links if x.ways[way].num_bytes > STRIPE_CHUNK_BYTES]
            assert len(used) == (3 if is_offered else 1)


@pytest.fixture
def striped(monkeypatch):
    """Makes every link count as long, and counts the bytes on stripes by their type of message."""
    counts = Counter()
    take = Collector.take

    async def counting(stripes, number, kind, limit_s):
        message = await take(stripes, number, kind, limit_s)
        counts[kind.__name__] += len(message.chunk.data)
        return message

    monkeypatch.setattr(Collector, "take", counting)
    monkeypatch.setattr(extra_connections, "connections_for", lambda _: 3)
    return counts


def drifting():
    """Returns a large model, and an optimizer whose steps move it and leave its momentum alone."""
    model = torch.nn.Linear(1, 10 * SLAB)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.001, momentum=1.0)
    model(torch.ones(1)).square().sum().backward()
    optimizer.step()
    optimizer.zero_grad(set_to_none=False)
    return model, optimizer


async def train_until(optimizer, condition):
    """Steps rarely, because a step blocks the event loop that the hub runs in."""
    waiting = asyncio.create_task(until(condition))
    while not waiting.done():
        optimizer.step()
        await asyncio.wait([waiting], timeout=0.3)
    waiting.result()


@pytest.mark.redis
@pytest.mark.parametrize(
    ("num_shards", "kind"),
    [pytest.param(1, "ReplicateResponse", marks=pytest.mark.release), (2, "ReadResponse")],
)
async def test_a_standby_copies_over_stripes_under_tls(
    tmp_path, monkeypatch, striped, num_shards, kind
):
    if num_shards == 1:  # A probe would get no stripes, but the handshake has offered them.
        monkeypatch.setattr("synchronizer_server.leader.watching.OFFER", StripeOffer())
    (key := tmp_path / "key").write_text("a key of sixteen bytes")
    run = shard_kit.settings_for(
        num_learners=1, quorum=1, num_fragments=2, codec_up="fp32", lease_timeout_s=3.0
    )
    authority = Authority(tmp_path)
    own = authority.server()
    shared = {"tls_cert": own.cert, "tls_key": own.key, "tls_ca": authority.ca, "key_file": key}
    async with contextlib.AsyncExitStack() as stack:
        shared["redis"] = f"redis://{stack.enter_context(running_redis(tmp_path)).address}"
        leader = await stack.enter_async_context(
            shard_kit.running(tmp_path / "a", num_shards, run, peers="127.0.0.1:9", **shared)
        )
        standby = await stack.enter_async_context(
            shard_kit.running(
                tmp_path / "b", num_shards, run, waits=False, peers=leader.address, **shared
            )
        )
        model, optimizer = drifting()
        options = {"optimizer": optimizer, "tokens_per_step": 1, "security": authority.learner("a")}
        async with leader.learner(model, "a", **options):
            await train_until(optimizer, lambda: leader.committed and striped[kind] > 20 * SLAB)
        await until(lambda: not standby.server.node.why_not_ready())
        committed = leader.committed
        await leader.stop_synchronizer()
        await standby.serves()
        assert standby.committed >= committed


@pytest.mark.release
@pytest.mark.parametrize("admits_stripes", [True, False])
async def test_a_recovery_is_striped_both_ways(tmp_path, monkeypatch, striped, admits_stripes):
    if not admits_stripes:
        monkeypatch.setattr("synchronizer_server.service.synchronizer.MAX_STRIPES", 0)
    trained, given = drifting()
    new = torch.nn.Linear(1, 10 * SLAB)
    taken = torch.optim.SGD(new.parameters(), lr=0.001, momentum=1.0)
    run = shard_kit.settings_for(
        num_learners=1, quorum=1, num_fragments=2, codec_up="fp32", data_mode="leases"
    )
    async with contextlib.AsyncExitStack() as stack:
        hub = await stack.enter_async_context(shard_kit.running(tmp_path, 1, run))
        donor = await stack.enter_async_context(
            hub.learner(trained, "a", optimizer=given, tokens_per_step=1)
        )
        await train_until(given, lambda: donor.global_step > 0)
        recipient = hub.learner(new, "b", optimizer=taken, recover="peer", tokens_per_step=1)
        joining = asyncio.create_task(stack.enter_async_context(recipient))
        await train_until(given, joining.done)
        await joining
    states = (x.state_dict()["state"] for x in (given, taken))
    torch.testing.assert_close(*states, rtol=0, atol=0)
    assert striped["RecoverResponse"] > 0
    assert (striped["RecoverRequest"] > 0) == admits_stripes
