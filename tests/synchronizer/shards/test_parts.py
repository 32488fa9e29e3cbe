"""Pushes that arrive in parts, and fetches of parts, with shards and without."""

import asyncio

import pytest
import torch

from benchmarks.harness.polling import until
from decoupled_diloco.errors import DilocoError, Reason
from decoupled_diloco.layout import Range
from decoupled_diloco.layout.ranges import cut_fragment
from decoupled_diloco.rpc.range_updates import range_request
from decoupled_diloco.v1 import synchronizer_pb2 as pb
from decoupled_diloco.values.versions import SLAB, digest_of_slabs
from learner_client.island.connections import part_payload
from learner_client.island.parts import parts_of
from learner_client.sync.push_messages import Parts, combine_encodings, encode
from learner_client.sync.updates import apply_changes, decode_range
from learner_client.sync.uplink import Upload
from tests.support.synchronizer.fake_learner import ACCEPTED, REFUSED
from tests.support.synchronizer.shard_kit import gradient_for, scripted, settings_for

pytestmark = [pytest.mark.asyncio, pytest.mark.parametrize("num_shards", [0, 2])]
SETTINGS = settings_for(codec_up="int4+zstd", codec_down="int4+zstd")


class PushInParts:
    """The second learner's push, as four ranks would encode it. The test sends the parts."""

    def __init__(self, fleet, pull):
        fragment, shards = fleet.layout.fragments[pull.fragment], pull.shard_addresses
        vector = gradient_for(fragment, 10 * pull.global_step + 1)
        owned = cut_fragment(fragment.index, fragment.num_elements, 4)
        parts = parts_of(fragment.index, owned, len(shards))
        self._fleet, (self.header, _) = fleet, fleet.encoded(1, pull)
        self.parts = [
            part_payload(
                x,
                *encode(vector[x.elements.start : x.elements.stop], "int4+zstd"),
                shards,
            )
            for x in parts
        ]

    def open(self):
        by_shard = {
            x.shard: [y.encoding for y in self.parts if y.shard == x.shard] for x in self.parts
        }
        ranges = [combine_encodings(x, has_parts=True) for x in by_shard.values()]
        has_shards = bool(self.parts[0].address)
        self.header.encoding.CopyFrom(combine_encodings(ranges) if has_shards else ranges[0])
        body = Parts(ranges if has_shards else (), 0, lambda *_: asyncio.sleep(0))
        return asyncio.create_task(self._fleet.routes.push(self.header, body, 0))

    async def send(self, parts):
        for part in parts:
            await self._fleet.routes.upload(self.header, part, Upload())


async def test_a_push_counts_only_with_its_last_part_and_gives_the_same_bits(tmp_path, num_shards):
    async with scripted(tmp_path / "whole", 0, SETTINGS) as fleet:
        await fleet.round()
        expected = fleet.digests()
    async with scripted(tmp_path / "parts", num_shards, SETTINGS) as fleet:
        pull = await fleet.pulled()
        first, push = await fleet.push(0, pull), PushInParts(fleet, pull)
        answer = push.open()
        await push.send(push.parts[:0:-1])
        assert list(fleet.engine.core.state.round(1).accepted) == ["a"]
        await push.send(push.parts[:1])
        assert [x.outcome for x in await asyncio.gather(first, answer)] == [ACCEPTED] * 2
        await until(lambda: fleet.replica.committed)
        assert fleet.digests() == expected


@pytest.mark.parametrize(("fault", "reason"), [("bytes", "CORRUPT"), ("size", "MALFORMED")])
async def test_one_bad_part_refuses_the_whole_push(tmp_path, num_shards, fault, reason):
    async with scripted(tmp_path, num_shards, SETTINGS) as fleet:
        push = PushInParts(fleet, await fleet.pulled())
        first, *others = push.parts
        if fault == "size":
            first.encoding.num_elements -= 128
            others[0].encoding.num_elements += 128
        answer = push.open()
        if fault == "bytes":
            await push.send([*others, first._replace(payload=bytes(len(first.payload)))])
        assert ((await answer).outcome, (await answer).reason) == (REFUSED, reason)
        assert not fleet.engine.core.state.round(1).accepted
        assert fleet.engine.pending_pushes.staged_bytes == 0


async def test_the_parts_of_an_update_add_up_to_its_version(tmp_path, num_shards):
    async with scripted(tmp_path, num_shards, SETTINGS) as fleet:
        size, addresses = fleet.layout.fragments[1].num_elements, fleet.replica.addresses
        header = pb.UpdateHeader(fragment=1, shard_addresses=addresses, max_parts=4)
        spans = [x.elements for x in parts_of(1, cut_fragment(1, size, 4), len(addresses))]

        async def fetch(held, result, parts=spans):
            return await fleet.routes.fetch(header, range_request("a", 1, 0, held, result), parts)

        seed = fleet.engine.updates.version(1)
        values, _ = apply_changes(list(map(decode_range, await fetch(None, seed))), None)
        await fleet.round()
        newest = fleet.engine.updates.version(1)
        deltas = await fetch(seed, newest)
        assert not any(x.is_full for x in deltas)
        _, digests = apply_changes(list(map(decode_range, deltas)), torch.from_numpy(values))
        assert digest_of_slabs([digests]) == newest.digest
        assert await fetch(None, seed) is None
        for start, stop in ((1, SLAB), (0, 5), (0, size + SLAB)):
            with pytest.raises(DilocoError) as caught:
                await fetch(seed, newest, [Range(spans[0].shard, start, stop)])
            assert caught.value.reason is Reason.MALFORMED
