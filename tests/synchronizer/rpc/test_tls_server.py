"""TLS between a synchronizer and its clients, its standby and Redis."""

import asyncio
import contextlib
import functools
import logging
import ssl
import urllib.request
from collections.abc import AsyncIterator, Callable, Iterator
from contextlib import ExitStack, closing
from pathlib import Path

import pytest
import redis as redis_client

from benchmarks.harness.polling import wait_for
from decoupled_diloco.errors import DilocoError, Reason, UsageError
from decoupled_diloco.health import check_serving
from decoupled_diloco.rpc.channel import add_port
from decoupled_diloco.security.credentials import PLAINTEXT, Security
from decoupled_diloco.security.identity import Role
from diloco_fleet.admin.operator_client import OperatorClient
from diloco_fleet.admin.status import StatusClient
from synchronizer_server.election.peers import PeerClient
from synchronizer_server.membership.redis_address import require_secure_redis
from synchronizer_server.membership.redis_client import RedisClient, RedisFiles
from synchronizer_server.replication.follower import Follower
from synchronizer_server.settings import ServerSettings
from tests.support.synchronizer import replication_kit as kit
from tests.support.synchronizer.redis_server import RedisServer, free_port, running_redis
from tests.support.synchronizer.served_process import Served
from tests.support.tls_files import Authority, lock_key, passwords_given


def flags_of(security: Security, ca: Path) -> tuple[str, ...]:
    return ("--tls-cert", str(security.cert), "--tls-key", str(security.key), "--tls-ca", str(ca))


@pytest.fixture
def start(tmp_path: Path) -> Iterator[Callable[..., Served]]:
    """Starts synchronizers, and leaves none behind."""
    with ExitStack() as stack:
        yield functools.partial(Served, stack, tmp_path)


def assert_refused(ask: Callable[[], object], words: str) -> None:
    """Checks that all attempts fail and one gives the reason. A reset may hide a TLS alert."""

    def is_reported() -> bool:
        with pytest.raises(DilocoError) as caught:
            ask()
        return caught.value.reason is Reason.TLS_FAILED and words in caught.value.message

    wait_for(is_reported)


@pytest.mark.integration
def test_tls_server_answers_only_callers_with_a_certificate(
    start: Callable[..., Served], tmp_path: Path
) -> None:
    authority, other = Authority(tmp_path), Authority(tmp_path, "other")
    health = f"127.0.0.1:{free_port()}"
    process = start(
        *flags_of(authority.server(), authority.ca),
        "--health-address", health, "--http-address", "127.0.0.1:0",
    )  # fmt: skip
    address = f"127.0.0.1:{process.port}"
    wait_for(lambda: "status page at" in process.output())
    with closing(StatusClient(address, authority.security(Role.VIEWER, "ada"))) as client:
        assert client.status().role == "leading"
    with OperatorClient(address, authority.security(Role.OPERATOR, "ada")) as operator:
        assert operator.status().quorum == 1
    for security, words in (
        (PLAINTEXT, "uses TLS"),
        (other.security(Role.VIEWER, "eve", trusts=authority), "not an authority in tls_ca"),
        (authority.security(Role.VIEWER, "eve", trusts=other), "is not trusted"),
    ):
        with closing(StatusClient(address, security)) as client:
            assert_refused(client.look, words)
        with OperatorClient(address, security) as operator:
            assert_refused(operator.status, words)

    check_serving(health, timeout_s=60.0)  # probes need no certificate
    url = next(word for word in process.output().split() if word.startswith("http://"))
    with urllib.request.urlopen(f"{url.rstrip('/')}/metrics", timeout=60) as page:
        assert b"diloco_" in page.read()
    assert process.stop() == 143


