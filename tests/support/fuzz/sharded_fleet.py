"""Sends mutated calls to the leader and the shards of a run, during each of its rounds.

Strangers are pulled like any learner, but never complete a payload. No call may therefore cost the
leader its shards, damage a store, or change a bit of the published model.
"""

import asyncio
import contextlib
import random
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Final

import grpc.aio
from google.protobuf.message import Message

from benchmarks.harness.polling import until
from decoupled_diloco.errors import Reason
from decoupled_diloco.layout import Range, Share
from decoupled_diloco.rpc.channel import open_channel
from decoupled_diloco.rpc.range_updates import range_request
from decoupled_diloco.rpc.wire import tensors_to, version_to
from decoupled_diloco.storage.range_files import Position, RangeFile
from decoupled_diloco.v1 import admin_pb2, shard_pb2
from decoupled_diloco.v1 import synchronizer_pb2 as pb
from tests.support.fuzz.batches import BATCHES_PER_WORLD, Counts, FaultError
from tests.support.fuzz.calls import HUNG, exchange
from tests.support.fuzz.mutate import Mutator, decoded
from tests.support.fuzz.shard_sessions import SHARD_METHODS, checkpoint_messages
from tests.support.synchronizer.fake_learner import ACCEPTED, FakeLearner, chunk_at
from tests.support.synchronizer.shard_kit import TENSORS, Scripted, scripted, settings_for

NUM_SHARDS: Final = 2
CALLS_PER_STRANGER: Final = 8
_NUM_STRANGERS: Final = 3
_SETTINGS: Final = settings_for(
    num_learners=2 + _NUM_STRANGERS * BATCHES_PER_WORLD, startup_wait_s=0.0
)


