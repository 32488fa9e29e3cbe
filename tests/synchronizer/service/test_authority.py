"""Joining with a code, renewal and revocation, over real TLS."""

import asyncio
import contextlib
import shutil
import socket
import socketserver
import stat
import threading
from datetime import UTC, datetime, timedelta

import msgspec
import pytest
from cryptography import x509
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric import rsa

from benchmarks.harness.polling import until
from decoupled_diloco.errors import DilocoError, Reason
from decoupled_diloco.rpc import enrollment
from decoupled_diloco.rpc.channel import Address
from decoupled_diloco.security.authority import open_authority
from decoupled_diloco.security.certificates import (
    KeyPair,
    issue,
    key_pem,
    load_certificate,
    new_authority,
    new_key,
    pem_of,
)
from decoupled_diloco.security.codes import new_code
from decoupled_diloco.security.identity import Role, Scope
from decoupled_diloco.v1 import admin_pb2
from synchronizer_server.node import own_certificates
from synchronizer_server.rpc.access import OPERATORS, RULES
from synchronizer_server.service import authority as service
from tests.support.messages import raises
from tests.support.synchronizer.own_authority import enroll, hub_in
from tests.support.tls_files import put

pytestmark = pytest.mark.asyncio

GET_RUN = "AdminService/GetRun"
ENROLL = "AuthorityService/Enroll"


@pytest.fixture
def site(tmp_path):
    return tmp_path / "site"


@pytest.fixture
def always_due(monkeypatch):
    monkeypatch.setattr(enrollment, "_RENEW_AT", -1.0)


def write_pair(folder, pair, authorities):
    folder.mkdir(exist_ok=True)
    for name, content in (("tls.crt", pair.cert), ("tls.key", pair.key), ("ca.crt", authorities)):
        put(folder / name, content)
    return folder


def write_authority(root, pair):
    (root / "authority").mkdir(exist_ok=True)
    put(root / "authority/ca.key", pair.key)
    put(root / "authority/ca.crt", pair.cert)


def signer_in(root):
    return open_authority(root / "authority").current()


async def reason_of(hub, folder, method=GET_RUN):
    """A caller that is admitted to GetRun learns that the hub is starting."""
    with pytest.raises(DilocoError) as caught:
        await hub.call(folder, method)
    return caught.value.reason


async def test_a_code_gives_a_learners_certificate_for_one_run(tmp_path, site):
    async with hub_in(tmp_path, run_id="größe") as hub:
        code = hub.code()
        certificate = await enroll(code, site)
        assert await reason_of(hub, site) is Reason.STARTING
    assert certificate.uris == ("spiffe://diloco/learner/east",)
    assert certificate.scope == Scope(run="größe", code=code.id)
    assert not certificate.for_servers
    assert round((certificate.not_after - datetime.now(UTC)) / timedelta(days=1)) == 30
    for key in (site / "tls.key", tmp_path / "authority/ca.key", hub.store / "operator/tls.key"):
        assert stat.S_IMODE(key.stat().st_mode) == 0o600


async def test_neither_a_code_nor_its_certificate_can_give_an_operator_command(tmp_path, site):
    commands = [x.partition("v1.")[2] for x, rule in RULES.items() if rule.roles & OPERATORS]
    commands = [x for x in commands if x.startswith(("Admin", "Authority")) and x != GET_RUN]
    assert {"AdminService/DrainLearner", "AuthorityService/Invite"} < set(commands)
    async with hub_in(tmp_path) as hub:
        code = hub.code()
        await enroll(code, site)
        signer = signer_in(tmp_path).cert
        pair = code.unpack(load_certificate(signer, "ca.crt").parsed)
        bare = write_pair(tmp_path / "code", pair, signer)
        for command in commands:
            assert await reason_of(hub, site, command) is Reason.PERMISSION_DENIED, command
        for command in (*commands, GET_RUN, "ProbeService/Probe"):
            assert await reason_of(hub, bare, command) is Reason.PERMISSION_DENIED, command


