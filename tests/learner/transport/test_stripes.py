"""Large payloads cross a long link on several connections, and survive the loss of extra ones."""

import asyncio
import contextlib
import functools
import math

import numpy as np
import pytest
import torch

from benchmarks.harness.polling import until
from decoupled_diloco.codecs import get_codec
from decoupled_diloco.errors import Reason, UsageError
from decoupled_diloco.layout import TensorSpec
from decoupled_diloco.rpc.channel import open_channel
from decoupled_diloco.rpc.extra_connections import (
    connections_for,
)
from decoupled_diloco.rpc.stripes import MAX_STRIPES, STRIPE_CHUNK_BYTES, Collector
from decoupled_diloco.v1 import synchronizer_pb2 as pb
from diloco_fleet.chaos.network.proxy import ProxiedLink, Proxies, Way
from learner_client import Learner
from learner_client.model.vector_file import FiledVector, values_of
from learner_client.sync import striped_push, striped_watch
from learner_client.sync.observer import Observer
from learner_client.sync.push_messages import send
from learner_client.transport.grpc import GrpcTransport
from learner_client.transport.leaders import LeaderSearch
from synchronizer_server.leader import watching
from tests.support.synchronizer import fake_learner
from tests.support.synchronizer.fake_learner import (
    ACCEPTED,
    DROPPED,
    PATIENCE_S,
    REFUSED,
    RESUME,
    chunk_at,
    make_settings,
    refusal,
    serving,
)

SIZE = 3_000_001
PAYLOAD_BYTES = 4 * SIZE
FIRST = np.random.default_rng(0).standard_normal(SIZE, np.float32)
GRADIENT = np.random.default_rng(1).standard_normal(SIZE, np.float32)


@pytest.fixture(autouse=True)
def _large_fragments(monkeypatch):
    tensors = [TensorSpec(name=name, shape=(SIZE,), dtype="float32") for name in "ab"]
    monkeypatch.setattr(fake_learner, "TENSORS", tensors)


@pytest.fixture(autouse=True)
def _patient_stripes(monkeypatch):
    """A stripe is given up only where a test asks for it, and never because the machine is busy."""
    monkeypatch.setattr("decoupled_diloco.rpc.stripes._CONNECT_S", PATIENCE_S)
    for module in (striped_push, striped_watch):
        monkeypatch.setattr(module, "PATIENCE_S", PATIENCE_S)


class Rig:
    """One learner whose every connection has its own proxy: control, bulk, then the extra ones."""

    def __init__(self, fleet, learner, proxies, connections, delay_s):
        self.fleet, self.learner, self.links = fleet, learner, []

        def opener(_address, purpose, security):
            self.links.append(link := proxies.link(purpose, fleet.address))
            link.delay(delay_s)
            return open_channel(link.address, purpose, security)

        self.transport = GrpcTransport(fleet.address, opener=opener, connections=connections)
        self.search = LeaderSearch(fleet.address, name="observer", connect=lambda _: self.transport)
        self.observer = Observer(self.search, fleet.layout, fleet.settings)

    def carried(self, way):
        """Bytes that each bulk connection has carried."""
        return [link.ways[Way(way)].num_bytes for link in self.links[1:]]

    async def send(self, header, payload, offset=0, **options):
        return await send(
            self.transport, header, payload, offset, max_stripes=MAX_STRIPES, **options
        )

    async def seed(self):
        payload = bytes(get_codec("fp32").encode(FIRST))
        for fragment in range(2):
            header = self.learner.header(
                payload, kind=pb.PUSH_KIND_SEED, fragment=fragment, encoding={"num_elements": SIZE}
            )
            assert (await self.send(header, payload)).outcome == ACCEPTED
        await until(lambda: self.fleet.engine.core.state.seeded)

    async def pulled(self):
        """Returns the header and payload that answer the next pull."""
        await self.learner.step()
        pull, payload = await self.learner.expect("pull"), bytes(get_codec("fp32").encode(GRADIENT))
        return self.learner.header_for(pull, payload), payload

    async def check_merged(self, header):
        await self.fleet.committed_is(header.global_step)
        published = self.fleet.engine.updates.published(header.fragment)
        np.testing.assert_allclose(published, FIRST - GRADIENT, atol=0.05)

    def check_held(self, published):
        for fragment, vector in enumerate(published.vectors):
            assert np.array_equal(
                values_of(vector).numpy(), self.fleet.engine.updates.published(fragment)
            )


