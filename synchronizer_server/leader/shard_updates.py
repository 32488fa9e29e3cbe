"""Passes updates from the shards on to watchers that do not fetch from the shards themselves."""

from __future__ import annotations

from collections.abc import AsyncGenerator
from contextlib import aclosing
from dataclasses import replace
from functools import partial

import numpy as np

from decoupled_diloco import memory
from decoupled_diloco.codecs import get_codec
from decoupled_diloco.compat import watch
from decoupled_diloco.kernels import Coded
from decoupled_diloco.rpc.range_updates import RangeUpdate, range_request
from decoupled_diloco.v1 import synchronizer_pb2 as pb
from decoupled_diloco.values.versions import Version
from synchronizer_server.fragments.auto_codecs import AutoCodecs
from synchronizer_server.fragments.commits import Committer
from synchronizer_server.fragments.updates import FULL_CODEC, Update
from synchronizer_server.runner import Runner
from synchronizer_server.shards.group import Group
from synchronizer_server.shards.links import ShardLink
from synchronizer_server.shards.transfer import responses_of


def relay_fetch(
    link: ShardLink, request: pb.FetchRangeRequest
) -> AsyncGenerator[pb.WatchResponse, None]:
    """Fetches a range from its shard, chunk by chunk. Raises the shard's DilocoError."""
    responses = responses_of(link.payloads.FetchRange(request))
    return watch.stream(responses, request, lambda older: responses_of(link.payloads.Watch(older)))


async def whole_update(
    group: Group,
    committer: Committer,
    codecs: AutoCodecs,
    fragment: int,
    held: Version | None,
) -> Update:
    """Assembles one update from the shards' ranges, for `Fragments.updates_for`.

    Raises:
        DilocoError: a shard is missing or has moved on.
    """
    updates = committer.updates
    gather = partial(_gather, group, committer.tensors_runner, codecs)
    version = updates.version(fragment)
    newest = updates.newest_update(fragment)
    if newest is not None and newest.base == held and (delta := await gather(newest)):
        return delta
    full = await gather(_full(fragment, version, group))
    assert full is not None, "a shard sends the whole range to a watcher without any"
    return full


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


async def _gather(
    group: Group, runner: Runner, codecs: AutoCodecs, update: Update
) -> Update | None:
    """Returns an update with its payload, or None if a shard no longer has it in that form."""
    codec = get_codec(update.codec)
    size = update.num_elements
    plain = memory.empty(codec.format.num_bytes(size), np.uint8).data
    whole = Coded.of(codec.format, size, plain)
    for part in group.ranges(update.fragment):
        request = range_request("leader", update.fragment, part.shard, update.base, update.result)
        received = RangeUpdate(part)
        async with aclosing(relay_fetch(group.links[part.shard], request)) as stream:
            async for response in stream:
                received.take(response)
        if received.is_full != (update.base is None):
            return None
        if not await runner.submit(partial(_put, received, whole)):
            return None
    compress = codecs.compresses(update.codec)
    payload = await runner.submit(partial(codec.pack, plain, size, compress=compress))
    return replace(update, payload=payload, known_digest=b"")


def _put(received: RangeUpdate, whole: Coded) -> bool:
    """Copies a range into a whole vector, if it came as one payload in the same format."""
    received.check_complete()
    source, *others = (x.buffers for x in received.vectors())
    target = whole.within(received.part.start, received.part.stop).buffers
    if others or (source.kind, source.block) != (target.kind, target.block):
        return False
    target.scales[:] = source.scales
    target.codes[:] = source.codes
    return True