async def test_the_code_of_another_hub_is_refused(tmp_path, site):
    async with hub_in(tmp_path / "a") as ours, hub_in(tmp_path / "b") as other:
        code = other.code()
        with raises(Reason.CONFIG_INVALID, ours.address, code.id, "another hub"):
            await enroll(code, site, ours.address)
    assert not (site / "tls.crt").exists()


async def test_a_code_with_a_wrong_secret_is_refused(tmp_path, site):
    async with hub_in(tmp_path) as hub:
        with raises(Reason.CONFIG_INVALID, "mistyped"):
            await enroll(msgspec.structs.replace(hub.code(), secret=hub.code().secret), site)


async def test_an_expired_code_is_refused_by_the_site_and_by_the_hub(tmp_path, site):
    async with hub_in(tmp_path) as hub:
        signer = signer_in(tmp_path)
        then = datetime.now(UTC) - timedelta(minutes=2)
        code = new_code(signer, "run", [hub.address], now=then, days=1 / 1440)
        with raises(Reason.CONFIG_INVALID, code.id, "expired", "diloco invite"):
            await enroll(code, site)
        pair = code.unpack(load_certificate(signer.cert, "ca.crt").parsed)
        bare = write_pair(tmp_path / "code", pair, signer.cert)
        assert await reason_of(hub, bare, ENROLL) is Reason.UNAVAILABLE, "no handshake succeeds"


async def test_another_run_of_the_same_authority_refuses_code_and_certificate(tmp_path, site):
    async with hub_in(tmp_path, "a", run_id="a") as a, hub_in(tmp_path, "b", run_id="b") as b:
        with raises(Reason.CONFIG_INVALID, "'a'", "'b'"):
            await enroll(a.code(), site, b.address)
        await enroll(a.code(), site)
        assert await reason_of(b, site) is Reason.PERMISSION_DENIED
        assert await reason_of(b, a.store / "operator") is Reason.PERMISSION_DENIED


async def test_a_certificate_without_a_run_is_accepted_but_not_renewed(tmp_path, site):
    async with hub_in(tmp_path) as hub:
        signer = signer_in(tmp_path)
        pair = issue(signer, Role.LEARNER, "east", now=datetime.now(UTC), days=1)
        write_pair(site, pair, signer.cert)
        assert await reason_of(hub, site) is Reason.STARTING
        assert await reason_of(hub, site, ENROLL) is Reason.PERMISSION_DENIED


async def test_a_site_asks_again_only_when_its_certificate_is_due(tmp_path, site):
    async with hub_in(tmp_path) as hub:
        code = hub.code()
        first = await enroll(code, site)
    assert await enroll(code, site) == first


@pytest.mark.usefixtures("always_due")
async def test_a_site_renews_at_a_standby_without_its_code_and_keeps_its_key(tmp_path, site):
    async with hub_in(tmp_path, "a") as leader:
        code = leader.code()
        first = await enroll(code, site)
    spent = msgspec.structs.replace(code, secret=b"", packed=b"")
    async with hub_in(tmp_path, "b") as standby:
        second = await enroll(spent, site, leader.address, standby.address)
        with raises(Reason.CONFIG_INVALID, "learner/east"):
            await enroll(spent, site, standby.address, name="west")
    assert second.parsed.serial_number != first.parsed.serial_number
    assert second.parsed.public_key() == first.parsed.public_key()
    assert (second.uris, second.scope) == (first.uris, first.scope)


@pytest.mark.usefixtures("always_due")
async def test_a_revoked_code_and_its_sites_stay_refused_after_a_restart(tmp_path, site):
    async with hub_in(tmp_path) as hub:
        code, other = hub.code(), hub.code()
        await enroll(code, site)
        assert await hub.revoke(code) == []
        assert await reason_of(hub, site) is Reason.PERMISSION_DENIED
    async with hub_in(tmp_path) as hub:
        for folder in (site, tmp_path / "new"):
            with raises(Reason.CONFIG_INVALID, code.id, "revoked"):
                await enroll(code, folder, hub.address)
        old_key = (site / "tls.key").read_bytes()
        await enroll(other, site, hub.address)
        assert await reason_of(hub, site) is Reason.STARTING
        assert (site / "tls.key").read_bytes() != old_key


