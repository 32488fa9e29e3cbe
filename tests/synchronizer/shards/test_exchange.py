"""Shards bring the parts of a matrix together, and fail clearly where they cannot."""

import asyncio
from types import SimpleNamespace

import numpy as np
import pytest
import xxhash

from decoupled_diloco.errors import DilocoError, Reason
from decoupled_diloco.layout import Range
from decoupled_diloco.outer.bands import choose_workers
from decoupled_diloco.outer.matrices import Matrix, MatrixWork
from decoupled_diloco.v1 import shard_pb2 as pb
from synchronizer_server.runner import completed
from synchronizer_server.shards.exchange import MatrixExchange

pytestmark = pytest.mark.asyncio

MATRICES = [Matrix(3, 5, 7), Matrix(38, 2, 3), Matrix(47, 4, 3)]
SIZE = 60


def reverse(matrix):
    matrix[:] = matrix[::-1, ::-1].copy()


WHOLE = MatrixWork(MATRICES, reverse)


def shards_in(group_ids, on_message=lambda x: x):
    async def read(address, request):
        async for message in shards[address].serve(request.gradient):
            yield on_message(message)

    inline = SimpleNamespace(submit=lambda job: completed(job()))
    workers, shards = SimpleNamespace(tensors=inline, reads=inline), {}
    names = [f"shard-{i}:1" for i in range(len(group_ids))]
    for i, group_id in enumerate(group_ids):
        hello = pb.ShardHello(shard=i, num_shards=len(names), group_id=group_id, addresses=names)
        shards[names[i]] = MatrixExchange(hello, workers, read)
    return list(shards.values())


async def round_on(shards, global_step=1, work=WHOLE):
    count, vector = len(shards), np.arange(SIZE, dtype=np.float32) + global_step
    ranges = [
        Range((i + 1) % count, SIZE * i // count, SIZE * (i + 1) // count) for i in range(count)
    ]
    try:
        async with asyncio.TaskGroup() as tasks:
            for shard, start, stop in ranges:
                tasks.create_task(
                    shards[shard].apply(work, global_step, ranges, vector[start:stop])
                )
    except ExceptionGroup as errors:
        raise errors.exceptions[0] from None
    return (vector - global_step).tolist()


@pytest.mark.parametrize("count", [1, 2, 3, 7, 60])
async def test_rounds_in_flight_change_each_matrix_once_and_leave_nothing(count):
    expected, shards = list(range(SIZE)), shards_in("a" * count)
    for x in MATRICES:
        expected[x.start : x.stop] = reversed(range(x.start, x.stop))
    assert await asyncio.gather(round_on(shards, 1), round_on(shards, 2)) == [expected] * 2
    assert not any(x._offers for x in shards)


@pytest.mark.parametrize("count", [1, 2, 3, 7, 11, 60])
@pytest.mark.parametrize(("shape", "axis"), [((5, 11), 0), ((11, 5), 1), ((7, 7), 0)])
async def test_each_band_is_changed_once_wherever_the_ranges_cut_it(count, shape, axis):
    matrix = Matrix(2, *shape)
    expected = np.arange(SIZE)
    whole = expected[matrix.start : matrix.stop].reshape(shape)
    for band in np.array_split(whole, -(-min(shape) // 3), axis):
        reverse(band)
    shards = shards_in("a" * count)
    work = MatrixWork([matrix], reverse, band_side=3)
    assert await round_on(shards, work=work) == expected.tolist()
    assert not any(x._offers for x in shards)


@pytest.mark.parametrize(("side", "workers"), [(2, [1, 2, 0]), (None, [0, 0, 0])])
async def test_idle_shards_take_bands_but_not_the_matrices_of_released_optimizers(side, workers):
    matrices = [Matrix(start, 2, 3) for start in (0, 6, 12)]
    ranges = [Range(shard, 20 * shard, 20 * shard + 20) for shard in range(3)]
    assert list(choose_workers(matrices, side, ranges).values()) == workers

    work = MatrixWork(matrices, reverse, band_side=side)
    expected = np.arange(SIZE, dtype=np.float32)
    work.apply(expected)
    shards = shards_in("aaa")
    assert await round_on(shards, work=work) == expected.tolist()
    assert not any(x._offers for x in shards)


async def test_a_shard_changes_its_own_bands_while_it_waits_for_a_part():
    changed = asyncio.Event()
    work = MatrixWork([Matrix(0, 2, 5), Matrix(10, 5, 5)], lambda _: changed.set())
    ranges = [Range(0, 0, 30), Range(1, 30, 60)]
    early, late = shards_in("aa")
    waiting = asyncio.ensure_future(early.apply(work, 1, ranges, np.zeros(30, np.float32)))
    await changed.wait()
    assert not waiting.done()
    await asyncio.gather(waiting, late.apply(work, 1, ranges, np.zeros(30, np.float32)))


async def test_no_part_comes_from_an_earlier_attempt_at_the_round():
    with pytest.raises(DilocoError, match=r"from shard \d at shard-\d:1: its connection") as caught:
        await round_on(shards_in("ab"))
    assert caught.value.reason is Reason.UNAVAILABLE


async def test_a_damaged_part_fails_the_round():
    def damaged(message):
        if message.HasField("chunk"):
            message.chunk.data = bytes(len(message.chunk.data))
        return message

    with pytest.raises(DilocoError, match="cannot read a part of a matrix"):
        await round_on(shards_in("aa", damaged))


async def test_parts_are_checked_by_xxh3():
    """The receiver also accepts SHA-256, which takes twenty times as long."""
    [shard] = shards_in("a")
    [header] = [x async for x in shard.serve(pb.GradientPart(group_id="a", is_probe=True))]
    assert header.file.digest == xxhash.xxh3_128_digest(b"")


async def test_a_call_that_waits_for_a_part_ends_with_the_session():
    [shard] = shards_in("a")
    waiting = asyncio.ensure_future(anext(shard.serve(pb.GradientPart(group_id="a"))))
    await asyncio.sleep(0)
    shard.close()
    with pytest.raises(DilocoError, match="has ended"):
        await waiting
