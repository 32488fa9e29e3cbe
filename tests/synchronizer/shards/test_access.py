"""Who may call a shard, and what it makes of invalid messages."""

import asyncio
import random

import pytest

from benchmarks.harness.polling import PATIENCE_S, until
from decoupled_diloco.errors import Reason, UsageError
from decoupled_diloco.rpc.channel import open_channel
from decoupled_diloco.rpc.range_updates import range_request
from decoupled_diloco.security.credentials import PLAINTEXT
from decoupled_diloco.security.identity import Role
from decoupled_diloco.v1 import (
    shard_pb2,
    shard_pb2_grpc,
    synchronizer_pb2_grpc,
)
from decoupled_diloco.v1 import synchronizer_pb2 as pb
from diloco_fleet.local.plan import free_ports
from synchronizer_server.node.shard import ShardProcess
from synchronizer_server.settings import ServerSettings
from synchronizer_server.shards.group import Shards
from tests.support.fuzz.calls import OK, exchange
from tests.support.fuzz.leader import errors_logged
from tests.support.fuzz.mutate import Mutator
from tests.support.fuzz.sequences import METHODS
from tests.support.messages import raises
from tests.support.synchronizer.fake_learner import (
    ACCEPTED,
    REFUSED,
    RESUME,
    chunk_at,
    refusal,
    serving,
)
from tests.support.synchronizer.shard_kit import running, scripted, settings_for, training
from tests.support.tls_files import Authority

pytestmark = pytest.mark.asyncio

CHUNK_BYTES = 1 << 18


def range_messages(header, part, offset=0):
    own = pb.PushHeader(
        kind=pb.PUSH_KIND_RANGE, learner_id=header.learner_id, incarnation=header.incarnation,
        global_step=header.global_step, fragment=header.fragment, encoding=part.encoding,
        shard=part.shard, offset_bytes=offset,
    )  # fmt: skip
    payload = bytes(part.payload)
    chunks = (chunk_at(payload, at, CHUNK_BYTES) for at in range(offset, len(payload), CHUNK_BYTES))
    return [pb.PushRequest(header=own), *chunks]


def announce(fleet, header, ranges):
    """Sends the header. Its call spans all steps of a test, so it has a longer limit than they."""
    header.ranges.extend(x.encoding for x in ranges.parts)
    requests = iter([pb.PushRequest(header=header)])
    return asyncio.ensure_future(fleet.stub.Push(requests, timeout=PATIENCE_S))


async def send(part, messages):
    async with open_channel(part.address, "test") as channel:
        return await synchronizer_pb2_grpc.SynchronizerServiceStub(channel).Push(iter(messages))


async def test_roles_hold_at_a_shard_under_tls(tmp_path):
    authority = Authority(tmp_path)
    own = authority.server()
    files = {"tls_cert": own.cert, "tls_key": own.key, "tls_ca": authority.ca}
    learners = [authority.learner(f"learner-{rank}") for rank in range(2)]
    async with running(tmp_path / "store", 2, **files) as replica:
        await replica.restart_shard(1, advertise=f"127.0.0.1:{free_ports(0)[0]}")
        async with training(replica, learners) as fleet:
            await fleet.rounds(2)
        reached, hidden = replica.engine.shards.views
        assert (reached.num_relayed, hidden.num_relayed > 0) == (0, True)
        forged = pb.PushHeader(kind=pb.PUSH_KIND_RANGE, learner_id="learner-1")
        async with open_channel(replica.addresses[0], "test", learners[0]) as channel:
            commands = shard_pb2_grpc.ShardServiceStub(channel)
            payloads = synchronizer_pb2_grpc.SynchronizerServiceStub(channel)
            errors = [
                await refusal(commands.Control(iter([])).read()),
                await refusal(commands.Read(shard_pb2.ReadRequest()).read()),
                await refusal(commands.Write(iter([]))),
                await refusal(payloads.Push(iter([pb.PushRequest(header=forged)]))),
            ]
        viewer = authority.security(Role.VIEWER, "eyes")
        async with open_channel(replica.addresses[0], "test", viewer) as channel:
            payloads = synchronizer_pb2_grpc.SynchronizerServiceStub(channel)
            errors.append(await refusal(payloads.Push(iter([]))))
    denied = Reason.PERMISSION_DENIED
    assert [x.reason for x in errors] == [*[denied] * 3, Reason.IDENTITY_MISMATCH, denied]


