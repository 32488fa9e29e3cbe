"""A site's learners train through a relay, and lose nothing when it fails."""

import asyncio

import numpy as np
import pytest

from benchmarks.harness.polling import until
from decoupled_diloco.errors import DilocoError, Reason
from decoupled_diloco.kernels import Sum
from decoupled_diloco.rpc.channel import open_channel
from decoupled_diloco.security.identity import Role, relay_id
from decoupled_diloco.v1 import synchronizer_pb2 as pb
from decoupled_diloco.v1 import synchronizer_pb2_grpc
from diloco_fleet.relay import relay
from diloco_fleet.relay.process import run_relay
from diloco_fleet.relay.session import Session
from learner_client.sync.routes import Routes
from synchronizer_server.fragments.merger import Merger
from synchronizer_server.settings import ServerSettings
from tests.support.synchronizer.fake_learner import refusal
from tests.support.synchronizer.relay_kit import SITE, site_fleet, site_settings
from tests.support.synchronizer.shard_kit import NUM_FRAGMENTS, Model
from tests.support.tiers import for_release
from tests.support.tls_files import Authority

pytestmark = [pytest.mark.asyncio, pytest.mark.integration]

NUM_PARAMETERS = sum(x.numel() for x in Model().parameters())
EXACT = {"codec_up": "fp32", "codec_down": "fp32", "outer_optimizer": "nesterov"}
"""Flattening rounds its factors, which would magnify a difference in a sum's last bit."""
IMPATIENT = {"push_floor_s": 0.2, "heartbeat_interval_s": 0.2}


async def weights_after(path, run, count=NUM_FRAGMENTS, **options):
    async with site_fleet(path, run, **options) as fleet:
        await fleet.rounds(count)
        return fleet.weights(), fleet.site.num_sums


def assert_same_steps(weights, expected):
    """Rounding in another order changes a weight by far less than its outer steps of 0.01."""
    np.testing.assert_allclose(weights, expected, rtol=0, atol=2e-6)


@pytest.mark.parametrize(
    "merging",
    [
        {"merge": "rescaled"},
        *for_release(
            {"merge": "rda"}, {"merge": "average", "weighting": "tokens"}, {"granularity": "row"}
        ),
    ],
    ids=["rescaled", "rda", "average-by-tokens", "rows"],
)
async def test_an_exact_sum_merges_like_its_pushes(tmp_path, merging):
    run = site_settings(**EXACT, **merging)
    direct, _ = await weights_after(tmp_path / "direct", run, num_relays=0)
    relayed, num_sums = await weights_after(tmp_path / "relayed", run)
    assert num_sums == NUM_FRAGMENTS
    assert_same_steps(relayed, direct)


@pytest.mark.release
async def test_no_bit_depends_on_the_numbers_of_shards_and_relays(tmp_path):
    found = []
    for shards, relays in (1, 1), (1, 2), (3, 1), (3, 2):
        options = {"num_shards": shards, "num_relays": relays}
        found.append(
            await weights_after(tmp_path / f"{shards}-{relays}", site_settings(), **options)
        )
    assert {(x.tobytes(), num_sums) for x, num_sums in found} == {
        (found[0][0].tobytes(), NUM_FRAGMENTS)
    }


@pytest.mark.parametrize("num_shards", [pytest.param(1, marks=pytest.mark.release), 2])
async def test_the_link_carries_one_learners_bytes_also_for_a_join(tmp_path, num_shards):
    run = site_settings(num_learners=4, codec_up="int4", codec_down="int4", startup_wait_s=0.0)
    async with site_fleet(tmp_path, run, num_shards=num_shards) as fleet:
        await fleet.rounds(NUM_FRAGMENTS)
        await fleet.join("east-2")
        site, totals = fleet.site, fleet.replica.engine.totals
        await until(lambda: site.bytes_down >= totals.bytes_down["east-0"])
        assert site.bytes_up == totals.bytes_up["east-0"] > 0
        assert site.bytes_down == totals.bytes_down["east-0"]
        assert 0.5 < site.bytes_down / NUM_PARAMETERS < 0.6
        assert len(fleet.digests()) == NUM_FRAGMENTS


