"""The gRPC status of each refusal by a synchronizer with TLS."""

import asyncio
from collections.abc import Callable
from pathlib import Path

import grpc
import grpc.aio
import pytest

from decoupled_diloco.protocol import PROTOCOL_VERSION
from decoupled_diloco.rpc.channel import channel_options
from decoupled_diloco.security.credentials import PLAINTEXT, Security
from decoupled_diloco.security.identity import Identity, Role
from decoupled_diloco.security.tokens import KnownTokens, new_token, table_line
from decoupled_diloco.v1 import admin_pb2, admin_pb2_grpc, synchronizer_pb2_grpc
from decoupled_diloco.v1 import synchronizer_pb2 as pb
from synchronizer_server.rpc.guard import identify_by
from tests.support.synchronizer.fake_learner import PATIENCE_S, LoopbackLeader, serving
from tests.support.tls_files import Authority

pytestmark = pytest.mark.asyncio

RUN = admin_pb2.GetRunRequest(protocol_version=PROTOCOL_VERSION)
QUORUM = admin_pb2.SetQuorumRequest(request_id="1", quorum=2)


def join(learner_id: str) -> pb.JoinRequest:
    return pb.JoinRequest(protocol_version=PROTOCOL_VERSION, learner_id=learner_id, request_id="1")


async def status_of(call: grpc.aio.UnaryUnaryCall) -> grpc.StatusCode:
    """Returns the gRPC status of a call."""
    try:
        await asyncio.wait_for(call, PATIENCE_S)
    except grpc.aio.AioRpcError as error:
        return error.code()
    return grpc.StatusCode.OK


def without_certificate(fleet: LoopbackLeader, authority: Authority) -> grpc.aio.Channel:
    """Opens TLS without a client certificate, which the project's own clients never do."""
    credentials = grpc.ssl_channel_credentials(authority.ca.read_bytes())
    options = channel_options(fleet.address, "test")
    return grpc.aio.secure_channel(fleet.address, credentials, options=options)


Client = Callable[[Authority, Authority], Security | None]

HANDSHAKES: dict[str, tuple[Client, dict[str, object]]] = {
    "wrong CA: the client's": (lambda a, o: o.learner("a", trusts=a), {}),
    "wrong CA: the server's": (lambda a, o: a.learner("a", trusts=o), {}),
    "expired: the client's": (lambda a, _: a.learner("a", is_expired=True), {}),
    "expired: the server's": (lambda a, _: a.learner("a"), {"is_expired": True}),
    "wrong SAN: another host": (lambda a, _: a.learner("a"), {"hosts": ("elsewhere.example",)}),
    "no certificate": (lambda *_: None, {}),
    "downgrade to plaintext": (lambda *_: PLAINTEXT, {}),
}


@pytest.mark.parametrize("case", HANDSHAKES)
async def test_invalid_credentials_fail_the_handshake(case: str, tmp_path: Path) -> None:
    """gRPC reports a failed handshake only as UNAVAILABLE. No call reaches the synchronizer."""
    make, server = HANDSHAKES[case]
    authority, other = Authority(tmp_path), Authority(tmp_path, "other")
    asked: list[object] = []

    def identify(context: object) -> Identity | None:
        asked.append(context)
        return None

    async with serving(security=authority.server(**server), identify=identify) as fleet:
        client = make(authority, other)
        if client is None:
            channel = without_certificate(fleet, authority)
        else:
            channel = fleet.channel("test", client)
            if client is PLAINTEXT:
                options = channel_options(fleet.address, "test")
                channel = grpc.aio.insecure_channel(fleet.address, options=options)
        admin = admin_pb2_grpc.AdminServiceStub(channel)
        assert await status_of(admin.GetRun(RUN)) is grpc.StatusCode.UNAVAILABLE
        assert not asked
        await channel.close()


async def test_connected_peer_is_refused_methods_outside_its_role(tmp_path: Path) -> None:
    authority = Authority(tmp_path)
    async with serving(security=authority.server()) as fleet:
        for case, security, method, expected in (
            ("fits", authority.learner("a"), "GetRun", "OK"),
            ("wrong SAN: no role", authority.learner("x", is_nameless=True), "GetRun", DENY_ALL),
            ("wrong SAN: another learner", authority.learner("b"), "Join", DENIED),
            ("learner calls an admin method", authority.learner("a"), "SetQuorum", DENIED),
        ):
            assert await called(fleet, security, method) == expected, case
        assert fleet.engine.core.state.quorum == 1
        assert fleet.engine.core.state.roster.find("a") is None


async def test_stolen_token_grants_only_its_owners_access(tmp_path: Path) -> None:
    authority, table = Authority(tmp_path), tmp_path / "known-tokens"

    def with_token(name: str, *, is_known: bool = True) -> Security:
        path, token = tmp_path / f"{name}.token", new_token()
        path.write_text(token)
        if is_known:
            before = table.read_text() if table.exists() else ""
            table.write_text(before + table_line(Role.LEARNER, name, token))
        return Security(ca=authority.ca, token_file=path)

    stolen = with_token("b")
    async with serving(
        security=authority.server(), by_token=True, identify=identify_by(KnownTokens(table))
    ) as fleet:
        assert await called(fleet, stolen, "GetRun") == "OK"
        assert await called(fleet, stolen, "Join") == DENIED, "learner a's place"
        assert await called(fleet, stolen, "SetQuorum") == DENIED
        assert await called(fleet, with_token("c", is_known=False), "GetRun") == DENY_ALL
        channel = without_certificate(fleet, authority)
        admin = admin_pb2_grpc.AdminServiceStub(channel)
        assert (await status_of(admin.GetRun(RUN))).name == DENY_ALL, "neither one nor the other"
        await channel.close()
        table.write_text("")
        assert await called(fleet, stolen, "GetRun") == DENY_ALL, "taken back"
        assert fleet.engine.core.state.roster.find("a") is None


DENY_ALL, DENIED = "UNAUTHENTICATED", "PERMISSION_DENIED"


async def called(fleet: LoopbackLeader, security: Security, method: str) -> str:
    """Returns the status of a call. A Join claims to be learner a."""
    channel = fleet.channel("test", security)
    admin = admin_pb2_grpc.AdminServiceStub(channel)
    call = {
        "GetRun": lambda: admin.GetRun(RUN),
        "SetQuorum": lambda: admin.SetQuorum(QUORUM),
        "Join": lambda: synchronizer_pb2_grpc.SynchronizerServiceStub(channel).Join(join("a")),
    }[method]
    try:
        return (await status_of(call())).name
    finally:
        await channel.close()
