"""A joining learner sees the load of a restarted synchronizer advance, and waits for it."""

import asyncio
import contextlib
import threading

import aiohttp
import pytest

from benchmarks.harness.polling import until
from decoupled_diloco.errors import DilocoError, Reason
from decoupled_diloco.health import check_serving
from decoupled_diloco.rpc.rotating import RotatingConnection
from decoupled_diloco.security.credentials import PLAINTEXT
from decoupled_diloco.storage.cuts import StoredCut
from decoupled_diloco.v1.admin_pb2 import GetStatusRequest, PromoteRequest
from diloco_fleet.local.plan import free_ports
from synchronizer_server.store.range_log import RangeLog
from tests.support.synchronizer import shard_kit
from tests.support.synchronizer.fake_learner import PATIENCE_S
from tests.support.synchronizer.redis_server import running_redis
from tests.support.tiers import for_release

pytestmark = [pytest.mark.asyncio, pytest.mark.integration]

RUN = shard_kit.settings_for(lease_timeout_s=3.0)


@contextlib.asynccontextmanager
async def loading(path, monkeypatch, num_shards, **settings):
    """Yields a restarted hub, and a semaphore of the fragments or ranges that it may read."""
    async with shard_kit.scripted(path, num_shards, RUN) as fleet:
        await fleet.round()
    reads = threading.Semaphore(0)
    reader, name = (RangeLog, "rebuild") if num_shards > 1 else (StoredCut, "read")
    read = getattr(reader, name)

    def read_when_allowed(*arguments):
        assert reads.acquire(timeout=PATIENCE_S)
        return read(*arguments)

    monkeypatch.setattr(reader, name, read_when_allowed)
    monkeypatch.setattr("synchronizer_server.server._LONG_LOAD_S", 0.02)
    monkeypatch.setattr("learner_client.sync.join_wait._FOLLOW_S", 0.05)
    async with shard_kit.running(path, num_shards, RUN, waits=False, **settings) as hub:
        try:
            yield hub, reads
        finally:
            reads.release(100)


async def join_during_load(hub, reads, *, lacks_peer=False):
    learner = hub.learner(shard_kit.Model(), "a")
    session = learner._session
    async with contextlib.AsyncExitStack() as stack:
        joining = asyncio.create_task(stack.enter_async_context(learner))
        for count in (1, 2):
            before = session.exchange.connection.join_progress.count
            reads.release()
            await until(lambda n=count: n in session._search.loads._highest.values())
            assert session.exchange.connection.join_progress.count > before
        reads.release(100)
        if lacks_peer:
            await until(
                lambda: (core := shard_kit.election_of(hub)) and "promote" in core.why_waiting
            )
            request = PromoteRequest(lost_hub=True, request_id="promote")
            await hub.server.node._promotion.promote(request)
        await joining
        assert learner.global_step == 1


@pytest.mark.parametrize("num_shards", [1, *for_release(2)])
async def test_each_loaded_fragment_advances_a_join(tmp_path, monkeypatch, num_shards):
    async with loading(tmp_path, monkeypatch, num_shards) as (hub, reads):
        await join_during_load(hub, reads)


@pytest.mark.release
@pytest.mark.redis
@pytest.mark.parametrize("num_shards", [1, 2])
async def test_a_load_before_the_election_advances_a_join(tmp_path, monkeypatch, num_shards):
    (key := tmp_path / "key").write_text("a key of sixteen bytes")
    peer = f"127.0.0.1:{free_ports(0)[0]}"
    with running_redis(tmp_path) as redis:
        peered = {"redis": f"redis://{redis.address}", "peers": peer, "key_file": key}
        async with loading(tmp_path / "store", monkeypatch, num_shards, **peered) as (hub, reads):
            await join_during_load(hub, reads, lacks_peer=True)


async def test_a_loading_synchronizer_is_not_healthy_and_has_no_status(tmp_path, monkeypatch):
    async with loading(tmp_path, monkeypatch, 1) as (hub, reads):
        reads.release()
        await until(lambda: hub.server.node)
        with pytest.raises(DilocoError, match="NOT_SERVING"):
            await asyncio.to_thread(check_serving, hub.address, timeout_s=PATIENCE_S)
        async with contextlib.aclosing(
            RotatingConnection(hub.address, "control", PLAINTEXT)
        ) as calls:
            with pytest.raises(DilocoError, match="loading its store") as caught:
                await calls.ask(lambda link: link.admin.GetStatus(GetStatusRequest()))
        assert caught.value.reason is Reason.STARTING
        reads.release(100)
        await hub.serves()
        await asyncio.to_thread(check_serving, hub.address, timeout_s=PATIENCE_S)


async def test_a_loading_synchronizer_passes_its_startup_probe_but_is_not_ready(
    tmp_path, monkeypatch
):
    address = f"127.0.0.1:{free_ports(0)[0]}"
    patience = aiohttp.ClientTimeout(PATIENCE_S)
    async with (
        loading(tmp_path, monkeypatch, 1, http_address=address) as (hub, reads),
        aiohttp.ClientSession(f"http://{address}", timeout=patience) as client,
    ):

        async def status_of(path):
            async with client.get(path) as response:
                return response.status

        reads.release()
        await until(lambda: hub.server.node)
        expected = {"/healthz": 200, "/readyz": 503, "/metrics": 503, "/status.json": 503}
        assert {path: await status_of(path) for path in expected} == expected
        reads.release(100)
        await hub.serves()
        assert {await status_of(path) for path in expected} == {200}
