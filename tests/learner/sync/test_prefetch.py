"""The next update is fetched from the shards while the current one is handled."""

import asyncio
from contextlib import aclosing

import pytest

from decoupled_diloco.errors import DilocoError, Reason
from decoupled_diloco.v1 import synchronizer_pb2 as pb
from learner_client.sync.watcher import Prefetcher, skip_outdated

pytestmark = pytest.mark.asyncio


async def announce(*fragments):
    for fragment in fragments:
        yield pb.WatchResponse(header=pb.UpdateHeader(fragment=fragment, shard_addresses=["a:1"]))
    raise DilocoError(Reason.UNAVAILABLE, "the stream broke")


async def settle():
    for _ in range(20):
        await asyncio.sleep(0)


@pytest.mark.parametrize(
    ("fragments", "expected"),
    [
        ((0, 1, 2), "fetch 0, fetch 1, apply 0, fetch 2, apply 1, apply 2"),
        ((0, 0, 1), "fetch 0, apply 0, fetch 0, fetch 1, apply 0, apply 1"),
        ((0, 1, 0), "fetch 0, fetch 1, apply 0, fetch 0, apply 1, apply 0"),
    ],
)
async def test_one_other_fragment_is_fetched_ahead(fragments, expected):
    """The stream's error comes only after all updates that were announced before it."""
    events = []

    async def fetch(header):
        events.append(f"fetch {header.fragment}")
        return header.fragment

    async def consume():
        async for response in fetches.read_ahead(announce(*fragments)):
            fragment = await fetches.result(response.header)
            await settle()
            events.append(f"apply {fragment}")

    fetches = Prefetcher(fetch)
    with pytest.raises(DilocoError, match="the stream broke"):
        await consume()
    assert ", ".join(events) == expected


async def test_closing_the_stream_cancels_the_fetch_in_flight():
    before, fetches = asyncio.all_tasks(), Prefetcher(lambda _: asyncio.Event().wait())
    async with aclosing(fetches.read_ahead(announce(0, 1, 2))) as stream:
        await anext(stream)
        await settle()
        assert len(asyncio.all_tasks() - before) == 1, "the fetch of the next update"
    assert asyncio.all_tasks() == before


async def test_a_slow_learner_gets_only_the_newest_of_the_waiting_announcements():
    async def rounds():
        for step in range(1, 9):
            header = pb.UpdateHeader(fragment=step % 3, max_parts=1, result={"global_step": step})
            yield pb.WatchResponse(header=header)
        yield pb.WatchResponse(caught_up={})
        raise DilocoError(Reason.UNAVAILABLE, "the stream broke")

    steps = []

    async def consume():
        async for response in skip_outdated(rounds()):
            steps.append(response.header.result.global_step)  # noqa: PERF401 - kept after the error

    with pytest.raises(DilocoError) as caught:
        await consume()
    assert (steps, caught.value.reason) == ([7, 8, 6, 0], Reason.UNAVAILABLE)
