"""Passes updates from the shards on to watchers that do not fetch from the shards themselves."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator
from contextlib import aclosing
from dataclasses import replace
from functools import partial

import numpy as np

from decoupled_diloco import memory
from decoupled_diloco.codecs import get_codec
from decoupled_diloco.errors import DilocoError
from decoupled_diloco.kernels import Coded
from decoupled_diloco.rpc.range_updates import RangeUpdate, range_request
from decoupled_diloco.v1 import synchronizer_pb2 as pb
from decoupled_diloco.values.versions import DigestKind, Version, copy_digest
from synchronizer_server.fragments.updates import FULL_CODEC, Update
from synchronizer_server.leader.engine import Engine
from synchronizer_server.leader.shard_pushes import coordinator_of, link_to
from synchronizer_server.shards.group import RETRY_S, Group
from synchronizer_server.shards.transfer import responses_of


async def relay_fetch(
    engine: Engine, request: pb.WatchRequest, learner_id: str | None
) -> AsyncGenerator[pb.WatchResponse, None]:
    """Passes the fetch of a range on, chunk by chunk, for a learner that cannot reach its shard.

    Raises:
        DilocoError: MALFORMED, UNAVAILABLE, TOO_MANY_STREAMS; the shard's error.
    """
    link = link_to(engine, request.range.shard)
    with engine.limits.hold(f"shard {link.view.number} fetch", learner_id or ""):
        async with aclosing(responses_of(link.payloads.Watch(request))) as responses:
            async for response in responses:
                yield response


async def whole_update(
    engine: Engine, fragment: int, held: Version | None, kind: DigestKind
) -> list[tuple[Update, Version]]:
    """Puts together the update that brings a watcher to the published version of a fragment.

    Args:
        engine: the leader's engine.
        fragment: the fragment.
        held: the version that the watcher holds, as the leader names it.
        kind: the kind of digest that the watcher checks. SHA-256 needs the whole published copy,
            so it costs 4 bytes per parameter from the shards in every round.

    Returns:
        The update with its result as the watcher is to know it. Nothing, after a pause, if a shard
        is missing or has moved on.
    """
    shards, updates = coordinator_of(engine), engine.updates
    try:
        async with shards.relaying:
            group, version = shards.connected(), updates.version(fragment)
            digests, newest = updates.state(fragment).digests, updates.newest_update(fragment)
            delta = full = None
            if newest is not None and held is not None and newest.base == held:
                delta = await _gather(engine, group, newest)
            if delta is None or kind not in digests:
                full = await _gather(engine, group, _full(fragment, version, group))
                assert full is not None, "a shard sends the whole range to a watcher without any"
            if full is not None and kind not in digests:
                hashing = partial(copy_digest, memoryview(full.payload), kind)
                digests[kind] = await engine.deps.committer.digest_runner.submit(hashing)
    except DilocoError:
        await asyncio.sleep(RETRY_S)
        return []
    update = delta or full
    assert update is not None, "one of them was gathered"
    return [(update, replace(version, digest=digests[kind]))]


def _full(fragment: int, version: Version, group: Group) -> Update:
    size = group.ranges(fragment)[-1].stop
    return Update(
        fragment=fragment,
        base=None,
        result=version,
        codec=FULL_CODEC,
        num_elements=size,
        payload=b"",
    )


async def _gather(engine: Engine, group: Group, update: Update) -> Update | None:
    """Returns an update with its payload, or None if a shard no longer has it in that form."""
    codec, size, runner = get_codec(update.codec), update.num_elements, engine.deps.tensors_runner
    plain = memory.empty(codec.format.num_bytes(size), np.uint8).data
    whole = Coded.of(codec.format, size, plain)
    for part in group.ranges(update.fragment):
        request = range_request("leader", update.fragment, part, update.base, update.result)
        received = RangeUpdate(part)
        async with aclosing(
            responses_of(group.links[part.shard].payloads.Watch(request))
        ) as stream:
            async for response in stream:
                received.take(response)
        if received.is_full != (update.base is None):
            return None
        if not await runner.submit(partial(_put, received, whole)):
            return None
    compress = engine.rounds.codecs.compresses(update.codec)
    payload = await runner.submit(partial(codec.pack, plain, size, compress=compress))
    return replace(update, payload=payload, digests={})


def _put(received: RangeUpdate, whole: Coded) -> bool:
    """Copies a range into a whole vector, if it came as one payload in the same format."""
    received.check_complete()
    source, *others = (x.buffers for x in received.vectors())
    target = whole.within(received.part.start, received.part.stop).buffers
    if others or (source.kind, source.block) != (target.kind, target.block):
        return False
    target.scales[:], target.codes[:] = source.scales, source.codes
    return True
