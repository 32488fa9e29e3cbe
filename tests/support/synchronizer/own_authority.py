"""The ports of a synchronizer that has an authority, in the test's own process."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from dataclasses import dataclass
from pathlib import Path

from decoupled_diloco.rpc.channel import error_from_rpc, open_channel
from decoupled_diloco.rpc.enrollment import Enrollment
from decoupled_diloco.security.authority import tls_settings
from decoupled_diloco.security.certificates import Certificate, load_certificate
from decoupled_diloco.security.codes import Code
from decoupled_diloco.security.credentials import Security
from decoupled_diloco.security.settings import SecuritySettings
from decoupled_diloco.settings import RunSettings
from decoupled_diloco.v1 import admin_pb2, admin_pb2_grpc
from synchronizer_server.node.own_certificates import OwnCertificates
from synchronizer_server.node.ports import Ports
from synchronizer_server.rpc.refusals import Refusals
from synchronizer_server.service.admin import AdminService
from synchronizer_server.service.switchboard import Switchboard
from synchronizer_server.settings import ServerSettings


@dataclass
class Hub:
    """It does not lead, but serves its status and its authority."""

    ports: Ports
    certificates: OwnCertificates
    address: str

    @property
    def store(self) -> Path:
        return self.certificates.settings.store

    def code(self, days: float = 1.0, **fields: object) -> Code:
        return self.ports.authority.invite(admin_pb2.InviteRequest(days=days, **fields))

    async def call(self, folder: Path, method: str, request: bytes = b"") -> bytes:
        """Calls ``SERVICE/METHOD`` with a folder's certificate. Raises DilocoError."""
        async with open_channel(self.address, "test", security_in(folder)) as channel:
            call = channel.unary_unary(f"/decoupled_diloco.v1.{method}")(request, timeout=30)
            try:
                return await call
            except Exception as error:
                raise error_from_rpc(error) from None

    async def revoke(self, code: Code) -> list[str]:
        """Revokes a code as the operator, and returns the peers that were not reached."""
        request = admin_pb2.RevokeRequest(code_ids=[code.id]).SerializeToString()
        answer = await self.call(self.store / "operator", "AuthorityService/Revoke", request)
        return list(admin_pb2.RevokeResponse.FromString(answer).unreached)


@asynccontextmanager
async def hub_in(
    root: Path, store: str = "store", *, run_id: str = "run", **changes: object
) -> AsyncIterator[Hub]:
    """All hubs in one folder share an authority. Without a run id, it is a shard."""
    given = {"address": "127.0.0.1:0", "store": root / store, "authority": root / "authority"}
    certificates = OwnCertificates(ServerSettings(**given | changes), run_id)
    settings = certificates.settings
    run = RunSettings(run_id=run_id or "none")
    ports = Ports(settings, run, settings.security(), Refusals(), is_shard=not run_id)
    admin_pb2_grpc.add_AdminServiceServicer_to_server(AdminService(Switchboard()), ports.server)
    if run_id:
        ports.authority.addresses = certificates.announce(ports.port)
    await ports.start()
    try:
        yield Hub(ports, certificates, f"127.0.0.1:{ports.port}")
    finally:
        await ports.stop()


def security_in(folder: Path) -> Security:
    return SecuritySettings(**tls_settings(folder)).security()


async def enroll(code: Code, folder: Path, *addresses: str, name: str = "east") -> Certificate:
    """Gets or renews the folder's certificate if that is due, and returns it."""
    await asyncio.to_thread(Enrollment(code, name, folder, addresses or code.addresses).refresh)
    return load_certificate((folder / "tls.crt").read_bytes(), "tls.crt")
