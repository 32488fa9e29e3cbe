"""The ranks of an island share one certificate, and each has its own TLS connections."""

import asyncio
import contextlib

import grpc
import pytest

from benchmarks.harness.polling import until
from decoupled_diloco.errors import Reason
from decoupled_diloco.rpc.channel import open_channel
from decoupled_diloco.rpc.range_updates import range_request
from decoupled_diloco.security.identity import Role
from decoupled_diloco.v1 import synchronizer_pb2 as pb
from decoupled_diloco.v1.synchronizer_pb2_grpc import SynchronizerServiceStub
from decoupled_diloco.values.versions import SLAB
from synchronizer_server.rpc.access import HEAVY
from synchronizer_server.rpc.limits import BURST_S, STREAMS_PER_RANK
from synchronizer_server.settings import ServerSettings
from tests.support.synchronizer.fake_learner import refusal
from tests.support.synchronizer.guarded_kit import guarded
from tests.support.synchronizer.relay_kit import site_fleet
from tests.support.synchronizer.shard_kit import running
from tests.support.tls_files import Authority

pytestmark = pytest.mark.asyncio

NUM_RANKS = 64


@pytest.fixture
def files(tmp_path):
    authority = Authority(tmp_path)

    def of(principal):
        role, name = principal.split("/")
        cert, key = authority.write(authority.pair(Role(role), name), f"{role}-{name}")
        return {"tls_cert": cert, "tls_key": key, "tls_ca": authority.ca}

    return of


@contextlib.asynccontextmanager
async def connections(address, files, count):
    security = ServerSettings(**files).security()
    async with contextlib.AsyncExitStack() as stack:
        channels = (open_channel(address, f"rank-{x}", security) for x in range(count))
        yield [await stack.enter_async_context(x) for x in channels]


async def assert_admits(channels, most):
    """Opens more streams than ``most``, which stay open because their requests never come."""
    watch = "/decoupled_diloco.v1.SynchronizerService/Watch"
    calls = [channels[x % len(channels)].stream_stream(watch)() for x in range(most + 8)]
    await until(lambda: sum(x.done() for x in calls) >= 8)
    late = channels[0].stream_stream(watch)()
    assert (await refusal(late.read())).reason is Reason.TOO_MANY_STREAMS
    codes = [await x.code() for x in calls if x.done()]
    assert codes == [grpc.StatusCode.RESOURCE_EXHAUSTED] * 8


@pytest.mark.integration
async def test_leader_shard_and_relay_take_64_ranks_and_still_have_a_limit(tmp_path, files):
    async with site_fleet(tmp_path / "store", num_shards=2, names=["hub"], tls=files) as fleet:
        replica, site = fleet.replica, fleet.site
        assert replica.engine.fragments.max_parts == 128
        assert site.max_parts == 64, "one relay takes that many parts for each of two shards"
        (relay,) = site.relays.values()
        for address in (replica.address, replica.addresses[0], relay.address):
            async with connections(address, files("learner/island"), NUM_RANKS) as channels:
                await assert_admits(channels, 16 + STREAMS_PER_RANK * 128)


@pytest.mark.parametrize(
    ("given", "principal", "most", "max_parts"),
    [(None, "viewer/eyes", 64, 128), (64, "learner/a", 64, 12), (100, "viewer/eyes", 100, 21)],
)
async def test_other_roles_and_a_given_limit_get_no_more(
    tmp_path, files, *, given, principal, most, max_parts
):
    own = files("synchronizer/hub")
    async with (
        running(tmp_path / "store", 0, max_peer_streams=given, **own) as replica,
        connections(replica.address, files(principal), 2) as channels,
    ):
        assert replica.settings.max_parts == max_parts
        await assert_admits(channels, most)


async def test_64_ranks_fetch_from_a_leader_at_once_without_delay(tmp_path, files):
    async with site_fleet(tmp_path / "store", num_relays=0, names=["a"], tls=files) as fleet:
        replica = fleet.replica
        assert replica.engine.fragments.max_parts >= NUM_RANKS
        fetch = range_request("a", 0, 0, None, replica.engine.updates.version(0))
        fetch.range.stop = SLAB

        async def fetched(channel):
            responses = SynchronizerServiceStub(channel).FetchRange(fetch)
            return sum([len(x.chunk.data) async for x in responses])

        async with connections(replica.address, files("learner/a"), NUM_RANKS) as channels:
            assert await asyncio.gather(*map(fetched, channels)) == [4 * SLAB] * NUM_RANKS
        assert not replica.server.node.resources.refusals.calls


@pytest.mark.parametrize(
    ("request_", "is_delayed"),
    [
        (pb.FetchRangeRequest(range={"stop": SLAB}), False),
        (pb.FetchRangeRequest(range={"shard": 1}), True),
        (pb.WatchRequest(range={"stop": SLAB}), False),
        (pb.WatchRequest(asks_for_stripes=True), False),
        (pb.WatchRequest(range={"shard": 1}), True),
        (pb.WatchRequest(), True),
    ],
)
async def test_only_the_calls_of_ranks_count_as_one_message(monkeypatch, request_, is_delayed):
    per_s, delays = 10.0, []
    async with guarded(peer_message_rate=per_s) as served:
        served.limits._clock = lambda: 0.0
        monkeypatch.setattr(served.refusals, "delayed", lambda *x: delays.append(x))
        for _ in range(int(per_s * BURST_S / HEAVY) + 1):
            call = getattr(served.stub, request_.DESCRIPTOR.name.removesuffix("Request"))(request_)
            reading = asyncio.ensure_future(call.read())
            await until(lambda x=reading: x.done() or delays)
            reading.cancel()
    assert bool(delays) == is_delayed