@pytest.mark.parametrize("num_shards", [1, pytest.param(2, marks=pytest.mark.release)])
async def test_a_relay_keeps_nothing_of_an_earlier_run(tmp_path, num_shards):
    run = site_settings(codec_up="int4", codec_down="int4", retained_updates=1)
    async with site_fleet(tmp_path / "pilot", run, num_shards=num_shards) as fleet:
        await fleet.rounds(2 * NUM_FRAGMENTS)
        fleet.models.clear()
        while fleet.learners:
            await fleet.learners.pop().aclose()
        hub = fleet.replica
        await hub.stop_synchronizer()
        hub.path = tmp_path / "real"
        for number in list(hub.shards):
            await hub.stop_shard(number)
            hub.start_shard(number)
        hub.start_synchronizer()
        await hub.serves()
        for name in ("east-0", "east-1", "east-2"):
            await fleet.join(name)
        await fleet.relayed()
        await fleet.rounds(NUM_FRAGMENTS)
        (link,) = fleet.site.relays.values()
        report = link.info
        await until(
            lambda: link.info is not report and link.info.bytes_copied > 0.5 * NUM_PARAMETERS
        )
        assert fleet.site.bytes_down < 0.6 * NUM_PARAMETERS


async def test_a_relay_that_comes_late_fetches_only_updates(tmp_path):
    async with site_fleet(tmp_path, num_relays=0) as fleet:
        await fleet.rounds(1)
        fleet.start_relay()
        await fleet.relayed()
        await fleet.rounds(NUM_FRAGMENTS)
        (link,) = fleet.site.relays.values()
        await until(lambda: link.info.bytes_copied > 0.3 * NUM_PARAMETERS)
        assert link.info.bytes_copied < 0.6 * NUM_PARAMETERS
        assert fleet.site.num_sums == NUM_FRAGMENTS


@pytest.mark.parametrize("num_shards", [pytest.param(1, marks=pytest.mark.release), 2])
@pytest.mark.parametrize("moment", ["_sum", "_send"], ids=["holding pushes", "sending their sum"])
async def test_a_round_outlives_its_relay(tmp_path, monkeypatch, moment, num_shards):
    expected, _ = await weights_after(tmp_path / "direct", site_settings(**EXACT), num_relays=0)
    async with site_fleet(
        tmp_path / "relayed", site_settings(**EXACT), num_shards=num_shards
    ) as fleet:
        await fleet.rounds(1)
        with monkeypatch.context() as patch:
            if moment == "_sum":
                patch.setattr(Session, "_sum", lambda *_: fleet.relays[0].cancel())
            else:
                upload = Routes.upload

                async def dying(self, header, *rest):
                    if header.learner_id != relay_id(SITE):
                        return await upload(self, header, *rest)
                    await until(lambda: any(x.key.learner_id == relay_id(SITE) for x in pending))
                    return fleet.relays[0].cancel()

                pending = fleet.replica.engine.pending_pushes
                patch.setattr(Routes, "upload", dying)
            await fleet.rounds(1)
        await fleet.stop_relays()
        fleet.start_relay()
        await fleet.relayed()
        await fleet.rounds(1)
        assert fleet.site.num_sums == 2
        assert [x.status.pushes for x in fleet.learners] == [{"ACCEPTED": 3}] * 3
        assert_same_steps(fleet.weights(), expected)


async def test_learners_go_around_a_frozen_relay_and_return(tmp_path, monkeypatch):
    thawed, messages = asyncio.Event(), Session.messages

    async def freezing(self):
        async for message in messages(self):
            await thawed.wait()
            yield message

    monkeypatch.setattr(Session, "messages", freezing)
    thawed.set()
    async with site_fleet(tmp_path, site_settings(**IMPATIENT)) as fleet:
        await fleet.rounds(2)  # Time limits follow the pace once that is known.
        thawed.clear()
        num_sums = fleet.site.num_sums
        await fleet.rounds(2)
        assert (fleet.site.num_sums, fleet.site.is_relayed) == (num_sums, False)
        thawed.set()
        await fleet.relayed()
        await fleet.rounds(1)
        assert fleet.site.num_sums == num_sums + 1
        assert [x.status.pushes for x in fleet.learners] == [{"ACCEPTED": 5}] * 3


async def test_learners_that_cannot_reach_their_relay_push_directly(tmp_path):
    async with site_fleet(tmp_path, num_relays=0) as fleet:
        fleet.start_relay(advertise="relay.invalid:50071")  # Without TLS, no learner may dial it.
        await fleet.relayed()
        await fleet.rounds(2)
        assert fleet.site.num_sums == 0
        assert [x.status.pushes for x in fleet.learners] == [{"ACCEPTED": 2}] * 3


async def test_a_bad_push_is_refused_and_its_neighbours_are_summed(tmp_path):
    run, names = site_settings(num_learners=4), ("hub", "east-0", "east-1", "east-2")
    async with site_fleet(tmp_path, run, names=names) as fleet:
        for weight in fleet.models[-1].weights:
            weight.data[..., 0] = float("nan")
        fleet.step()
        await until(lambda: fleet.replica.committed and fleet.learners[-1].status.pushes)
        assert fleet.learners[-1].status.pushes == {"NON_FINITE": 1}
        assert fleet.site.num_sums == 1
        assert np.isfinite(fleet.replica.engine.updates.published(1)).all()


