"""Addresses of Redis: their forms, and names that DNS resolves slowly or not at all."""

import asyncio
import gc
import socket

import pytest

from decoupled_diloco.errors import DilocoError, Reason, UsageError
from synchronizer_server.membership.redis_address import parse_redis_address
from synchronizer_server.membership.redis_client import RedisClient
from synchronizer_server.membership.redis_connections import RedisFiles
from synchronizer_server.settings import ServerSettings
from tests.support.messages import raises
from tests.support.synchronizer.lease_stores import process_at
from tests.support.synchronizer.redis_server import running_redis


@pytest.mark.parametrize(
    ("text", "where", "database", "is_tls", "login"),
    [
        ("host", "host:6379", 0, False, (None, None)),
        ("REDISS://u:p%40:w@Host:1/3", "host:1", 3, True, ("u", "p@:w")),
        ("redis://:p@ss@[::1]/", "[::1]:6379", 0, False, (None, "p@ss")),
        (
            "redis+sentinel://a,b:1,[::1]/main",
            "a:26379,b:1,[::1]:26379/main",
            0,
            False,
            (None,) * 2,
        ),
        ("rediss+sentinel://u@a,a/main/2", "a:26379/main", 2, True, ("u", None)),
        ("redis+cluster://:x,y@a,b:1", "a:6379,b:1", 0, False, (None, "x,y")),
    ],
)
def test_an_address_is_parsed_and_shown_without_its_login(text, where, database, is_tls, login):
    address = parse_redis_address(text)
    assert (str(address), address.database, address.is_tls) == (where, database, is_tls)
    assert (address.username, address.password) == login


@pytest.mark.parametrize(
    ("text", "words"),
    [
        ("redis+sentinel://:hunter2@a,b", "lacks the name"),
        ("redis+sentinel://:hunter2@a,,b/main", "cannot be read"),
        ("redis+sentinel://:hunter2@a/main/x", "cannot be read"),
        ("redis+cluster://:hunter2@a/1", "only database 0"),
        ("redis://:hunter2@a,b", "several hosts"),
        ("sentinel://:hunter2@a/main", r"redis\+sentinel://"),
    ],
)
def test_an_invalid_address_is_refused_with_the_remedy(text, words):
    with pytest.raises(UsageError, match=words) as caught:
        parse_redis_address(text)
    assert caught.value.reason is Reason.CONFIG_INVALID
    assert "hunter2" not in str(caught.value)


def test_settings_that_do_not_fit_are_refused(tmp_path):
    with pytest.raises(UsageError, match="redis_sentinel_password_file is for Sentinel"):
        RedisClient("127.0.0.1", "run", files=RedisFiles(sentinel_password=tmp_path))
    with pytest.raises(UsageError, match="redis_min_replicas is -1"):
        ServerSettings(redis_min_replicas=-1)


@pytest.mark.redis
@pytest.mark.asyncio
async def test_a_dns_outage_costs_one_lookup_and_leaves_no_unretrieved_error(tmp_path, monkeypatch):
    loop, lookups, unhandled = asyncio.get_running_loop(), [], []

    async def look_up(*_, **__):
        lookups.append(loop.create_future())
        return await lookups[-1]

    monkeypatch.setattr(loop, "getaddrinfo", look_up)
    loop.set_exception_handler(lambda _, context: unhandled.append(context))
    outage = socket.gaierror(socket.EAI_AGAIN, "Temporary failure in name resolution")
    async with process_at("redis.test", timeout_s=0.02) as process:
        for _ in range(5):
            with pytest.raises(DilocoError, match="no answer within"):
                await process.lease.read()
        assert len(lookups) == 1
        lookups.pop().set_exception(outage)
        await asyncio.sleep(0)  # the look-up ends without a caller
    with running_redis(tmp_path) as server:
        async with process_at(f"redis.test:{server.port}") as process:

            async def read_with(answer):
                reading = asyncio.ensure_future(process.lease.read())
                while not lookups:  # noqa: ASYNC110 - a few turns of the loop
                    await asyncio.sleep(0)
                answer(lookups.pop())
                return await reading

            with raises(Reason.MEMBERSHIP_UNAVAILABLE, "redis.test", "Temporary"):
                await read_with(lambda lookup: lookup.set_exception(outage))
            found = [(0, 0, 0, "", (ip, 0)) for ip in ("127.0.0.2", "127.0.0.1")]
            assert (await read_with(lambda lookup: lookup.set_result(found))).term == 0
    gc.collect()
    assert unhandled == []


@pytest.mark.redis
@pytest.mark.asyncio
async def test_a_silent_dns_server_does_not_delay_reconnecting(tmp_path, monkeypatch):
    """The previous address serves until a late answer replaces it."""
    answers = asyncio.Queue()

    async def look_up(*_, **__):
        ip = await answers.get()
        answers.task_done()
        return [(0, 0, 0, "", (ip, 0))]

    monkeypatch.setattr(asyncio.get_running_loop(), "getaddrinfo", look_up)
    with running_redis(tmp_path) as server:
        client = RedisClient(f"redis.test:{server.port}", "run")
        answers.put_nowait("127.0.0.2")
        with pytest.raises(DilocoError):
            await client.get("term")
        answers.put_nowait("127.0.0.1")
        await answers.join()
        assert await client.get("term") is None
        await client.aclose()