@contextlib.asynccontextmanager
async def seeded(connections=3, delay_s=0.0):
    settings = make_settings(
        num_learners=1,
        quorum=1,
        num_fragments=2,
        overlap=1,
        strategy="balanced",
        codec_up="fp32",
        codec_down="bf16",  # An update must be large enough for stripes.
    )
    with Proxies() as proxies:
        async with serving(settings=settings) as fleet, asyncio.timeout(2 * PATIENCE_S):
            rig = Rig(fleet, await fleet.learner("a"), proxies, connections, delay_s)
            async with contextlib.aclosing(rig.transport):
                await rig.seed()
                yield rig


def stripe_of(header, payload, offsets, **changes):
    """The messages of a hand-made stream of a striped push."""
    first = pb.PushRequest(header=header)
    first.header.MergeFrom(pb.PushHeader(**{"transfer_id": 7, **changes}))
    return [first, *(chunk_at(payload, at, STRIPE_CHUNK_BYTES) for at in offsets)]


@pytest.mark.parametrize(("round_trip_s", "number"), [(0.019, 1), (0.02, 2), (0.1, 8), (2.0, 8)])
def test_connections_grow_with_the_round_trip(round_trip_s, number):
    assert connections_for(round_trip_s) == number


@pytest.mark.parametrize(
    "given", [{"connections": 9}, {"connections": "4"}, {"_environ": {"DILOCO_CONNECTIONS": "-1"}}]
)
def test_an_invalid_number_of_connections_is_refused(given):
    with pytest.raises(UsageError, match="from 1 to 8"):
        Learner(torch.nn.Linear(2, 2), learner_id="a", address="127.0.0.1:1", **given)


@pytest.mark.asyncio
async def test_a_long_link_stripes_the_seed_a_push_and_ordered_updates(monkeypatch):
    # A busy machine inflates the first round trips. That would open a fourth connection, which
    # falls idle once the watch measures a shorter one.
    monkeypatch.setattr("decoupled_diloco.rpc.extra_connections.MAX_CONNECTIONS", 3)
    async with seeded(connections=0, delay_s=0.015) as rig:
        assert len(rig.links) >= 4
        async with contextlib.aclosing(rig.observer.follow()) as copies:
            rig.check_held(await anext(copies))
            assert min(rig.carried("down")) > PAYLOAD_BYTES / len(rig.links)
            header, payload = await rig.pulled()
            assert (await rig.send(header, payload, begins_small=True)).outcome == ACCEPTED
            await rig.check_merged(header)
            rig.check_held(await anext(copies))
        assert min(rig.carried("up")) > STRIPE_CHUNK_BYTES
        assert sum(rig.carried("down")) < 1.01 * 3 * PAYLOAD_BYTES


@pytest.mark.asyncio
async def test_an_observer_applies_updates_to_copies_in_a_file(tmp_path, monkeypatch):
    monkeypatch.setattr("learner_client.model.vector_file.MIN_FILED_BYTES", 0)
    async with seeded() as rig:
        observer = Observer(rig.search, rig.fleet.layout, rig.fleet.settings, scratch=tmp_path)
        rig.check_held(first := await observer.catch_up())
        before = [values_of(x) for x in first.vectors]
        header, payload = await rig.pulled()
        await rig.send(header, payload)
        await rig.check_merged(header)
        rig.check_held(second := await observer.catch_up())
    assert all(isinstance(x, FiledVector) for x in second.vectors)
    assert all(map(torch.equal, before, map(values_of, first.vectors)))


@pytest.mark.asyncio
async def test_a_learner_trains_over_the_connections_that_it_is_given():
    large = {"codec_up": "bf16", "codec_down": "bf16"}
    settings = make_settings(num_learners=1, quorum=1, num_fragments=2, overlap=1, **large)
    model, environ = torch.nn.Linear(1, SIZE), {"DILOCO_CONNECTIONS": "3"}
    with Proxies() as proxies:
        async with serving(settings=settings) as fleet, asyncio.timeout(2 * PATIENCE_S):
            link = proxies.link("learner", fleet.address)
            async with Learner(model, learner_id="a", address=link.address, _environ=environ) as a:
                while a.global_step < 2:
                    model.weight.data += 0.01
                    a.step(num_tokens=1)
                    await asyncio.sleep(0.02)
                assert link.num_accepted == 1 + 3
                assert not any(x.rest_left_s for x in a._session._search.transport.extras._opened)


@pytest.mark.asyncio
async def test_a_short_link_uses_one_connection(monkeypatch):
    monkeypatch.setattr("decoupled_diloco.rpc.extra_connections.LONG_ROUND_TRIP_S", 5.0)
    async with seeded(connections=0) as rig:
        rig.check_held(await rig.observer.catch_up())
        assert len(rig.links) == 2