async def test_range_that_broke_off_resumes_at_its_shard(tmp_path):
    run = settings_for(codec_up="bf16")  # A range in int4 has only one chunk.
    async with scripted(tmp_path, 2, run) as fleet:
        pull = await fleet.pulled()
        header, ranges = fleet.encoded(0, pull)
        answer, (first, second) = announce(fleet, header, ranges), ranges.parts
        broken = await send(first, range_messages(header, first)[:2])
        assert (broken.outcome, broken.staged_bytes) == (RESUME, CHUNK_BYTES)
        assert (await send(first, range_messages(header, first, CHUNK_BYTES))).outcome == ACCEPTED
        await send(second, range_messages(header, second))
        other = await fleet.push(1, pull)
        assert (await answer).outcome == (await other).outcome == ACCEPTED


@pytest.mark.parametrize(
    ("mistake", "reason"),
    [("count", Reason.MALFORMED), ("size", Reason.OVERSIZED), ("bytes", Reason.CORRUPT)],
)
async def test_invalid_ranges_refuse_the_push_and_leave_the_shards_serving(
    tmp_path, mistake, reason
):
    async with scripted(tmp_path, 2) as fleet:
        group = fleet.engine.fragments.group
        header, ranges = fleet.encoded(0, await fleet.pulled())
        part = ranges.parts[1]
        if mistake == "count":
            header.ranges.add()
        part.encoding.payload_bytes += mistake == "size"
        answer = announce(fleet, header, ranges)
        if mistake == "bytes":
            await send(
                part, range_messages(header, part._replace(payload=bytes(len(part.payload))))
            )
        assert ((await answer).outcome, (await answer).reason) == (REFUSED, reason)
        rounds = [fleet.replica.shard(number).session.rounds for number in range(2)]
        await until(lambda: not any(x.inbox._expected for x in rounds))
        assert fleet.engine.fragments.group is group


@pytest.mark.integration
async def test_mutated_calls_are_answered_or_refused_and_rounds_continue(tmp_path, monkeypatch):
    monkeypatch.setattr("tests.support.fuzz.calls.WAITING", ())  # at a shard every Watch ends
    mutator, codes = Mutator(random.Random(1)), set()
    with errors_logged() as log:
        async with scripted(tmp_path, 2, settings_for(codec_down="int4")) as fleet:
            group, seed = fleet.engine.fragments.group, fleet.engine.updates.version(1)
            await fleet.round()
            part, newest = group.ranges(1)[0], fleet.engine.updates.version(1)
            fetch = range_request("a", 1, part.shard, seed, newest)
            header, ranges = fleet.encoded(0, pull := await fleet.pulled())
            target = next(x for x in ranges.parts if x.shard == part.shard)
            push = [range_messages(header, target)[0], chunk_at(b"x" * 64, 0)]
            rounds = fleet.replica.shard(part.shard).session.rounds
            rounds.inbox.settings = settings_for(push_floor_s=0.01, push_timeout_s=0.01)
            async with open_channel(target.address, "test") as channel:
                for _ in range(60):
                    mutated = mutator.sequence(push)
                    codes.add((await exchange(channel, METHODS["Push"], mutated, ends=True)).code)
                    codes.add(
                        (
                            await exchange(channel, METHODS["FetchRange"], [mutator.message(fetch)])
                        ).code
                    )
                codes.add((await exchange(channel, METHODS["Watch"], [b""])).code)
            rounds.inbox.settings = fleet.settings
            pushes = [await fleet.push(index, pull) for index in range(2)]
            assert [(await x).outcome for x in pushes] == [ACCEPTED] * 2
            assert fleet.engine.fragments.group is group
    assert log.lines == []
    assert {OK, "MALFORMED", "NOT_ASKED", "NOT_LEADING"} <= codes
    assert "INTERNAL" not in codes


async def test_synchronizer_that_is_listed_as_a_shard_says_so():
    async with serving() as fleet:
        shards = Shards([fleet.address], settings_for(), "any", PLAINTEXT, open_channel)
        with raises(Reason.CONFIG_CONFLICT, "shard 0", fleet.address, "synchronizer"):
            await shards.connect().__aenter__()


@pytest.mark.parametrize(
    ("addresses", "text"),
    [
        ("127.0.0.1:1", "give 2 to 256"),
        ("127.0.0.1:1, 127.0.0.1:1", "an address of its own"),
        ("127.0.0.1:1,127.0.0.1:50051", "an address of its own"),
        ("4", "expected host:port"),
    ],
)
async def test_invalid_shard_addresses_are_refused_with_the_remedy(addresses, text):
    with pytest.raises(UsageError, match=text):
        ServerSettings(shard_addresses=addresses)


async def test_shard_refuses_to_advertise_an_address_that_cannot_be_dialed(tmp_path):
    with pytest.raises(UsageError, match="--advertise"):
        ShardProcess(ServerSettings(store=tmp_path, address="127.0.0.1:0", advertise="0.0.0.0:5"))
