"""A site's side of joining: exchanges a code for a certificate, and keeps that renewed.

1. The site reads the certificates in a synchronizer's handshake, without trusting them or sending
   anything, and picks the authority that the code's fingerprint names.
2. It connects again, trusting only that authority and presenting the code's certificate, and asks
   for a certificate for a new key.
3. After a third of that certificate's life, it asks for the next, and presents the present one.
   The code may have expired by then.
"""

import base64
import http.client
import logging
import os
import ssl
import threading
import time
import urllib.parse
from contextlib import closing, suppress
from datetime import UTC, datetime
from pathlib import Path
from typing import Any, Final, NamedTuple, cast

import grpc
from cryptography import x509
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric import ec

from decoupled_diloco.errors import DilocoError, Reason, UsageError, conflict, invalid
from decoupled_diloco.files import write_file
from decoupled_diloco.rpc.channel import (
    ADMIN_DEADLINE_S,
    CONNECT_TIMEOUT_S,
    Address,
    channel_options,
    error_from_rpc,
    is_loopback,
    parse_address,
)
from decoupled_diloco.security.authority import KEY_MODE, TLS_FILES, locked, tls_settings
from decoupled_diloco.security.certificates import (
    BACKDATED,
    Certificate,
    KeyPair,
    check_pair,
    is_signed_by,
    key_pem,
    load_certificate,
    load_key,
    new_key,
    pem_of,
)
from decoupled_diloco.security.codes import NEW_CODE, Code
from decoupled_diloco.security.settings import SecuritySettings
from decoupled_diloco.telemetry.logs import ChangeLogger
from decoupled_diloco.v1 import admin_pb2, admin_pb2_grpc

logger = logging.getLogger(__name__)

_RENEW_AT: Final = 1 / 3
_RETRY_S: Final = 1.0
_CHECK_S: Final = 60.0
"""Longest sleep between two looks at the clock, which may jump, and between two failed renewals."""


class _Credential(NamedTuple):
    """What the site presents, and the authorities that it trusts."""

    pair: KeyPair
    authorities: bytes
    certificate: Certificate


class Enrollment:
    """Keeps a valid certificate in a folder, which the nodes of an island may share.

    Args:
        code: the site's code.
        name: the learner's id, or the relay's site.
        folder: holds the key and the certificates; created if it is missing.
        addresses: host:port of the synchronizers.
    """

    def __init__(self, code: Code, name: str, folder: Path, addresses: tuple[str, ...]) -> None:
        self._code = code
        self._name = name
        self._folder = folder
        self._addresses = addresses
        self._log = ChangeLogger(logger)

    def start(self, given: SecuritySettings, *, timeout_s: float) -> dict[str, Any]:
        """Gets a certificate unless the folder has one, and renews it until the process ends.

        ``timeout_s`` bounds the wait for a synchronizer.

        Returns:
            The settings that name the files.

        Raises:
            UsageError: CONFIG_INVALID if the code is wrong, expired or revoked, CONFIG_CONFLICT if
                other credentials are given.
            DilocoError: UNAVAILABLE after the timeout, DISK_FULL or STORAGE_FAILED.
        """
        if others := [x for x in (*TLS_FILES, "token_file", "insecure") if getattr(given, x)]:
            raise conflict(
                f"a code provides the certificate; leave out {' and '.join(others)}, as a flag and "
                "as a DILOCO_* variable"
            )
        give_up_at = time.monotonic() + timeout_s
        while self._kept() is None:
            try:
                self.refresh()
            except DilocoError as error:
                if not error.entry.retry or time.monotonic() > give_up_at:
                    raise
                self._log.log("joining", "waiting for the hub", error.message)
                time.sleep(_RETRY_S)
        threading.Thread(target=self._keep_renewed, name="renewal", daemon=True).start()
        return tls_settings(self._folder)

    def refresh(self) -> None:
        """Tries each synchronizer once, if a certificate is missing or due. Raises as `start`."""
        with locked(self._folder):
            kept = self._kept()
            if kept is not None and _due_in_s(kept.certificate) > 0:
                return None
            errors = []
            for address in self._addresses:
                try:
                    return self._enroll(parse_address(address), kept)
                except DilocoError as error:
                    errors.append(error)
            raise min(errors, key=lambda error: error.entry.retry)

    def _keep_renewed(self) -> None:
        pause_s = _RETRY_S
        while True:
            kept = self._kept()
            due_in_s = 0.0 if kept is None else _due_in_s(kept.certificate)
            time.sleep(min(max(due_in_s, pause_s), _CHECK_S))
            try:
                self.refresh()
            except DilocoError as error:
                self._log.log("renewal", "failed for now", error.message, level=logging.WARNING)
                pause_s = min(1.5 * pause_s, _CHECK_S)
            else:
                self._log.forget("renewal")
                pause_s = _RETRY_S

    def _kept(self) -> _Credential | None:
        """Returns the folder's certificate if it is whole, valid, and came from this code."""
        try:
            cert, key, authorities = (x.read_bytes() for x in tls_settings(self._folder).values())
            certificate = check_pair(KeyPair(cert, key), "tls.crt", "tls.key")
        except OSError, UsageError:
            return None
        if certificate.scope.code != self._code.id or certificate.not_after < datetime.now(UTC):
            return None
        return _Credential(KeyPair(cert, key), authorities, certificate)

    def _enroll(self, address: Address, kept: _Credential | None) -> None:
        # A renewal keeps the key, so that a reader never meets a mismatched pair.
        key = new_key() if kept is None else load_key(kept.pair.key, "tls.key")
        assert isinstance(key, ec.EllipticCurvePrivateKey), "this class has made it"
        signing = x509.CertificateSigningRequestBuilder(x509.Name([])).sign(key, hashes.SHA256())
        request = admin_pb2.EnrollRequest(name=self._name, signing_request=pem_of(signing))
        response = _ask(address, kept or _open_code(self._code, address), request)
        until = load_certificate(response.certificate, "the hub's answer").not_after
        write_file(self._folder / "ca.crt", response.authorities)
        if kept is None:
            write_file(self._folder / "tls.key", key_pem(key), mode=KEY_MODE)
        write_file(self._folder / "tls.crt", response.certificate)
        done = "got a" if kept is None else "renewed the"
        logger.info("%s certificate at %s, until %s UTC", done, address, f"{until:%Y-%m-%d %H:%M}")