@pytest.mark.asyncio
async def test_a_small_payload_is_sent_without_a_probe():
    async with contextlib.aclosing(GrpcTransport("127.0.0.1:1", connections=8)) as transport:
        transport.extras._probe = pytest.fail
        assert await transport.extras.choose(4 * 1024 * 1024 - 1) == []


@pytest.mark.asyncio
async def test_a_synchronizer_that_offers_no_stripes_gets_none(monkeypatch):
    monkeypatch.setattr(watching, "OFFER", pb.OfferStripesResponse())
    async with seeded(connections=8) as rig:
        rig.check_held(await rig.observer.catch_up())
        assert len(rig.links) == 2


@pytest.mark.parametrize("how", [ProxiedLink.reset, ProxiedLink.silence])
@pytest.mark.asyncio
async def test_a_push_survives_the_loss_of_an_extra_connection(how, monkeypatch):
    async with seeded() as rig:
        if how is ProxiedLink.silence:
            monkeypatch.setattr(striped_push, "PATIENCE_S", 0.1)
        header, payload = await rig.pulled()
        lost, before = rig.links[2], rig.carried("up")[1]
        extra = rig.transport.extras._opened[0]
        extra._rest_s = math.inf  # The usual rest may end before a busy machine has merged.
        lost.limit(200_000, Way.UP)
        pushing = asyncio.create_task(rig.send(header, payload))
        await until(lambda: lost.ways[Way.UP].num_bytes > before + 1000)
        how(lost)
        assert (await pushing).outcome == ACCEPTED
        await rig.check_merged(header)
        assert extra.rest_left_s > 0


@pytest.mark.parametrize("how", [ProxiedLink.reset, ProxiedLink.silence])
@pytest.mark.asyncio
async def test_an_update_survives_the_loss_of_an_extra_connection(how, monkeypatch):
    is_cut, take = asyncio.Event(), Collector.take

    async def take_after_the_cut(*arguments):
        await is_cut.wait()
        return await take(*arguments)

    monkeypatch.setattr(striped_watch, "PATIENCE_S", 0.2)
    async with seeded() as rig:
        monkeypatch.setattr(Collector, "take", take_after_the_cut)
        lost = rig.links[2]
        lost.limit(200_000, Way.DOWN)
        watching_ = asyncio.create_task(rig.observer.catch_up())
        await until(lambda: lost.ways[Way.DOWN].num_bytes > 10_000)
        how(lost)
        is_cut.set()
        rig.check_held(await watching_)


@pytest.mark.asyncio
async def test_a_broken_striped_push_resumes_at_its_first_gap():
    async with seeded() as rig:
        header, payload = await rig.pulled()
        offsets = [0, *range(2 * STRIPE_CHUNK_BYTES, len(payload), STRIPE_CHUNK_BYTES)]
        answer = await rig.learner.send_all(stripe_of(header, payload, offsets))
        assert (answer.outcome, answer.staged_bytes) == (RESUME, STRIPE_CHUNK_BYTES)
        header.offset_bytes = answer.staged_bytes
        gap = stripe_of(header, payload, [STRIPE_CHUNK_BYTES], transfer_id=0)
        assert (await rig.learner.send_all(gap)).outcome == ACCEPTED
        await rig.check_merged(header)


@pytest.mark.asyncio
async def test_a_corrupt_striped_push_is_refused():
    async with seeded() as rig:
        header, payload = await rig.pulled()
        answer = await rig.send(header, payload[:-1] + bytes([payload[-1] ^ 1]))
        assert (answer.outcome, answer.reason) == (REFUSED, Reason.CORRUPT)


@pytest.mark.asyncio
async def test_a_stripe_joins_only_its_own_learners_push(monkeypatch):
    async with seeded() as rig:
        header, payload = await rig.pulled()
        pushes = rig.fleet.engine.striped_pushes
        find = pushes.find
        monkeypatch.setattr(pushes, "find", lambda key, _limit_s: find(key, 0.05))
        main = rig.fleet.stub.Push()
        await main.write(stripe_of(header, payload, [])[0])
        await until(lambda: pushes._open)
        stripe = functools.partial(stripe_of, header, payload, kind=pb.PUSH_KIND_STRIPE)

        assert (await rig.learner.send_all(stripe([], transfer_id=8))).outcome == DROPPED
        error = await refusal(rig.learner.send_all(stripe([], learner_id="b")))
        assert error.reason is Reason.UNKNOWN_LEARNER
        everything = stripe(reversed(range(0, len(payload), STRIPE_CHUNK_BYTES)))
        assert (await rig.learner.send_all(everything)).outcome == ACCEPTED
        assert (await main).outcome == ACCEPTED
        await rig.check_merged(header)
        assert not pushes._open
        assert not pushes._waiting
