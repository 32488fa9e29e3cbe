"""TLS over real gRPC: identification, rotation, and validation at startup."""

import base64
import logging
from collections.abc import Iterator
from datetime import timedelta
from pathlib import Path

import grpc
import grpc.aio
import pytest

from decoupled_diloco.errors import DilocoError, Reason, UsageError
from decoupled_diloco.rpc import channel as ch
from decoupled_diloco.security.credentials import PLAINTEXT, Security
from decoupled_diloco.security.identity import Identity, Proof, Role, identify
from decoupled_diloco.security.tokens import KnownTokens, new_token, table_line
from decoupled_diloco.security.validity import Subject
from tests.support.messages import mentions
from tests.support.tls_files import Authority, put

METHOD = "/test.Service/Call"
CA = "authority/ca.crt"
P256 = bytes.fromhex("06082a8648ce3d030107")
"""The curve of our keys, as it is encoded in them."""


class Identifier(grpc.GenericRpcHandler):
    """Answers every call with the caller's identity."""

    def __init__(self, tokens: KnownTokens | None) -> None:
        self._tokens = tokens

    def service(self, handler_call_details):
        async def answer(_: bytes, context) -> bytes:
            metadata = context.invocation_metadata()
            try:
                found = identify(context.auth_context(), metadata, self._tokens)
            except DilocoError as error:
                await ch.abort(context, error)
            return f"{found} {found and found.proof}".encode()

        return grpc.unary_unary_rpc_method_handler(answer)


class Port:
    """Serves a port that returns each caller's identity."""

    def __init__(self, security: Security, tokens: KnownTokens | None = None) -> None:
        self._server = grpc.aio.server(options=ch.server_options())
        self._server.add_generic_rpc_handlers((Identifier(tokens),))
        by_token = tokens is not None
        self.address = "127.0.0.1:" + str(
            ch.add_port(self._server, "127.0.0.1:0", security, by_token=by_token)
        )

    async def __aenter__(self) -> Port:
        await self._server.start()
        return self

    async def __aexit__(self, *_: object) -> None:
        await self._server.stop(0)

    async def who(self, security: Security) -> str:
        async with ch.open_channel(self.address, "test", security) as channel:
            return (await channel.unary_unary(METHOD)(b"", timeout=60)).decode()

    async def refusal(self, security: Security) -> DilocoError:
        with pytest.raises(grpc.aio.AioRpcError) as caught:
            await self.who(security)
        return ch.error_from_rpc(caught.value)


def token_of(folder: Path, token: str) -> Path:
    path = folder / "token"
    path.write_text(token + "\n")
    return path


@pytest.mark.asyncio
@pytest.mark.parametrize("role", list(Role))
async def test_certificate_identifies_the_peer(role: Role, tmp_path: Path) -> None:
    authority = Authority(tmp_path)
    async with Port(authority.server()) as port:
        name = "synchronizer-0" if role is Role.SYNCHRONIZER else "ada"
        client = authority.security(role, name)
        assert await port.who(client) == f"{Identity(role, name, Proof.CERTIFICATE)} certificate"


@pytest.mark.asyncio
async def test_plaintext_peer_has_no_identity() -> None:
    async with Port(PLAINTEXT) as port:
        assert await port.who(PLAINTEXT) == "None None"


@pytest.mark.asyncio
async def test_token_identifies_the_peer_and_can_be_rotated(tmp_path: Path) -> None:
    authority = Authority(tmp_path)
    first, second = new_token(), new_token()
    table = tmp_path / "table"
    table.write_text(table_line(Role.LEARNER, "a", first))
    path = token_of(tmp_path, first)
    client = Security(ca=authority.ca, token_file=path)
    async with Port(authority.server(), KnownTokens(table)) as port:
        assert await port.who(client) == "learner/a token"
        put(path, second.encode())
        error = await port.refusal(client)
        assert error.reason is Reason.UNAUTHENTICATED
        assert second not in error.message
        put(table, table_line(Role.LEARNER, "a", second).encode())
        assert await port.who(client) == "learner/a token"
        # A certificate is not asked for, and shows nothing where it is given all the same.
        assert (await port.refusal(authority.learner())).reason is Reason.UNAUTHENTICATED


@pytest.mark.asyncio
async def test_token_is_sent_only_to_a_trusted_server(
    tmp_path: Path,
) -> None:
    authority, other = Authority(tmp_path), Authority(tmp_path, "other")
    table = tmp_path / "table"
    token = new_token()
    table.write_text(table_line(Role.LEARNER, "a", token))
    client = Security(ca=other.ca, token_file=token_of(tmp_path, token))
    async with Port(authority.server(), KnownTokens(table)) as port:
        assert (await port.refusal(client)).reason is Reason.UNAVAILABLE