async def test_a_revocation_reaches_peers_and_shards_even_after_an_absence(
    tmp_path, site, monkeypatch
):
    monkeypatch.setattr(service, "SPREAD_S", 0.05)
    async with contextlib.AsyncExitStack() as stack:
        async with hub_in(tmp_path, "standby") as away:
            code = away.code()
            await enroll(code, site)
        shards = [await stack.enter_async_context(hub_in(tmp_path, x, run_id="")) for x in "ab"]
        listed = ",".join(shard.address for shard in shards)
        async with hub_in(tmp_path, peers=away.address, shard_addresses=listed) as leader:
            assert await leader.revoke(code) == [away.address]
            for shard in shards:
                assert await reason_of(shard, site) is Reason.PERMISSION_DENIED
            standby = await stack.enter_async_context(
                hub_in(tmp_path, "standby", address=away.address)
            )
            reminding = asyncio.create_task(leader.ports.authority.remind_peers())
            await until((standby.store / "revoked").exists)
            reminding.cancel()
        assert await reason_of(standby, site) is Reason.PERMISSION_DENIED


async def test_only_a_relays_code_gives_a_servers_certificate(tmp_path, site):
    async with hub_in(tmp_path) as hub:
        code = hub.code(relay="east", hosts=["relay-east", "10.1.2.3"])
        with raises(Reason.CONFIG_INVALID, "relay/east"):
            await enroll(code, site, name="west")
        certificate = await enroll(code, site)
    assert certificate.uris == ("spiffe://diloco/relay/east",)
    assert certificate.hosts == ("relay-east", "10.1.2.3")
    assert certificate.for_servers


async def test_a_relay_learns_of_revoked_codes(tmp_path, site):
    folder = tmp_path / "relay"
    async with hub_in(tmp_path) as hub:
        code = hub.code()
        await enroll(code, site)
        await enroll(hub.code(relay="east", hosts=["127.0.0.1"]), folder)
        await hub.revoke(code)
        files = {"tls_cert": "tls.crt", "tls_key": "tls.key", "tls_ca": "ca.crt"}
        files = {name: folder / file for name, file in files.items()}
        async with hub_in(tmp_path, run_id="", authority=None, **files) as relay:
            following = asyncio.create_task(relay.ports.authority.follow([hub.address]))
            async with asyncio.timeout(30):
                while await reason_of(relay, site) is not Reason.PERMISSION_DENIED:
                    pass
            following.cancel()


async def test_a_request_that_is_not_a_signing_request_is_refused(tmp_path, site):
    async with hub_in(tmp_path) as hub:
        await enroll(hub.code(), site)
        request = admin_pb2.EnrollRequest(name="east", signing_request=b"a key")
        with raises(Reason.MALFORMED):
            await hub.call(site, ENROLL, request.SerializeToString())


async def test_an_address_that_the_hubs_certificate_lacks_gets_the_remedy(tmp_path, site):
    async with hub_in(tmp_path, address="0.0.0.0:0") as hub:
        with raises(Reason.CONFIG_INVALID, "--tls-hosts 127.0.0.2"):
            await enroll(hub.code(), site, f"127.0.0.2:{hub.ports.port}")
    async with hub_in(tmp_path, address="0.0.0.0:0", tls_hosts="a.example, 127.0.0.2") as hub:
        await enroll(hub.code(), site, f"127.0.0.2:{hub.ports.port}")


def other_tools_authority(key, signer_key=None, issuer="root", name="root"):
    """It has no key identifier, and may sign further authorities."""
    now = datetime.now(UTC)
    return (
        x509.CertificateBuilder(
            issuer_name=x509.Name.from_rfc4514_string(f"CN={issuer}"),
            subject_name=x509.Name.from_rfc4514_string(f"CN={name}"),
            public_key=key.public_key(),
            serial_number=1,
            not_valid_before=now - timedelta(days=1),
            not_valid_after=now + timedelta(days=9),
        )
        .add_extension(x509.BasicConstraints(ca=True, path_length=None), critical=True)
        .sign(signer_key or key, hashes.SHA256())
    )


