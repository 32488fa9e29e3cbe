"""The synchronizers' Redis user in Compose has exactly the permissions that they need."""

import hashlib
import time
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

import pytest
import redis as redis_client
from redis.backoff import NoBackoff
from redis.retry import Retry

from decoupled_diloco.errors import DilocoError, Reason, UsageError
from decoupled_diloco.values.versions import Incarnation
from synchronizer_server.membership.redis import RedisMembership
from synchronizer_server.membership.redis_client import RedisClient
from synchronizer_server.membership.redis_connections import RedisFiles
from synchronizer_server.membership.redis_lease import RedisLease
from tests.support.synchronizer.lease_stores import (
    LONG_S,
    RedisBackend,
    claim_of,
    members_of,
    prolong,
    take,
)
from tests.support.synchronizer.redis_server import (
    RedisServer,
    find_redis_server,
    free_port,
    running_command,
    running_redis,
)

USERS = Path(__file__).resolve().parents[3] / "compose/redis/users.acl"
PASSWORD = "correct horse battery staple"


def users(tmp_path: Path) -> Path:
    """The users of compose."""
    digest = hashlib.sha256(PASSWORD.encode()).hexdigest()
    lines = USERS.read_text().replace("PASSWORD_SHA256", digest).splitlines()
    file = tmp_path / "users.acl"
    file.write_text("".join(f"{line}\n" for line in lines if not line.startswith("#")))
    return file


@pytest.fixture
def redis(tmp_path: Path) -> Iterator[RedisServer]:
    """A server with the users of compose."""
    with running_redis(tmp_path, acl=users(tmp_path)) as server:
        yield server


def files(root: Path, password: str = PASSWORD) -> RedisFiles:
    path = root / "redis-password"
    path.write_text(password + "\n")
    return RedisFiles(password=path)


@pytest.mark.redis
@pytest.mark.asyncio
@pytest.mark.parametrize("database", ["", "/3"])
async def test_the_user_may_run_all_membership_and_lease_calls(
    redis: RedisServer, tmp_path: Path, database: str
) -> None:
    client = RedisClient(
        f"redis://synchronizer@{redis.address}{database}",
        "run",
        files=files(tmp_path),
        timeout_s=30.0,
    )
    membership, lease = RedisMembership(client), RedisLease(client)
    lease_store = RedisBackend(redis.address, run_id="run")
    claim = claim_of(lease_store, 1)
    assert (await take(lease, claim)).holder == claim
    assert (await prolong(lease, claim)).holder == claim
    assert await lease.set_in_sync(claim, {"a"}, revision=1)
    incarnation = Incarnation(1, 1)
    assert await membership.grant_incarnation("a", incarnation) == incarnation
    await membership.heartbeat({"a": incarnation, "b": incarnation}, 1)
    await membership.set_quorum(2, 1)
    await membership.mark_drained("c", 1, 1)
    assert await membership.mark_seeded(1)
    assert await membership.is_seeded()
    assert (await membership.read_back()).quorum == 2
    assert await membership.expire(LONG_S, 1) == []
    assert await membership.remove("a", incarnation, 1)
    assert [x.learner_id for x in await members_of(membership)] == ["b"]
    await lease.release(claim)
    assert (await lease.read()).holder is None
    await client.aclose()


@pytest.mark.redis
@pytest.mark.asyncio
async def test_the_users_writes_survive_a_restart(tmp_path: Path) -> None:
    """Redis reads its file of appended transactions with the rules of the default user."""
    claim = None
    for _ in range(2):
        with running_redis(tmp_path, acl=users(tmp_path), is_kept=True) as server:
            url = f"redis://synchronizer@{server.address}"
            client = RedisClient(url, "run", files=files(tmp_path), timeout_s=30.0)
            lease = RedisLease(client)
            if claim is None:
                claim = claim_of(RedisBackend(server.address, run_id="run"), 1)
                await take(lease, claim)
                assert await lease.set_in_sync(claim, {"a"}, revision=1)
            view = await lease.read()
            await client.aclose()
        assert (view.term, view.in_sync) == (1, {"a"})


@pytest.mark.redis
@pytest.mark.asyncio
@pytest.mark.parametrize("rule", ["+info", "-info"])
async def test_a_restart_resets_the_uptime_even_if_the_user_may_not_ask_for_it(
    tmp_path: Path, rule: str
) -> None:
    port = free_port()
    command = [find_redis_server(), "--port", str(port), "--bind", "127.0.0.1", "--save", ""]
    command += ["--user", "default", "on", "nopass", "~*", "+@all", rule]
    client = RedisClient(f"redis://127.0.0.1:{port}", "run", timeout_s=30.0)
    lease = RedisLease(client)
    for _ in range(2):
        started_at = time.monotonic()
        with running_command(command, tmp_path, port):
            first = await lease.read()
            assert first.uptime_s <= time.monotonic() - started_at
            assert (await lease.read()).uptime_s > first.uptime_s
    await client.aclose()


@pytest.mark.redis
def test_all_other_commands_are_denied(redis: RedisServer) -> None:
    host, _, port = redis.address.rpartition(":")

    def connected(**who: str) -> redis_client.Redis:
        # By default a wrong password is tried again, for seconds.
        return redis_client.Redis(host=host, port=int(port), retry=Retry(NoBackoff(), 0), **who)

    with closing(connected(username="synchronizer", password=PASSWORD)) as known:
        assert known.get("diloco:{run}:g0:term") is None
        for words in (
            ("GET", "other"), ("KEYS", "*"), ("FLUSHALL",), ("CONFIG", "SET", "dir", "/tmp"),
            ("ACL", "LIST"), ("SCRIPT", "FLUSH"), ("SHUTDOWN",), ("SUBSCRIBE", "diloco:x"),
            ("MONITOR",), ("EVAL", "return 1", "0"), ("CLIENT", "LIST"),
        ):  # fmt: skip
            with pytest.raises(redis_client.exceptions.NoPermissionError):
                known.execute_command(*words)
    for who in ({}, {"password": PASSWORD}, {"username": "synchronizer", "password": "wrong"}):
        with closing(connected(**who)) as stranger, pytest.raises(redis_client.RedisError):
            stranger.ping()


@pytest.mark.redis
@pytest.mark.asyncio
async def test_a_password_is_read_again_once_its_file_has_changed(
    redis: RedisServer, tmp_path: Path
) -> None:
    client = RedisClient(
        f"redis://synchronizer@{redis.address}", "run", files=files(tmp_path, "wrong")
    )
    with pytest.raises(DilocoError, match="password") as caught:
        await client.get("term")
    assert caught.value.reason is Reason.MEMBERSHIP_UNAVAILABLE
    files(tmp_path)
    assert await client.get("term") is None
    await client.aclose()


def test_an_invalid_password_file_is_refused(tmp_path: Path) -> None:
    for url, password, reason in (
        ("redis://user:given@127.0.0.1:1", PASSWORD, Reason.CONFIG_CONFLICT),
        ("redis://user@127.0.0.1:1", "", Reason.CONFIG_INVALID),
        ("redis://user@127.0.0.1:1", "two\nlines", Reason.CONFIG_INVALID),
    ):
        with pytest.raises(UsageError, match="redis_password_file") as caught:
            RedisClient(url, "run", files=files(tmp_path, password))
        assert caught.value.reason is reason
        assert "given" not in caught.value.message.replace("is given", "")
