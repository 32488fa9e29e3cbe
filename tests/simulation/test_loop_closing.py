"""A scheduler ends every wait, and once closed leaves no work for the garbage collector."""

import asyncio

from decoupled_diloco.tasks import is_set_within
from tests.simulation.harness.loop import Process, ProcessLoop, Scheduler


def test_a_generator_that_is_dropped_after_the_close_gets_no_task():
    scheduler, held = Scheduler(), []
    loop = ProcessLoop(Process(scheduler, "a"))

    async def numbers():
        yield 1

    async def begin():
        held.append(numbers())
        return await anext(held[0])

    task = loop.create_task(begin())
    scheduler.run(1.0)
    assert task.result() == 1
    scheduler.close()
    held.clear()
    assert loop.tasks == []


def test_a_wait_for_less_than_the_resolution_of_the_clock_ends():
    scheduler = Scheduler()
    scheduler.run(30.0)
    loop = ProcessLoop(Process(scheduler, "a"))

    async def wait():
        while scheduler.now <= 30.0:
            await is_set_within(asyncio.Event(), 1e-16)

    task = loop.create_task(wait())
    scheduler.run(31.0)
    assert task.done()
    scheduler.close()