def _due_in_s(certificate: Certificate) -> float:
    issued = certificate.not_before + BACKDATED
    due = issued + (certificate.not_after - issued) * _RENEW_AT
    return (due - datetime.now(UTC)).total_seconds()


def _ask(
    address: Address, credential: _Credential, request: admin_pb2.EnrollRequest
) -> admin_pb2.EnrollResponse:
    pair = credential.pair
    tls = grpc.ssl_channel_credentials(credential.authorities, pair.key, pair.cert)
    with grpc.secure_channel(str(address), tls, channel_options(address, "joining")) as channel:
        try:
            stub = admin_pb2_grpc.AuthorityServiceStub(channel)
            return stub.Enroll(request, timeout=ADMIN_DEADLINE_S)
        except grpc.RpcError as error:
            failure = error_from_rpc(error)  # type: ignore[arg-type]
    if "Hostname Verification" in failure.message:
        raise invalid(
            f"the certificate of the hub at {address} does not name {address.host}; restart the "
            f"hub with --tls-hosts {address.host}"
        )
    if failure.entry.retry:
        raise DilocoError(Reason.UNAVAILABLE, f"{address} does not answer: {failure.message}")
    raise invalid(f"the hub at {address} refuses: {failure.message}")


def _open_code(code: Code, address: Address) -> _Credential:
    chain = _shown_certificates(address)
    trusted = [x for x in chain if x.fingerprint(hashes.SHA256()) == code.fingerprint][:1]
    if not trusted:
        raise invalid(
            f"the server at {address} does not have the authority of code {code.id}, so it is "
            f"another hub, or it has a new store; {NEW_CODE}"
        )
    for other in chain:  # gRPC needs the root of an intermediate authority.
        if other not in trusted and is_signed_by(trusted[-1], other):
            trusted.append(other)
    pair = code.unpack(trusted[0])
    certificate = load_certificate(pair.cert, "the code")
    if certificate.not_after < datetime.now(UTC):  # The hub would only break off the handshake.
        raise invalid(
            f"code {code.id} expired on {certificate.not_after:%Y-%m-%d %H:%M} UTC; {NEW_CODE}"
        )
    return _Credential(pair, b"".join(map(pem_of, trusted)), certificate)


def _shown_certificates(address: Address) -> list[x509.Certificate]:
    """Returns a server's chain. In TLS 1.3, it comes before the server misses a client's."""
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname = False
    context.verify_mode = ssl.CERT_NONE
    context.set_alpn_protocols(["h2"])
    for connection in _routes(address, context):
        try:
            with closing(connection):
                connection.connect()
                chain = cast("ssl.SSLSocket", connection.sock).get_unverified_chain()
                return [x509.load_der_x509_certificate(x) for x in chain]
        except (OSError, ValueError, http.client.HTTPException) as error:
            why = error
    raise DilocoError(
        Reason.UNAVAILABLE,
        f"no hub answers at {address} ({why}); check that it runs, and that its port is open",
    )


def _routes(address: Address, context: ssl.SSLContext) -> list[http.client.HTTPSConnection]:
    """Returns a direct connection, and then one through the HTTP proxy that gRPC would use."""
    routes = [http.client.HTTPSConnection(*address, timeout=CONNECT_TIMEOUT_S, context=context)]
    names = ("grpc_proxy", "https_proxy", "http_proxy")
    proxy = urllib.parse.urlsplit(next(filter(None, map(os.environ.get, names)), ""))
    if proxy.hostname and not is_loopback(address):
        with suppress(ValueError):  # gRPC reports an invalid port.
            tunnel = http.client.HTTPSConnection(
                proxy.hostname, proxy.port or 443, timeout=CONNECT_TIMEOUT_S, context=context
            )
            login = base64.b64encode(urllib.parse.unquote_to_bytes(proxy.netloc.rpartition("@")[0]))
            headers = {"Proxy-Authorization": f"Basic {login.decode()}"} if login else {}
            tunnel.set_tunnel(*address, headers)
            routes.append(tunnel)
    return routes
