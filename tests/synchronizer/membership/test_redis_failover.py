"""Redis with replicas, Sentinel or Cluster: the client finds the primary and loses no write."""

import asyncio
import contextlib
import logging

import pytest

from benchmarks.harness.polling import until, wait_for
from decoupled_diloco.errors import DilocoError, Reason
from decoupled_diloco.security.identity import Role
from synchronizer_server.membership.redis_connections import RedisFiles
from tests.support.messages import numbers, raises
from tests.support.synchronizer.lease_stores import CALLS, LEASE_CALLS, process_at, prolong, take
from tests.support.synchronizer.redis_layouts import (
    SERVICE,
    RedisLayout,
    frozen,
    is_cluster_ready,
    sentinel_url,
)
from tests.support.synchronizer.redis_server import free_port
from tests.support.tls_files import Authority

pytestmark = [pytest.mark.redis, pytest.mark.asyncio]


@pytest.fixture
def layout(tmp_path):
    with RedisLayout(tmp_path) as made:
        yield made


async def first_view(process):
    """Returns the first view that Redis gives."""
    views = []

    async def answers():
        with contextlib.suppress(DilocoError):
            views.append(await process.lease.read())
        return bool(views)

    await until(answers)
    return views[0]


# -- one address ---------------------------------------------------------------------------------


async def test_a_server_without_hello_serves_every_call(layout):
    server = layout.server("--rename-command", "HELLO", "", password="secret")
    async with process_at(f"redis://:secret@{server.address}/1") as process:
        for call in CALLS.values():
            await call(process)
        assert (await process.lease.read()).term == 1


@pytest.mark.parametrize("name", ["renew", "read", "heartbeat"])
async def test_the_first_call_after_a_managed_failover_reaches_the_new_primary(
    layout, monkeypatch, name
):
    """The name leads to the new primary, and the old one keeps its connections as a replica."""
    old, ips = layout.server(), ["127.0.0.1"]
    port = old.port

    async def look_up(*_, **__):
        return [(0, 0, 0, "", (ips[-1], 0))]

    monkeypatch.setattr(asyncio.get_running_loop(), "getaddrinfo", look_up)
    layout.server("--bind", "127.0.0.2", port=port)  # `first_view` waits for it
    async with (
        process_at(f"redis.test:{port}", "run") as process,
        process_at(f"127.0.0.2:{port}", "run") as direct,
    ):
        await take(process.lease, process.claim(1))
        await first_view(direct)
        old.execute("REPLICAOF", "127.0.0.1", free_port())
        with pytest.raises(DilocoError, match="read-only replica") as caught:
            await CALLS[name](process)
        assert caught.value.reason is Reason.MEMBERSHIP_UNAVAILABLE
        old.execute("REPLICAOF", "NO", "ONE")
        await CALLS[name](process)

        old.execute("REPLICAOF", "127.0.0.1", free_port())
        ips.append("127.0.0.2")
        await CALLS[name](process)
        await direct.membership.set_quorum(3, 1)
        assert (await process.membership.read_back()).quorum == 3


# -- replicas ------------------------------------------------------------------------------------


async def test_no_lease_call_succeeds_until_a_replica_has_its_result(layout):
    primary, *replicas = layout.replicated(2)
    async with (
        process_at(primary.address, "run") as patient,
        process_at(primary.address, "run", timeout_s=1.0) as process,
        process_at(primary.address, "run", min_replicas=0) as careless,
    ):
        with frozen(replicas[0]):
            await take(patient.lease, patient.claim())
        with frozen(*replicas):
            calls = [*LEASE_CALLS.values(), CALLS["set_quorum"]]
            errors = await asyncio.gather(*(x(process) for x in calls), return_exceptions=True)
            assert all("required replicas acknowledged" in str(error) for error in errors), errors
            assert numbers(process.client.trouble) == [0, 1]
            assert await careless.lease.set_in_sync(careless.claim(), ["c"], revision=9)
            await CALLS["heartbeat"](process)
        assert (await patient.lease.read()).in_sync == {"c"}


