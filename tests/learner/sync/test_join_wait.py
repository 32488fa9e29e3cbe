"""The join's timeout runs only while nothing new arrives."""

import asyncio
import itertools
from concurrent.futures import Future
from types import SimpleNamespace

import pytest

from decoupled_diloco.errors import DilocoError, Reason
from decoupled_diloco.v1 import synchronizer_pb2 as pb
from decoupled_diloco.v1 import types_pb2
from learner_client.core.progress import ProgressMeter
from learner_client.sync import join_wait
from learner_client.sync.routes import Routes
from learner_client.transport import run_info
from learner_client.transport.leaders import LeaderSearch
from tests.support.scripted.environment import run_in_virtual_time


@pytest.mark.parametrize("is_new", [True, False], ids=["download", "repeated chunk"])
def test_join_outlasts_its_timeout_only_while_new_parameters_arrive(is_new):
    meter, synced = ProgressMeter(), Future()

    async def watch(_request):
        for index in range(100):
            await asyncio.sleep(5.0)
            yield pb.WatchResponse(chunk=types_pb2.Chunk(offset_bytes=index * is_new))

    async def download():
        routes = Routes("a", SimpleNamespace(watch=watch), None, meter)
        async for _ in routes.watch(pb.WatchRequest()):
            pass
        synced.set_result("joined")

    async def main():
        task, clock = asyncio.create_task(download()), asyncio.get_running_loop().time
        began = clock()
        if is_new:
            assert await join_wait.await_for(synced, meter, 10.0) == "joined"
        else:
            with pytest.raises(TimeoutError):
                await join_wait.await_for(synced, meter, 10.0)
            assert 15.0 <= clock() - began <= 17.0
        task.cancel()

    run_in_virtual_time(main())


@pytest.mark.parametrize("num_advances", [0, 50])
def test_join_outlasts_its_timeout_only_while_the_seed_of_another_advances(num_advances):
    meter, synced, polls = ProgressMeter(), Future(), itertools.count(1)

    async def get_seed_progress(_request):
        progress = pb.SeedProgress(learner_id="b", mark=min(next(polls), num_advances))
        return pb.GetSeedProgressResponse(seed_progress=progress)

    async def main():
        clock, layout = asyncio.get_running_loop().time, SimpleNamespace(num_fragments=4)
        link = SimpleNamespace(
            exchange=SimpleNamespace(
                connection=SimpleNamespace(synced=synced, join_progress=meter),
                has_layout=True,
                layout=layout,
            ),
            name="a",
            search=LeaderSearch("127.0.0.1:1", name="a"),
            runtime=SimpleNamespace(has_time=True, clock=clock, sleep=asyncio.sleep),
            transport=SimpleNamespace(get_seed_progress=get_seed_progress),
            routes=SimpleNamespace(num_chunks=0),
        )
        task, began = asyncio.create_task(join_wait.follow(link)), clock()
        with pytest.raises(TimeoutError):
            await join_wait.await_for(synced, meter, 10.0)
        assert 10.0 <= clock() - began - 2.0 * num_advances <= 12.0
        task.cancel()

    run_in_virtual_time(main())


@pytest.mark.parametrize(
    ("count_at", "last_advance_s"),
    [
        pytest.param(lambda s: min(s, 100), 100, id="hangs"),
        pytest.param(lambda s: min(s % 35, 30), 30, id="keeps dying"),
        pytest.param(lambda s: f"-{s}", 0, id="no count"),
    ],
)
def test_wait_for_settings_outlasts_its_timeout_only_while_a_load_advances(
    monkeypatch, count_at, last_advance_s
):
    async def main():
        clock = asyncio.get_running_loop().time
        began = clock()

        async def get_run(_request):
            raise DilocoError(Reason.STARTING, "loading", num_loaded=count_at(int(clock() - began)))

        calls = SimpleNamespace(get_run=get_run, aclose=lambda: asyncio.sleep(0))
        monkeypatch.setattr(
            "learner_client.transport.leaders.GrpcTransport", lambda *_, **__: calls
        )
        with pytest.raises(DilocoError, match="loading"):
            await run_info._wait(LeaderSearch("127.0.0.1:1", name="settings"), 10.0)
        assert 10.0 <= clock() - began - last_advance_s <= 12.0

    run_in_virtual_time(main())


def test_a_script_that_waits_for_the_settings_asks_the_standby_to_lead(monkeypatch):
    callers = []

    async def get_run(request):
        callers.append(request.waiting_learner_id)
        raise DilocoError(Reason.RUN_MISMATCH if callers[-1] else Reason.NOT_LEADING, "no")

    calls = SimpleNamespace(get_run=get_run, aclose=lambda: asyncio.sleep(0))
    monkeypatch.setattr("learner_client.transport.leaders.GrpcTransport", lambda *_, **__: calls)
    monkeypatch.setenv("DILOCO_LEARNER_ID", "east")
    with pytest.raises(DilocoError):
        run_info.wait_for_settings("127.0.0.1:1", timeout_s=5.0)
    assert callers == ["", "east"]