@pytest.mark.asyncio
async def test_certificate_without_a_role_is_unauthenticated(tmp_path: Path) -> None:
    """An example is a host certificate issued by another tool."""
    authority = Authority(tmp_path)
    stranger = authority.learner(is_nameless=True)
    async with Port(authority.server()) as port:
        error = await port.refusal(stranger)
        assert error.reason is Reason.UNAUTHENTICATED
        assert "diloco certs issue" in error.message


@pytest.mark.asyncio
async def test_a_server_takes_up_its_new_certificate_and_authority(tmp_path: Path) -> None:
    old, new = Authority(tmp_path, "old"), Authority(tmp_path, "new")
    server = old.server()
    of_old, of_new = old.learner(), new.learner("learner-1")
    async with Port(server) as port, ch.open_channel(port.address, "long", of_old) as channel:
        long = channel.unary_unary(METHOD)
        assert await long(b"", timeout=60) == b"learner/learner-0 certificate"
        await port.refusal(of_new)
        old.write(new.pair(Role.SYNCHRONIZER, "synchronizer-0"), "synchronizer-synchronizer-0")
        put(old.ca, new.ca.read_bytes())
        assert await port.who(of_new) == "learner/learner-1 certificate"
        assert await long(b"", timeout=60) == b"learner/learner-0 certificate", (
            "it was there before"
        )
        await port.refusal(of_old)


