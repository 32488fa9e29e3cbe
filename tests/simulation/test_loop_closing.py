"""A closed scheduler leaves no work for the garbage collector to warn about."""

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