class Strangers:
    """Disturbs the rounds of a sharded fleet.

    Args:
        fleet: the fleet.
        channels: lead to each shard, and last to the leader.
        counts: receives the counts.
    """

    def __init__(self, fleet: Scripted, channels: list[grpc.aio.Channel], counts: Counts) -> None:
        self.fleet, self._channels, self._counts = fleet, channels, counts
        self._group, self._seed = fleet.engine.fragments.group, fleet.engine.updates.versions()

    async def round(self, rng: random.Random) -> None:
        """Sends a batch of calls while a round pulls, then completes it. Raises FaultError."""
        fleet, mutator = self.fleet, Mutator(rng)
        # New ids in every round, because the leader quarantines a learner after some refusals.
        names = [f"stranger-{fleet.replica.committed}-{i}" for i in range(_NUM_STRANGERS)]
        strangers = [FakeLearner(fleet, name) for name in names]
        await self._set_quorum(len(fleet.learners) + len(names))  # so that all are pulled
        for stranger in strangers:
            await stranger.join(tensors=tensors_to(TENSORS))
            await stranger.open()
            await stranger.step(known_global_steps=[x.global_step for x in stranger.versions()])
        pull = await fleet.pulled()
        mutator.words, mutator.numbers = names, range(pull.global_step + 2)
        mutator.digests = fleet.digests()
        for stranger in strangers:
            await stranger.expect("pull")
            await self._call_as(stranger, pull, mutator, rng)
            name, incarnation = stranger.learner_id, stranger.incarnation
            await fleet.stub.Leave(pb.LeaveRequest(learner_id=name, incarnation=incarnation))
        await self._set_quorum(len(fleet.learners))
        answers = [await x for x in [await fleet.push(index, pull) for index in range(2)]]
        if self._group.lost.done() or any(x.outcome != ACCEPTED for x in answers):
            raise FaultError(f"the round was disturbed: {answers}, {fleet.replica.waits()}")
        await until(lambda: fleet.replica.committed >= pull.global_step)
        shards = map(fleet.replica.shard, range(NUM_SHARDS))
        if kept := [x.key for y in shards for x in y.session.rounds.inbox._expected.values()]:
            raise FaultError(f"ranges are kept after their round: {kept}")
        self._counts.rounds += 1

    async def _set_quorum(self, quorum: int) -> None:
        request_id = f"{self.fleet.replica.committed}-{quorum}"
        await self.fleet.admin.SetQuorum(
            admin_pb2.SetQuorumRequest(request_id=request_id, quorum=quorum)
        )

    async def _call_as(
        self, stranger: FakeLearner, pull: pb.Pull, mutator: Mutator, rng: random.Random
    ) -> None:
        header, ranges = self.fleet.encoded(0, pull)
        header.learner_id = stranger.learner_id
        header.incarnation.CopyFrom(stranger.incarnation)
        header.local_step = stranger.local_step
        header.ranges.extend(x.encoding for x in ranges.parts)
        announcement = [pb.PushRequest(header=header)]
        is_valid = rng.random() < 0.5  # then the shards expect the ranges that follow
        first = (
            [announcement[0].SerializeToString()] if is_valid else mutator.sequence(announcement)
        )
        await self._send("Push", self._channels[-1], first)
        for _ in range(CALLS_PER_STRANGER):
            index, part = rng.choice(list(enumerate(self._group.ranges(pull.fragment))))
            rpc = rng.choice(
                ("Push", "Push", "FetchRange", "FetchRange", "Control", "Read", "Write")
            )
            is_relayed = rpc in {"Push", "FetchRange"} and rng.random() < 0.5
            valid = self._valid(rpc, header, index, part)
            await self._send(
                rpc, self._channels[-1 if is_relayed else part.shard], mutator.sequence(valid)
            )

    def _valid(self, rpc: str, whole: pb.PushHeader, index: int, part: Range) -> list[Message]:
        fragment, run_id = whole.fragment, self.fleet.settings.run_id
        seed, version = self._seed[fragment], self.fleet.engine.updates.version(fragment)
        match rpc:
            case "Push":
                header = pb.PushHeader(
                    kind=pb.PUSH_KIND_RANGE, learner_id=whole.learner_id, shard=part.shard,
                    incarnation=whole.incarnation, global_step=whole.global_step, fragment=fragment,
                    encoding=whole.ranges[index],
                )  # fmt: skip
                return [
                    pb.PushRequest(header=header),
                    chunk_at(bytes(64), 0),
                    chunk_at(bytes(64), 32),
                ]
            case "FetchRange":
                return [range_request(whole.learner_id, fragment, part.shard, seed, version)]
            case "Read":
                request = shard_pb2.ReadRequest(
                    run_id=run_id, shard=part.shard, fragment=fragment,
                    version=version_to(version), held=version_to(seed),
                )  # fmt: skip
                return [request]
            case "Write":
                share = Share(part.shard, NUM_SHARDS)
                file = RangeFile(share, fragment, Position.of(version), is_entry=False)
                return checkpoint_messages(file, 8)
        hello = shard_pb2.ShardHello(
            run_id=run_id, process_id="another", shard=part.shard, num_shards=NUM_SHARDS,
            timeout_seconds=60.0,
        )  # fmt: skip
        return [shard_pb2.ControlRequest(number=1, hello=hello)]

    async def _send(self, rpc: str, channel: grpc.aio.Channel, messages: list[bytes]) -> None:
        first = decoded(pb.PushRequest, messages[0]) if rpc == "Push" and messages else None
        if first and first.header.learner_id in {x.learner_id for x in self.fleet.learners}:
            return  # in plaintext, that is the honest learner's own push
        # A push waits for the rest of its payload, and a leader's Watch for further updates.
        ends = channel is not self._channels[-1]
        answer = await exchange(
            channel, SHARD_METHODS[rpc], messages, goes=rpc == "Push", ends=ends
        )
        self._counts.messages[rpc] += max(len(messages), 1)
        self._counts.answers[rpc, answer.code] += 1
        if answer.code in {HUNG, str(Reason.INTERNAL)}:
            raise FaultError(f"{rpc} -> {answer}: {' '.join(x.hex()[:600] for x in messages)}")


@contextlib.asynccontextmanager
async def disturbed_fleet(folder: Path, counts: Counts) -> AsyncIterator[Strangers]:
    """Starts a sharded run, and afterwards compares it with an undisturbed one without shards.

    Raises:
        FaultError: they differ once the shards have restarted from their stores.
    """
    async with contextlib.AsyncExitStack() as stack:
        fleet = await stack.enter_async_context(scripted(folder / "fuzzed", NUM_SHARDS, _SETTINGS))
        addresses = (*fleet.replica.addresses, fleet.replica.address)
        channels = [await stack.enter_async_context(open_channel(x, "fuzz")) for x in addresses]
        await asyncio.gather(*(x.channel_ready() for x in channels))
        yield Strangers(fleet, channels, counts)
        for number in range(NUM_SHARDS):
            await fleet.replica.restart_shard(number)
        digests, num_rounds = fleet.digests(), fleet.replica.committed
    async with scripted(folder / "plain", 1, _SETTINGS) as plain:
        await plain.rounds(num_rounds)
        if plain.digests() != digests:
            raise FaultError("the published model differs from that of an undisturbed run")
