"""Waits that are interrupted or shielded without a task of their own."""

import asyncio
import gc

import pytest

from decoupled_diloco.tasks import cancel, interrupted_by, shield, shielded

pytestmark = pytest.mark.asyncio


async def let_others_run():
    for _ in range(5):
        await asyncio.sleep(0)


async def test_a_signal_ends_only_its_block():
    signal = asyncio.Future()
    with interrupted_by(signal):
        signal.set_result(None)
        await asyncio.Future()
    assert not asyncio.current_task().cancelling()


async def test_a_signal_at_the_end_of_its_block_interrupts_nothing_later(caplog):
    signal = asyncio.Future()
    with interrupted_by(signal):
        signal.set_result(None)
    await let_others_run()
    assert not caplog.records


async def test_a_block_passes_on_its_own_timeout():
    with pytest.raises(TimeoutError), interrupted_by(asyncio.Future()):
        async with asyncio.timeout(0):
            await asyncio.Future()


async def test_a_signal_does_not_swallow_a_cancellation():
    signal = asyncio.Future()

    async def wait():
        with interrupted_by(signal):
            await asyncio.Future()

    task = asyncio.create_task(wait())
    await let_others_run()
    signal.set_result(None)
    await cancel(task)
    assert task.cancelled()


async def test_shielded_work_returns_or_raises_in_the_task_of_its_caller():
    async def parse(text):
        return await asyncio.to_thread(int, text), asyncio.current_task()

    assert await shielded(parse("7")) == (7, asyncio.current_task())
    with pytest.raises(ValueError, match="invalid literal"):
        await shielded(parse("x"))


@pytest.mark.parametrize("yields_first", [False, True])
@pytest.mark.parametrize("arrives_first", [False, True])
async def test_shielded_work_outlives_a_cancelled_caller(yields_first, arrives_first):
    message = asyncio.Future()
    taken = []

    async def read():
        if yields_first:
            await asyncio.sleep(0)
        taken.append(await message)

    caller = asyncio.create_task(shielded(read()))
    await let_others_run()
    if arrives_first:
        message.set_result("hello")
    await cancel(caller)
    if not arrives_first:
        message.set_result("hello")
    await let_others_run()
    assert caller.cancelled()
    assert taken == ["hello"]


async def test_a_shield_passes_on_the_outcome():
    async def fail():
        raise KeyError

    assert await shield(asyncio.sleep(0, "done")) == "done"
    with pytest.raises(KeyError):
        await shield(fail())


async def test_a_refusal_after_its_waiter_has_left_is_not_logged(caplog):
    answer = asyncio.get_running_loop().create_future()
    await cancel(shield(answer))
    await let_others_run()
    assert not answer.done()
    answer.set_exception(KeyError())
    await let_others_run()
    del answer
    gc.collect()
    assert not caplog.records