async def test_an_own_intermediate_authority_with_an_rsa_key_works(tmp_path, site):
    root_key = new_key()
    key = rsa.generate_private_key(65537, 2048)
    chain = (other_tools_authority(key, root_key, name="team"), other_tools_authority(root_key))
    write_authority(tmp_path, KeyPair(b"".join(map(pem_of, chain)), key_pem(key)))
    async with hub_in(tmp_path) as hub:
        certificate = await enroll(hub.code(), site)
        assert await reason_of(hub, site) is Reason.STARTING
    assert certificate.not_after <= chain[0].not_valid_after_utc


async def test_the_hubs_certificate_lasts_as_long_as_its_authority(tmp_path):
    async with hub_in(tmp_path) as hub:
        own = load_certificate((hub.store / "tls/tls.crt").read_bytes(), "tls.crt")
    signer = load_certificate(signer_in(tmp_path).cert, "ca.crt")
    assert signer.not_after - own.not_after < timedelta(seconds=2)
    assert own.not_after - datetime.now(UTC) > timedelta(days=3600)


@pytest.mark.usefixtures("always_due")
async def test_hub_and_site_follow_a_replaced_authority(tmp_path, site, monkeypatch):
    monkeypatch.setattr(own_certificates, "_CHECK_S", 0.02)
    async with hub_in(tmp_path) as hub:
        code = hub.code()
        await enroll(code, site)
        following = asyncio.create_task(hub.certificates.keep_current())
        old, new = signer_in(tmp_path), new_authority("new", now=datetime.now(UTC), days=9)
        steps = ((old.cert + new.cert, old.key), (new.cert + old.cert, new.key), new)
        for cert, key in steps:
            write_authority(tmp_path, KeyPair(cert, key))
            await until(lambda: (hub.store / "operator/ca.crt").read_bytes() == cert)  # noqa: B023
            async with asyncio.timeout(30):
                while (site / "ca.crt").read_bytes() != cert:
                    await enroll(code, site)
        following.cancel()
        assert await reason_of(hub, site) is Reason.STARTING


async def test_the_nodes_of_an_island_may_share_a_folder(tmp_path, site):
    async with hub_in(tmp_path) as hub:
        code = hub.code()
        first, *others = await asyncio.gather(*(enroll(code, site) for _ in range(4)))
        assert others == [first] * 3
        assert await reason_of(hub, site) is Reason.STARTING


async def test_a_site_behind_an_http_proxy_finds_the_authority(tmp_path, monkeypatch):
    requests = []

    class Tunnel(socketserver.StreamRequestHandler):
        def handle(self):
            requests.extend(iter(self.rfile.readline, b"\r\n"))
            self.wfile.write(b"HTTP/1.1 200 OK\r\n\r\n")
            with socket.create_connection(("127.0.0.1", hub.ports.port)) as far:
                far.sendall(self.connection.recv(1 << 16))
                far.shutdown(socket.SHUT_WR)
                shutil.copyfileobj(far.makefile("rb", buffering=0), self.wfile)

    # Nothing listens at this address, and the proxy knows better.
    monkeypatch.setattr(enrollment, "is_loopback", lambda _: False)
    async with hub_in(tmp_path) as hub:
        with socketserver.TCPServer(("127.0.0.1", 0), Tunnel) as proxy:
            monkeypatch.setenv("grpc_proxy", f"http://a:b%40@127.0.0.1:{proxy.server_address[1]}")
            serving = threading.Thread(target=proxy.handle_request)
            serving.start()
            address = Address("127.0.0.2", hub.ports.port)
            chain = await asyncio.to_thread(enrollment._shown_certificates, address)
            await asyncio.to_thread(serving.join)
    assert pem_of(chain[-1]) == signer_in(tmp_path).cert
    assert requests[0].startswith(f"CONNECT {address} ".encode())
    assert b"Proxy-Authorization: Basic YTpiQA==\r\n" in requests
