"""Release 0.8.0 makes and serves five calls inside Watch, and gets the same answers."""

import asyncio
from contextlib import aclosing

import grpc
import pytest

from decoupled_diloco.compat import watch
from decoupled_diloco.errors import DilocoError, Reason
from decoupled_diloco.rpc.range_updates import range_request
from decoupled_diloco.v1 import synchronizer_pb2 as pb
from learner_client.transport.grpc import GrpcTransport
from tests.support.synchronizer.shard_kit import scripted

pytestmark = pytest.mark.asyncio


class Recorder:
    """A servicer that notes which method gets which request."""

    def __getattr__(self, name):
        async def unary(request, _context):
            self.got = name, request
            return getattr(pb, f"{name}Response")()

        async def stream(request, _context):
            self.got = name, request
            yield pb.WatchResponse()

        return stream if name in {"FetchRange", "OpenStripe"} else unary


@pytest.mark.parametrize(
    ("fields", "name", "kept"),
    [
        ({}, "OfferStripes", {}),
        ({"asks_for_stripes": True}, "OfferStripes", {}),
        ({"asks_for_seed": True}, "GetSeedProgress", {}),
        ({}, "LendCut", {"reader_id": 7, "ends_cut": True, "held": [{"fragment": 2}]}),
        ({}, "FetchRange", {"range": {"shard": 1}, "transfer_id": 5, "max_chunk_bytes": 9}),
        ({}, "OpenStripe", {"stripe": 3, "transfer_id": 5, "incarnation": {"number": 4}}),
    ],
)
async def test_a_request_of_the_release_reaches_the_method_of_its_call(fields, name, kept):
    service = Recorder()
    request = pb.WatchRequest(watcher_id="a", fetch={}, **fields, **kept)
    assert len([x async for x in watch.serve(service, request, None)]) == 1
    assert service.got == (name, getattr(pb, f"{name}Request")(watcher_id="a", **kept))


async def redirect(_self, continuation, details, request):
    """Sends every call but Watch to a method that no server has, as if that were the release."""
    if not details.method.endswith(b"/Watch"):
        details = details._replace(method=details.method + b"Later")
    return await continuation(details, request)


class Calls(grpc.aio.UnaryUnaryClientInterceptor):
    intercept_unary_unary = redirect


class Streams(grpc.aio.UnaryStreamClientInterceptor):
    intercept_unary_stream = redirect


async def answers(transport, version):
    fetch = range_request("reader", 0, 0, None, version)
    async with aclosing(transport):
        return await asyncio.gather(
            transport.offer_stripes(pb.OfferStripesRequest(watcher_id="reader")),
            transport.get_seed_progress(pb.GetSeedProgressRequest(watcher_id="reader")),
            versions_of(transport.lend_cut(pb.LendCutRequest(watcher_id="reader", reader_id=1))),
            payload_of(transport.fetch_range(fetch)),
        )


async def versions_of(call):
    return list((await call).cut.versions)


async def payload_of(responses):
    return b"".join([bytes(x.chunk.data) async for x in responses])


async def test_a_server_without_the_calls_is_asked_through_watch(tmp_path):
    def opener(address, *_):
        return grpc.aio.insecure_channel(address, interceptors=[Calls(), Streams()])

    async with scripted(tmp_path, 2) as fleet:
        address, version = fleet.replica.address, fleet.engine.updates.version(0)
        direct = await answers(GrpcTransport(address), version)
        assert await answers(GrpcTransport(address, opener=opener), version) == direct
    offer, _, versions, payload = direct
    assert offer.stripe_offer.max_connections > 1
    assert versions
    assert payload


async def test_a_refusal_inside_watch_keeps_its_reason_and_logs_no_error(tmp_path, caplog):
    async with scripted(tmp_path, 2) as fleet:
        request = pb.WatchRequest(watcher_id="a", fetch={}, range={"fragment": 999})
        for address in (fleet.replica.address, fleet.replica.addresses[0]):
            async with aclosing(GrpcTransport(address)) as transport:
                with pytest.raises(DilocoError) as caught:
                    await payload_of(transport.watch(request))
            assert caught.value.reason is Reason.UNKNOWN_FRAGMENT
    assert "an RPC failed" not in caplog.text