async def test_a_primary_that_lost_its_replicas_confirms_nothing_if_one_is_required(layout):
    server = layout.server()
    async with process_at(server.address, timeout_s=1.0, min_replicas=1) as process:
        with pytest.raises(DilocoError, match=r"required replicas.*redis_min_replicas"):
            await take(process.lease, process.claim())


async def test_a_server_that_refuses_role_is_taken_to_have_no_replicas(layout, caplog):
    """The Redis user of release 0.1.0 may not call it."""
    server = layout.server()
    server.execute("ACL", "SETUSER", "default", "-role", "-wait")
    with caplog.at_level(logging.INFO):
        async with process_at(server.address) as process:
            for call in LEASE_CALLS.values():
                await call(process)
    assert caplog.text.count("refuses ROLE") == 1
    async with process_at(server.address, min_replicas=1) as process:
        with pytest.raises(DilocoError, match=r"refuses WAIT.*redis_min_replicas"):
            await process.lease.read()


# -- Sentinel ------------------------------------------------------------------------------------


async def test_the_majority_of_sentinels_decides_and_silent_ones_do_not_block(layout):
    primary, former = layout.server(), layout.server()
    sentinels = [layout.sentinel(x.port) for x in (former, primary, primary)]
    url = sentinel_url(sentinels)
    async with process_at(url, "run", min_replicas=0) as process:
        await take(process.lease, process.claim(7))
    assert (primary.execute("GET", process.client.key("term")), former.execute("DBSIZE")) == (
        b"7",
        0,
    )
    with frozen(sentinels[0]):
        async with process_at(url, "run", timeout_s=3600, min_replicas=0) as process:
            assert (await asyncio.wait_for(process.lease.read(), 30)).term == 7
        sentinels[1].kill()
        async with process_at(url, "run", timeout_s=1.5, min_replicas=0) as process:
            assert (await first_view(process)).term == 7


async def test_a_wrong_sentinel_address_is_explained(layout):
    server = layout.server()
    sentinel = layout.sentinel(server.port)
    for url, words in (
        (f"redis+sentinel://{sentinel.address}/other", "monitors no service called 'other'"),
        (f"redis+sentinel://{server.address}/{SERVICE}", "does not answer as a Sentinel"),
        (f"redis+sentinel://127.0.0.1:{free_port()}/{SERVICE}", "no Sentinel names a primary"),
        (f"redis://{sentinel.address}", r"is a Sentinel, which needs redis\+sentinel://"),
    ):
        async with process_at(url) as process:
            with pytest.raises(DilocoError, match=words) as caught:
                await process.lease.read()
        assert caught.value.reason is Reason.MEMBERSHIP_UNAVAILABLE


async def test_sentinels_may_need_no_password_the_same_or_their_own(layout, tmp_path):
    server = layout.server(password="secret")
    own = tmp_path / "sentinel-password"
    own.write_text("other\n")
    for lines, files in (
        ((), RedisFiles()),
        (("requirepass secret",), RedisFiles()),
        (("requirepass other",), RedisFiles(sentinel_password=own)),
    ):
        url = sentinel_url([layout.sentinel(server.port, *lines)], ":secret@")
        async with process_at(url, files=files, min_replicas=0) as process:
            assert (await process.lease.read()).term == 0
    async with process_at(url) as process:
        with pytest.raises(DilocoError, match="password") as caught:
            await process.lease.read()
    assert "secret" not in str(caught.value)


