"""AuthorityService: gives certificates to sites, and makes and revokes codes.

Nothing here depends on leadership. A code is valid by its signature alone, so the only state is
the set of revoked codes. That set only grows, and every synchronizer keeps sending it to its peers
and shards, so all of them come to agree, in any order of failures. It is no part of the round
records, because a restored snapshot must not bring a code back, and an idle run writes none.
"""

import asyncio
import contextlib
import logging
from collections.abc import Awaitable, Callable, Iterable, Sequence
from dataclasses import dataclass
from datetime import UTC, datetime
from pathlib import Path
from typing import Final

import grpc.aio
from cryptography import x509
from cryptography.exceptions import UnsupportedAlgorithm
from cryptography.hazmat.primitives.asymmetric import ec

from decoupled_diloco.errors import DilocoError, Reason, conflict
from decoupled_diloco.files import storage_errors, write_file
from decoupled_diloco.rpc.channel import open_channel, parse_address
from decoupled_diloco.rpc.wire import malformed
from decoupled_diloco.security.authority import open_authority
from decoupled_diloco.security.certificates import KeyPair, certify, load_certificate, pem_of
from decoupled_diloco.security.codes import NEW_CODE, Code, code_id, new_code
from decoupled_diloco.security.credentials import Security
from decoupled_diloco.security.identity import Identity, Role, Scope, identify
from decoupled_diloco.v1 import admin_pb2 as pb
from decoupled_diloco.v1 import admin_pb2_grpc as rpc
from synchronizer_server.rpc.answers import Context, refuse, unary
from synchronizer_server.settings import ServerSettings

logger = logging.getLogger(__name__)


SPREAD_S: Final = 5.0
"""Seconds between two exchanges of the revoked codes."""
_DEADLINE_S: Final = 3.0
_REVOKED: Final = "revoked"