async def test_a_sum_that_is_longer_than_its_pushes_is_not_merged(tmp_path, monkeypatch, caplog):
    expected, _ = await weights_after(tmp_path / "direct", site_settings(**EXACT), num_relays=0)
    site_sum = Merger.site_sum
    monkeypatch.setattr(Merger, "site_sum", lambda *x: Sum(site_sum(*x).dense(), scale=10.0))
    weights, num_sums = await weights_after(tmp_path / "relayed", site_settings(**EXACT))
    assert num_sums == 0
    assert_same_steps(weights, expected)
    assert caplog.text.count(f"a sum of site {SITE} failed") == 1


async def test_an_optimizer_that_corrects_each_push_gets_each_push(tmp_path):
    async with site_fleet(tmp_path, site_settings(outer_optimizer="heloco")) as fleet:
        await fleet.rounds(2)
        totals = fleet.replica.engine.totals
        assert fleet.site.num_sums == 0
        assert fleet.site.bytes_up == totals.bytes_up["east-0"] + totals.bytes_up["east-1"]


async def test_a_damaged_copy_never_reaches_a_learner(tmp_path, monkeypatch, caplog):
    applied = relay._applied

    def damaging(whole, delta):
        values = np.frombuffer(whole.payload, np.float32).copy()
        values[7] += 1
        return applied(relay.Update.full(whole.fragment, whole.result, values), delta)

    run = site_settings(num_learners=4, startup_wait_s=0.0)
    async with site_fleet(tmp_path, run, names=("hub", "east-0")) as fleet:
        first, second = Model(), Model()
        for model in first, second:
            model.train_a_step(0)  # With the run's first weights, it would fetch no whole copy.
        await fleet.join("east-1", first)
        monkeypatch.setattr(relay, "_applied", damaging)
        await fleet.rounds(1)
        await fleet.join("east-2", second)
        assert len(fleet.digests()) == NUM_FRAGMENTS
        assert "is damaged" in caplog.text
        assert not any(x.status.num_digest_mismatches for x in fleet.learners)


async def test_with_tls_a_relay_speaks_only_for_its_own_site(tmp_path):
    authority = Authority(tmp_path)

    def files(principal):
        role, name = principal.split("/")
        cert, key = authority.write(authority.pair(Role(role), name), f"{role}-{name}")
        return {"tls_cert": cert, "tls_key": key, "tls_ca": authority.ca}

    async with site_fleet(tmp_path / "store", num_shards=2, tls=files) as fleet:
        await fleet.rounds(2)
        assert fleet.site.num_sums == 2

        async def error_of(security, call):
            async with open_channel(fleet.replica.address, "test", security) as channel:
                return (
                    await refusal(call(synchronizer_pb2_grpc.SynchronizerServiceStub(channel)))
                ).reason

        def push_as(name):
            header = pb.PushHeader(kind=pb.PUSH_KIND_RANGE, learner_id=name)
            return lambda stub: stub.Push(iter([pb.PushRequest(header=header)]))

        def attach(stub):
            hello = pb.RelayHello(site=SITE, advertise="127.0.0.1:1")
            return stub.Relay(iter([pb.RelayRequest(hello=hello)])).read()

        def join(stub):
            return stub.Join(pb.JoinRequest(learner_id="east-0"))

        west, learner = authority.security(Role.RELAY, "west"), authority.learner("east-9")
        with pytest.raises(DilocoError, match="the certificate is that of relay/west"):
            await run_relay(ServerSettings(**files("relay/west")), SITE, [fleet.replica.address])
        assert await error_of(west, attach) is Reason.IDENTITY_MISMATCH
        assert await error_of(west, push_as(relay_id(SITE))) is Reason.IDENTITY_MISMATCH
        assert await error_of(west, push_as("east-0")) is Reason.IDENTITY_MISMATCH
        assert await error_of(west, join) is Reason.PERMISSION_DENIED
        assert await error_of(learner, attach) is Reason.PERMISSION_DENIED
        assert await error_of(learner, push_as(relay_id(SITE))) is Reason.IDENTITY_MISMATCH


async def test_a_site_needs_a_name_that_a_certificate_can_hold(tmp_path):
    async with site_fleet(tmp_path, num_relays=0, names=()) as fleet:
        with pytest.raises(DilocoError, match="site is 'eu west'"):
            fleet.replica.learner(Model(), "a", _environ={"DILOCO_SITE": "eu west"})