async def test_sentinel_and_primary_are_reached_with_mutual_tls(layout, tmp_path):
    authority = Authority(tmp_path)
    ours, theirs = authority.security(Role.SYNCHRONIZER, "synchronizer-1"), authority.server()
    tls = {
        "tls-cert-file": theirs.cert,
        "tls-key-file": theirs.key,
        "tls-ca-cert-file": authority.ca,
    }
    ports = free_port(), free_port()
    try:
        layout.server(
            *(x for k, v in tls.items() for x in (f"--{k}", str(v))), "--tls-port", str(ports[0])
        )
    except RuntimeError as error:
        if "Bad directive" not in str(error):
            raise
        pytest.skip("this redis-server is built without TLS")
    layout.sentinel(ports[0], *(f"{k} {v}" for k, v in tls.items()), f"tls-port {ports[1]}")
    url = f"rediss+sentinel://127.0.0.1:{ports[1]}/{SERVICE}"
    files = RedisFiles(ca=authority.ca, cert=ours.cert, key=ours.key)
    async with process_at(url, files=files, min_replicas=0) as process:
        assert (await take(process.lease, process.claim(3))).term == 3
    async with process_at(url, files=RedisFiles(ca=Authority(tmp_path, "other").ca)) as process:
        with pytest.raises(DilocoError, match="CERTIFICATE"):
            await process.lease.read()


@pytest.mark.integration
async def test_a_confirmed_write_survives_a_sentinel_failover_with_a_lagging_replica(layout):
    """The old primary then returns with its data, and must confirm nothing."""
    (primary, lagging, _), sentinels = layout.three_nodes(down_after_ms=5000)
    async with (
        process_at(sentinel_url(sentinels), "run", timeout_s=1.5) as process,
        process_at(primary.address, "run", timeout_s=1.5, min_replicas=1) as left_behind,
    ):
        claim = process.claim()
        await prolong(process.lease, claim, in_sync=("a", "b"))
        lagging.execute("CONFIG", "SET", "masterauth", "wrong")  # it cannot reconnect
        lagging.execute("CLIENT", "KILL", "TYPE", "MASTER")
        assert await process.lease.set_in_sync(claim, ["a"], revision=1)
        with frozen(primary, sentinels[0]):
            lagging.execute("CONFIG", "SET", "masterauth", "")
            assert (await first_view(process)).in_sync == {"a"}
        with pytest.raises(DilocoError):
            await left_behind.lease.set_in_sync(claim, ["b"], revision=2)
        assert (await first_view(process)).in_sync == {"a"}


# -- Cluster -------------------------------------------------------------------------------------


@pytest.mark.integration
async def test_any_node_of_a_cluster_serves_through_a_failover_and_a_migration(layout):
    if b"redis_version:6" in layout.server().execute("INFO", "server"):
        pytest.skip("the test's cluster needs Redis 7 to choose its ports")
    primary, replica, other = nodes = layout.cluster()
    for node in nodes:
        async with process_at(node.address, "run") as process:
            for call in CALLS.values():
                await call(process)
            assert (await process.lease.read()).term == 1
    url = f"redis+cluster://{','.join(node.address for node in nodes)}"
    async with process_at(url, "run") as process:
        assert await process.lease.set_in_sync(process.claim(), ["kept"], revision=5)
        primary.kill()
        replica.execute("CLUSTER", "FAILOVER", "TAKEOVER")
        assert (await first_view(process)).in_sync == {"kept"}

        slot = replica.execute("CLUSTER", "KEYSLOT", process.client.key("term"))
        source, target = (node.execute("CLUSTER", "MYID") for node in (replica, other))
        wait_for(lambda: _is_primary(other, source), "the takeover to spread")
        other.execute("CLUSTER", "SETSLOT", slot, "IMPORTING", source)
        replica.execute("CLUSTER", "SETSLOT", slot, "MIGRATING", target)
        keys = replica.execute("CLUSTER", "GETKEYSINSLOT", slot, 100)
        replica.execute("MIGRATE", "127.0.0.1", other.port, "", 0, 30_000, "KEYS", *keys)
        with raises(Reason.MEMBERSHIP_UNAVAILABLE, "cluster", "moving"):
            await process.lease.read()
        for node in (other, replica):
            node.execute("CLUSTER", "SETSLOT", slot, "NODE", target)
        assert (await first_view(process)).in_sync == {"kept"}


def _is_primary(observer, node_id):
    lines = observer.execute("CLUSTER", "NODES").splitlines()
    return is_cluster_ready(observer) and any(
        x.startswith(node_id) and b"master" in x for x in lines
    )