@dataclass(eq=False)
class AuthorityService(rpc.AuthorityServiceServicer):
    """Serves a synchronizer's authority. In a shard or a relay, it only tracks revoked codes.

    Attributes:
        security: its credentials.
        run_id: the run of a synchronizer; empty for a shard or a relay.
        denied: raises for a peer on the deny list.
        addresses: those that a new code has by default.

    Raises:
        DilocoError: CONFIG_INVALID for an unreadable authority, or STORAGE_FAILED.
    """

    settings: ServerSettings
    security: Security
    run_id: str
    denied: Callable[[Identity], None] | None
    addresses: Sequence[str] = ()

    def __post_init__(self) -> None:
        folder = self.settings.authority if self.run_id else None
        self._authority = None if folder is None else open_authority(folder)
        own = self.security.material and self.security.material.certificate
        self._run_id = self.run_id or (own.scope.run if own else "")
        is_stored = self.run_id and self.security.is_tls
        self._path = self.settings.store / _REVOKED if is_stored else None
        self._revoked = self._stored = _read_ids(self._path)
        self._writing = asyncio.Lock()

    def check(self, peer: Identity) -> None:
        """Refuses a peer that is denied, has a revoked code, or belongs to another run.

        Raises:
            DilocoError: PERMISSION_DENIED.
        """
        if self.denied is not None:
            self.denied(peer)
        scope = peer.scope
        if scope.code in self._revoked:
            why = f"code {scope.code} is revoked, with all certificates from it; {NEW_CODE}"
        elif scope.run and self._run_id and scope.run != self._run_id:
            why = (
                f"{peer} belongs to run {scope.run!r}, but this is run {self._run_id!r}; check "
                "the address"
            )
        else:
            return
        raise DilocoError(Reason.PERMISSION_DENIED, why, identity=peer)

    async def Enroll(self, request: pb.EnrollRequest, context: Context) -> pb.EnrollResponse:
        """Signs the caller's key, within the limits of the code or certificate that it presents."""
        try:
            return await self._enroll(request, context)
        except Exception as error:
            await refuse(context, error)

    @unary
    async def Invite(self, request: pb.InviteRequest) -> pb.InviteResponse:
        """Makes a code."""
        return pb.InviteResponse(code=str(self.invite(request)))

    def invite(self, request: pb.InviteRequest) -> Code:
        """Makes a code. Raises as `new_code`, and ``CONFIG_CONFLICT`` without an authority."""
        if not request.days > 0:
            raise malformed(f"a code that lasts {request.days} days")
        code = new_code(
            self._signer(),
            self._run_id,
            [str(parse_address(address)) for address in request.addresses or self.addresses],
            now=datetime.now(UTC),
            days=request.days,
            relay=request.relay,
            hosts=request.hosts,
        )
        logger.info("made code %s", code.id)
        return code

    @unary
    async def Revoke(self, request: pb.RevokeRequest) -> pb.RevokeResponse:
        """Revokes codes, and passes that on unless it is a peer's reminder."""
        if not request.is_reminder:
            self._signer()  # Without one, no code has ever been accepted here.
        await self._add(map(code_id, request.code_ids))
        return pb.RevokeResponse(unreached=[] if request.is_reminder else await self._tell_all())

    @unary
    async def ListRevoked(self, request: pb.ListRevokedRequest) -> pb.ListRevokedResponse:
        """Returns the revoked codes."""
        return pb.ListRevokedResponse(code_ids=self._revoked)

    async def remind_peers(self) -> None:
        """Sends the revoked codes to all peers and shards, until it is cancelled."""
        while True:
            if self._revoked:
                await self._tell_all()
            await asyncio.sleep(SPREAD_S)

    async def follow(self, synchronizers: Sequence[str]) -> None:
        """Fetches the revoked codes, until it is cancelled. The hub cannot dial a relay."""
        request = pb.ListRevokedRequest()
        while True:
            for address in synchronizers if self.security.is_tls else ():
                if listed := await self._try(
                    address, lambda stub: stub.ListRevoked(request, timeout=_DEADLINE_S)
                ):
                    await self._add(listed.code_ids)
            await asyncio.sleep(SPREAD_S)

    async def _enroll(self, request: pb.EnrollRequest, context: Context) -> pb.EnrollResponse:
        signer = self._signer()
        facts = context.auth_context()
        peer = identify(facts, ())
        if peer is None or not peer.scope.code:
            why = f"the certificate of {peer} came from no code; renew it with `diloco certs issue`"
            raise DilocoError(Reason.PERMISSION_DENIED, why, identity=peer)
        role, name = _granted(peer, request.name)
        certificate = await asyncio.to_thread(
            certify,
            signer,
            _key_of(request.signing_request),
            role,
            name,
            hosts=load_certificate(next(iter(facts["x509_pem_cert"])), "the caller").hosts,
            now=datetime.now(UTC),
            days=self.settings.certificate_days,
            scope=Scope(self._run_id, peer.scope.code),
        )
        done = "issued" if peer.role is Role.CODE else "renewed"
        logger.info("%s the certificate of %s/%s, from code %s", done, role, name, peer.scope.code)
        return pb.EnrollResponse(certificate=pem_of(certificate), authorities=signer.cert)

    def _signer(self) -> KeyPair:
        if self._authority is None:
            raise conflict(
                "this process has no authority, so sites cannot join it with a code; start a "
                "synchronizer with --authority instead of --tls-cert or --insecure"
            )
        return self._authority.current()

    async def _add(self, ids: Iterable[str]) -> None:
        """Refuses the codes at once, even if storing them then fails."""
        if new := frozenset(ids) - self._revoked:
            logger.warning("revoked the codes %s", ", ".join(sorted(new)))
            self._revoked |= new
        async with self._writing:
            if self._path is not None and (revoked := self._revoked) != self._stored:
                await asyncio.to_thread(write_file, self._path, "\n".join([*sorted(revoked), ""]))
                self._stored = revoked

    async def _tell_all(self) -> list[str]:
        """Returns the addresses that have not confirmed."""
        request = pb.RevokeRequest(code_ids=self._revoked, is_reminder=True)
        others = (*self.settings.peer_addresses, *self.settings.shards)
        answers = await asyncio.gather(
            *(self._try(x, lambda stub: stub.Revoke(request, timeout=_DEADLINE_S)) for x in others)
        )
        return [address for address, found in zip(others, answers, strict=True) if found is None]

    async def _try[T](
        self, address: str, call: Callable[[rpc.AuthorityServiceAsyncStub], Awaitable[T]]
    ) -> T | None:
        async with open_channel(address, "revocations", self.security) as channel:
            with contextlib.suppress(grpc.aio.AioRpcError):
                return await call(rpc.AuthorityServiceStub(channel))
        return None


def _granted(peer: Identity, name: str) -> tuple[Role, str]:
    """Only a learners' code leaves the name to its holder. Raises ``IDENTITY_MISMATCH``."""
    role = peer.role
    granted = peer.name
    if role is Role.CODE:
        role = Role.RELAY if peer.scope.relay else Role.LEARNER
        granted = peer.scope.relay or name
    if granted != name:
        why = f"{peer} can get a certificate only for {role}/{granted}; {NEW_CODE}"
        raise DilocoError(Reason.IDENTITY_MISMATCH, why, identity=peer)
    return role, name


def _key_of(signing_request: bytes) -> ec.EllipticCurvePublicKey:
    with contextlib.suppress(ValueError, UnsupportedAlgorithm, x509.InvalidVersion):
        parsed = x509.load_pem_x509_csr(signing_request)
        key = parsed.public_key()
        if isinstance(key, ec.EllipticCurvePublicKey) and parsed.is_signature_valid:
            return key
    raise malformed("a signing request that its own ECDSA key has not signed")


def _read_ids(path: Path | None) -> frozenset[str]:
    if path is not None:
        with storage_errors(path, "reading"), contextlib.suppress(FileNotFoundError):
            return frozenset(path.read_text(errors="replace").split())
    return frozenset()
