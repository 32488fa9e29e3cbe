"""A `ThreadRunner` runs its jobs in order, and keeps nothing of them."""

import asyncio
import threading
import weakref
from functools import partial

import numpy as np
import pytest

from benchmarks.harness.polling import until
from synchronizer_server.runner import ThreadRunner

pytestmark = pytest.mark.asyncio


@pytest.fixture
def runner():
    runner = ThreadRunner("test")
    yield runner
    runner.close()


async def test_closing_waits_for_all_jobs_and_refuses_new_ones(runner):
    done = []
    futures = [runner.submit(partial(done.append, x)) for x in range(100)]
    runner.close()
    assert done == list(range(100))
    await asyncio.gather(*futures)
    with pytest.raises(RuntimeError, match="is closed"):
        runner.submit(int)


async def test_a_failure_reaches_only_its_own_future(runner):
    failing, later = runner.submit(partial(int, "x")), runner.submit(threading.current_thread)
    with pytest.raises(ValueError, match="invalid literal"):
        await failing
    assert (await later).name == "test"


async def test_a_cancelled_job_ends_quietly_or_never_starts(runner, caplog):
    barrier, done = threading.Barrier(2), []
    running = runner.submit(lambda: (barrier.wait(), barrier.wait()))
    waiting = runner.submit(partial(done.append, 1))
    barrier.wait()
    running.cancel()
    waiting.cancel()
    barrier.wait()
    assert await runner.submit(done.copy) == []
    assert not caplog.records


async def test_an_idle_runner_keeps_no_tensor_of_its_last_job(runner):
    tensor, is_freed = np.zeros(1), threading.Event()
    weakref.finalize(tensor, is_freed.set)
    await runner.submit(tensor.view)
    del tensor
    assert await asyncio.to_thread(is_freed.wait, 10)


async def test_the_thread_of_an_abandoned_runner_ends():
    thread = await ThreadRunner("abandoned").submit(threading.current_thread)
    thread.join(10)
    assert not thread.is_alive()


async def test_an_idle_runner_does_a_brief_job_at_once(runner):
    assert runner.submit_brief(threading.current_thread).result() is threading.current_thread()
    assert isinstance(runner.submit_brief(partial(int, "x")).exception(), ValueError)


async def test_a_brief_job_waits_for_a_running_one_even_if_that_is_cancelled(runner):
    barrier = threading.Barrier(2)
    running = runner.submit(lambda: (barrier.wait(), barrier.wait()))
    barrier.wait()
    running.cancel()
    brief = runner.submit_brief(threading.current_thread)
    barrier.wait()
    assert (await brief).name == "test"
    await until(lambda: runner.submit_brief(int).done())
