"""The timeout of a shard measures silence on an open connection, not the time to open it."""

import asyncio
import contextlib
import time

import pytest

from benchmarks.harness.polling import until
from decoupled_diloco.errors import Reason
from decoupled_diloco.rpc.channel import open_channel, parse_address
from decoupled_diloco.security.credentials import PLAINTEXT
from synchronizer_server.shards import links
from synchronizer_server.shards.group import Shards
from tests.support.messages import raises
from tests.support.synchronizer.fake_learner import PATIENCE_S
from tests.support.synchronizer.shard_kit import Replica, settings_for

pytestmark = [pytest.mark.asyncio, pytest.mark.integration]

LEASE_TIMEOUT_S = 1.5


@contextlib.asynccontextmanager
async def behind_a_gate(path):
    """Yields two shards, and an event without which no byte passes to or from the first."""
    replica, is_open, pipes = Replica(path, 2), asyncio.Event(), []

    async def pipe(reader, writer):
        with contextlib.closing(writer), contextlib.suppress(ConnectionError):
            while data := await reader.read(1 << 16):
                await is_open.wait()
                writer.write(data)

    async def forward(reader, writer):
        answers, requests = await asyncio.open_connection(*parse_address(replica.addresses[0]))
        pipes.extend(map(asyncio.create_task, (pipe(reader, requests), pipe(answers, writer))))

    for number in range(2):
        replica.start_shard(number)
    try:
        async with await asyncio.start_server(forward, "127.0.0.1", 0) as gate:
            addresses = [f"127.0.0.1:{gate.sockets[0].getsockname()[1]}", replica.addresses[1]]
            settings = settings_for(lease_timeout_s=LEASE_TIMEOUT_S)
            try:
                yield Shards(addresses, settings, "any", PLAINTEXT, open_channel), is_open
            finally:
                for task in pipes:
                    task.cancel()
    finally:
        for number in range(2):
            await replica.stop_shard(number)


async def test_slow_handshake_succeeds_and_later_silence_loses_the_shard(tmp_path):
    async with behind_a_gate(tmp_path) as (shards, is_open):
        asyncio.get_running_loop().call_later(LEASE_TIMEOUT_S, is_open.set)
        async with shards.connect() as group:
            assert [x.is_connected for x in shards.views] == [True, True]
            is_open.clear()
            error = await asyncio.wait_for(asyncio.shield(group.lost), PATIENCE_S)
    assert error.message == f"shard 0 at {shards.addresses[0]}: no answer for 0.9 s"


async def test_stall_of_the_synchronizer_does_not_lose_a_shard(tmp_path):
    async with behind_a_gate(tmp_path) as (shards, is_open):
        is_open.set()
        async with shards.connect() as group:
            before = shards.views[0].info
            time.sleep(LEASE_TIMEOUT_S)  # noqa: ASYNC251 - this is the stall
            await until(lambda: group.lost.done() or shards.views[0].info is not before)
            assert not group.lost.done()


async def test_handshake_that_never_ends_is_given_up(tmp_path, monkeypatch):
    monkeypatch.setattr(links, "_CONNECT_S", 0.2)
    async with behind_a_gate(tmp_path) as (shards, _):
        with raises(Reason.UNAVAILABLE, "shard 0", "0.2 s"):
            await shards.connect().__aenter__()