@pytest.mark.asyncio
async def test_a_server_does_not_take_up_a_certificate_for_clients_alone(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    authority = Authority(tmp_path)
    learner = authority.learner()
    async with Port(authority.server()) as port:
        wrong = authority.pair(Role.LEARNER, "learner-1")
        authority.write(wrong, "synchronizer-synchronizer-0")
        for _ in range(2):
            assert await port.who(learner) == "learner/learner-0 certificate"
    assert sum(mentions(x, "learner-1", "extended key usage") for x in caplog.messages) == 1


CONFLICTS = {
    "insecure with TLS": ({"insecure", "ca", "cert", "key"}, "insecure asks for plaintext"),
    "insecure with a token": ({"insecure", "token_file", "ca"}, "insecure asks for plaintext"),
    "certificate without key": ({"cert", "ca"}, "without tls_key"),
    "key without certificate": ({"key", "ca"}, "without tls_cert"),
    "token without authority": ({"token_file"}, "without tls_ca"),
    "authority alone": ({"ca"}, "this process has no credentials"),
}


@pytest.mark.parametrize("case", CONFLICTS)
def test_settings_that_do_not_go_together_are_refused(case: str, tmp_path: Path) -> None:
    names, words = CONFLICTS[case]
    authority = Authority(tmp_path)
    learner = authority.learner()
    paths = {"ca": authority.ca, "cert": learner.cert, "key": learner.key}
    paths["token_file"] = token_of(tmp_path, "x" * 40)
    given = {name: paths.get(name, True) for name in names}
    with pytest.raises(UsageError, match=words) as caught:
        Security(**given)
    assert caught.value.reason is Reason.CONFIG_CONFLICT


def test_client_and_server_both_require_an_authority(tmp_path: Path) -> None:
    learner = Authority(tmp_path).learner()
    without = Security(cert=learner.cert, key=learner.key)
    with pytest.raises(UsageError, match="tls_ca"):
        without.channel_credentials()
    with pytest.raises(UsageError, match="tls_ca"):
        without.server_credentials()
    server = Authority(tmp_path).server()
    with_key_alone = Security(cert=server.cert, key=server.key)
    assert with_key_alone.server_credentials(by_token=True) is not None


def test_server_refuses_a_client_only_certificate(tmp_path: Path) -> None:
    learner = Authority(tmp_path).learner("a-0")
    with pytest.raises(UsageError, match=r"^CONFIG_CONFLICT.*learner/a-0.*key usage") as caught:
        learner.server_credentials()
    assert caught.value.reason is Reason.CONFIG_CONFLICT


def broken(root: Path) -> Iterator[tuple[str, dict[str, Path], str]]:
    authority = Authority(root)
    one, two = authority.learner("one"), authority.learner("two")
    nonsense = root / "nonsense"
    nonsense.write_text("nonsense")
    good = {"cert": one.cert, "key": one.key, "ca": authority.ca}
    yield "key of another", {**good, "key": two.key}, "does not belong to"
    yield "no certificate", {**good, "cert": nonsense}, "holds no certificate"
    yield "no key", {**good, "key": nonsense}, "holds no unencrypted key"
    yield "no authority", {**good, "ca": nonsense}, "holds no certificate"
    yield "not there", {**good, "cert": root / "missing"}, "cannot be read"
    yield "a folder", {**good, "key": root}, "cannot be read"
    yield "no token", {"ca": authority.ca, "token_file": nonsense}, "holds no token"


def test_invalid_files_are_refused_at_startup(tmp_path: Path) -> None:
    for name, files, words in broken(tmp_path):
        with pytest.raises(UsageError, match=words) as caught:
            Security(**files)
        assert caught.value.reason is Reason.CONFIG_INVALID, name


@pytest.mark.parametrize("which", ["tls.crt", "tls.key"])
def test_unknown_key_type_is_refused_and_the_previous_key_is_kept(
    which: str, tmp_path: Path
) -> None:
    security = Authority(tmp_path).security(Role.SYNCHRONIZER, "synchronizer-1")
    assert security.cert is not None
    before, path = security.material, security.cert.with_name(which)
    lines = path.read_text().splitlines()
    der = base64.b64decode("".join(lines[1:-1]))
    unknown = base64.encodebytes(der.replace(P256, P256[:-1] + b"\x7f")).decode()
    put(path, f"{lines[0]}\n{unknown}{lines[-1]}\n".encode())
    assert security.material is before
    with pytest.raises(UsageError, match=r"not supported|unsupported key type") as caught:
        Security(cert=security.cert, key=security.key, ca=tmp_path / CA)
    assert caught.value.reason is Reason.CONFIG_INVALID


def test_with_tls_any_machine_may_be_dialled(tmp_path: Path) -> None:
    learner = Authority(tmp_path).learner()
    assert ch.check_target("10.0.0.1:1", learner).host == "10.0.0.1"
    with pytest.raises(UsageError, match="--tls-cert"):
        ch.check_target("10.0.0.1:1", PLAINTEXT)


def test_it_is_known_until_when_a_certificate_is_valid(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level(logging.INFO)
    authority = Authority(tmp_path)
    learner = authority.learner()
    before = learner.look()
    assert set(before) == set(Subject)
    assert before[Subject.OWN].not_after < before[Subject.AUTHORITY].not_after
    assert PLAINTEXT.look() == {}
    assert not [x for x in caplog.records if x.levelno >= logging.WARNING]
    authority.learner(days=7.0)
    assert learner.look()[Subject.OWN].not_after > before[Subject.OWN].not_after
    assert [x for x in caplog.messages if "reloaded" in x]
    said = [x for x in caplog.messages if "spiffe://diloco/learner/learner-0, valid until" in x]
    assert len(said) == 3, "once each time that it is read"


def test_expiring_certificate_is_warned_of_in_time_and_once(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    authority = Authority(tmp_path)
    learner = authority.learner(days=10.0)
    not_after = learner.look()[Subject.OWN].not_after

    def warnings(days_left: float) -> list[str]:
        caplog.clear()
        for _ in range(3):
            learner.look(not_after - timedelta(days=days_left))
        return [f"{x.levelname} {x.getMessage()}" for x in caplog.records]

    assert warnings(2.1) == []
    [warned] = warnings(1.9)
    assert warned.startswith("WARNING own: expires on ")
    assert "(tls_cert)" in warned
    assert warnings(0.1) == [], "nothing has changed"
    [ended] = warnings(-0.1)
    assert ended.startswith("ERROR own: expired on ")
    authority.learner(days=29.0)
    caplog.set_level(logging.WARNING)
    assert warnings(-0.1) == [], "it was replaced"
    # The authority is of 60 days, so that its last 12 are the end of it.
    [warned] = warnings(-9.0)
    assert warned.startswith("WARNING authority: expires on ")


def test_authority_that_expires_first_is_reported(tmp_path: Path) -> None:
    authority, other = Authority(tmp_path), Authority(tmp_path, "other")
    learner = authority.learner()
    alone = learner.look()[Subject.AUTHORITY]
    authority.ca.write_bytes(other.ca.read_bytes() + authority.ca.read_bytes())
    assert learner.look()[Subject.AUTHORITY] == min(
        alone, other.learner().look()[Subject.AUTHORITY], key=lambda found: found.not_after
    )