@pytest.mark.parametrize(
    ("changes", "words"),
    [
        ({"known_tokens": Path("table")}, "known_tokens is given without tls_cert"),
        (
            {
                "known_tokens": Path("table"), "tls_cert": Path("c"), "tls_key": Path("k"),
                "peers": "127.0.0.1:2",
            },
            "without token_file",
        ),
        ({"redis_cert": Path("c")}, "redis_cert and redis_key"),
        ({"denied_file": Path("denied")}, "denied_file is given without tls_cert"),
    ],
)  # fmt: skip
def test_settings_that_do_not_go_together_are_refused(changes: dict[str, object], words: str):
    with pytest.raises(UsageError, match=words) as caught:
        ServerSettings(**changes)  # type: ignore[arg-type]
    assert caught.value.reason is Reason.CONFIG_CONFLICT


@pytest.mark.asyncio
async def test_a_standby_follows_over_tls_and_says_why_it_cannot(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    authority, other = Authority(tmp_path), Authority(tmp_path, "other")
    leader = authority.server()
    monkeypatch.setattr(kit, "add_port", lambda server, address: add_port(server, address, leader))
    lineage = kit.Lineage()
    lineage.round()

    def standby(security: Security) -> kit.Standby:
        made = kit.Standby()
        made.follower = Follower(
            made.store, made.runner, kit.SETTINGS, standby_id=made.standby_id,
            heard=kit.believes, key=kit.KEY, security=security,
        )  # fmt: skip
        return made

    async with kit.leading(lineage) as led:
        good = standby(authority.security(Role.SYNCHRONIZER, "synchronizer-1"))
        async with good.following(led.address):
            await good.has(lineage)
        stranger = standby(other.security(Role.SYNCHRONIZER, "synchronizer-1", trusts=authority))
        async with asyncio.timeout(60):
            error = await stranger.follow_once(led.address)
            while error.reason is not Reason.TLS_FAILED:
                error = await stranger.follow_once(led.address)
        assert "not an authority in tls_ca" in error.message
        stranger.runner.close()


@pytest.mark.asyncio
async def test_peers_that_do_not_trust_each_other_are_named_in_the_log(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    authority, other = Authority(tmp_path), Authority(tmp_path, "other")
    leader = authority.server()
    monkeypatch.setattr(kit, "add_port", lambda server, address: add_port(server, address, leader))
    async with kit.leading() as led:
        security = authority.security(Role.SYNCHRONIZER, "synchronizer-1", trusts=other)
        asker = PeerClient(
            [led.address], run_id="run", key=kit.KEY, on_claim=lambda *_: False, security=security
        )
        with caplog.at_level(logging.WARNING):
            async with asyncio.timeout(60):
                while not any("TLS_FAILED" in x and led.address in x for x in caplog.messages):
                    assert await asker.ask() == []
                    await asyncio.sleep(0.1)


class Guarded:
    """A TLS proxy for Redis that requires client certificates and records the callers."""

    def __init__(self, address: str) -> None:
        self._host, _, self._port = address.rpartition(":")
        self.serials: list[str] = []
        self.port = 0

    async def _serve(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self.serials.append(writer.get_extra_info("peercert")["serialNumber"])
        inner, out = await asyncio.open_connection(self._host, int(self._port))
        try:
            await asyncio.gather(_pump(reader, out), _pump(inner, writer))
        finally:
            writer.close()

    @contextlib.asynccontextmanager
    async def running(self, security: Security, ca: Path) -> AsyncIterator[Guarded]:
        context = ssl.create_default_context(ssl.Purpose.CLIENT_AUTH, cafile=ca)
        context.load_cert_chain(str(security.cert), security.key)
        context.verify_mode = ssl.CERT_REQUIRED
        server = await asyncio.start_server(self._serve, "127.0.0.1", 0, ssl=context)
        self.port = server.sockets[0].getsockname()[1]
        try:
            yield self
        finally:
            server.close()


async def _pump(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
    with contextlib.suppress(OSError):
        while data := await reader.read(65536):
            writer.write(data)
            await writer.drain()
    writer.close()


@pytest.fixture
def redis(tmp_path: Path) -> Iterator[RedisServer]:
    with running_redis(tmp_path) as server:
        host, _, port = server.address.rpartition(":")
        with redis_client.Redis(host=host, port=int(port)) as made:
            made.execute_command(
                "ACL", "SETUSER", "diloco", "on", ">secret", "~diloco:*", "+@read", "+ping"
            )
        yield server


@pytest.mark.redis
@pytest.mark.asyncio
async def test_redis_is_reached_with_certificates_as_a_user_and_both_may_change(
    redis: RedisServer, tmp_path: Path
) -> None:
    authority, other = Authority(tmp_path), Authority(tmp_path, "other")
    synchronizer = authority.security(Role.SYNCHRONIZER, "synchronizer-1")
    files = RedisFiles(ca=authority.ca, cert=synchronizer.cert, key=synchronizer.key)
    async with Guarded(redis.address).running(authority.server(), authority.ca) as guarded:

        def client(user: str = "diloco", files: RedisFiles = files) -> RedisClient:
            url = f"rediss://{user}:secret@127.0.0.1:{guarded.port}"
            return RedisClient(url, "run", files=files, timeout_s=30.0)

        good = client()
        assert await good.get("members") is None
        before = guarded.serials[-1]
        authority.security(Role.SYNCHRONIZER, "synchronizer-1")
        assert await good.get("members") is None
        assert guarded.serials[-1] != before, "shown anew"
        await good.aclose()
        for wrong, words in (
            (client("nobody"), "password"),
            (client(files=RedisFiles(ca=other.ca, cert=files.cert, key=files.key)), "CERTIFICATE"),
            (client(files=RedisFiles(ca=authority.ca)), "cannot be used"),
        ):
            with pytest.raises(DilocoError, match=words) as caught:
                await wrong.get("members")
            assert caught.value.reason is Reason.MEMBERSHIP_UNAVAILABLE
            assert "secret" not in caught.value.message
            await wrong.aclose()


def test_files_for_a_redis_in_plaintext_are_refused(tmp_path: Path) -> None:
    files = RedisFiles(ca=Authority(tmp_path).ca)
    with pytest.raises(UsageError, match="rediss://") as caught:
        RedisClient("redis://127.0.0.1:1", "run", files=files)
    assert caught.value.reason is Reason.CONFIG_CONFLICT
    with pytest.raises(UsageError, match="cannot be read"):
        RedisClient("rediss://127.0.0.1:1", "run", files=RedisFiles(ca=tmp_path / "missing"))
    nonsense = tmp_path / "nonsense"
    nonsense.write_text("nonsense")
    with pytest.raises(UsageError, match="cannot be loaded"):
        RedisClient("rediss://127.0.0.1:1", "run", files=RedisFiles(ca=nonsense))


def test_encrypted_redis_key_is_refused_without_a_prompt(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    security = Authority(tmp_path).security(Role.SYNCHRONIZER, "synchronizer-1")
    assert security.cert is not None
    assert security.key is not None
    lock_key(security.key)
    passwords = passwords_given(monkeypatch)
    with pytest.raises(UsageError, match="cannot be loaded") as caught:
        RedisClient("rediss://h", "run", files=RedisFiles(cert=security.cert, key=security.key))
    assert caught.value.reason is Reason.CONFIG_INVALID
    assert passwords == [""], "None would ask on the terminal"


@pytest.mark.parametrize(
    ("url", "is_refused"),
    [
        ("redis://user:secret@redis.example.org:6379", True),
        ("10.0.0.7:6379", True),
        ("rediss://redis.example.org", False),
        ("REDISS://redis.example.org", False),
        ("redis://127.0.0.1:6379", False),
        ("redis://[::1]", False),
    ],
)
def test_plaintext_redis_beyond_loopback_requires_insecure(url: str, is_refused: bool) -> None:
    require_secure_redis(url, insecure=is_refused)
    if is_refused:
        with pytest.raises(UsageError, match=r"rediss.*--insecure") as caught:
            require_secure_redis(url, insecure=False)
        assert "secret" not in caught.value.message
