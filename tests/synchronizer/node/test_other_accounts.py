"""A plaintext port admits only its own account, unless it is insecure."""

import contextlib

import grpc.aio
import pytest

from decoupled_diloco.errors import Reason
from decoupled_diloco.rpc.channel import error_from_rpc, open_channel
from decoupled_diloco.security.credentials import Security
from decoupled_diloco.v1 import admin_pb2, admin_pb2_grpc
from synchronizer_server.node.ports import Ports
from synchronizer_server.rpc.refusals import Refusals
from synchronizer_server.settings import ServerSettings
from tests.support.accounts import as_another_account
from tests.support.run_settings import paper_settings

pytestmark = pytest.mark.asyncio


class Admin(admin_pb2_grpc.AdminServiceServicer):
    async def DrainLearner(self, request, context):  # noqa: N802
        return admin_pb2.DrainLearnerResponse()


@contextlib.asynccontextmanager
async def serving(host: str, security: Security, refusals: Refusals):
    """Yields a function that gives an operator's command."""
    ports = Ports(ServerSettings(address=f"{host}:0"), paper_settings(), security, refusals)
    admin_pb2_grpc.add_AdminServiceServicer_to_server(Admin(), ports.server)
    await ports.start()
    try:
        async with open_channel(f"{host}:{ports.port}", "test") as channel:
            stub = admin_pb2_grpc.AdminServiceStub(channel)
            yield lambda: stub.DrainLearner(admin_pb2.DrainLearnerRequest(), timeout=30)
    finally:
        await ports.stop()


@pytest.mark.parametrize("host", ["127.0.0.1", "localhost"])
async def test_another_account_is_refused_and_the_owner_is_not(host):
    async with serving(host, Security(), refusals := Refusals()) as drain:
        with (
            as_another_account(),
            pytest.raises(grpc.aio.AioRpcError, match="--insecure") as caught,
        ):
            await drain()
        assert await drain() == admin_pb2.DrainLearnerResponse()
    assert error_from_rpc(caught.value).reason is Reason.PERMISSION_DENIED
    assert refusals.calls == {("DrainLearner", Reason.PERMISSION_DENIED): 1}


async def test_insecure_admits_every_account():
    async with serving("127.0.0.1", Security(insecure=True), Refusals()) as drain:
        with as_another_account():
            assert await drain() == admin_pb2.DrainLearnerResponse()
