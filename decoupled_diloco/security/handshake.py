"""Diagnoses failed connections by repeating the TLS handshake, since gRPC gives little detail."""

import asyncio
import socket
import ssl
import time
from datetime import UTC, datetime
from typing import Final

from decoupled_diloco.errors import DilocoError, Reason
from decoupled_diloco.security.certificates import why_refused
from decoupled_diloco.security.credentials import Material, Security

TIMEOUT_S: Final = 2.0
"""Timeout for connecting, and separately for the whole exchange that follows."""

_FRESH_S: Final = 5.0
# A refused connection or an unresponsive host needs no diagnosis.
_FAILED: Final = "failed to connect"
_NO_TCP: Final = "tcp handshaker"
_BROKEN: Final = ("andshake", "erification")
_CLOSED: Final = ("Socket closed", "reset by peer", "Broken pipe")
_SIGNS: Final = (*_BROKEN, *_CLOSED)
_NO_TLS: Final = frozenset({"WRONG_VERSION_NUMBER", "HTTP_REQUEST", "UNEXPECTED_MESSAGE"})


class Examiner:
    """Explains why connections with this process's credentials fail at a host and port."""

    def __init__(self, address: tuple[str, int], security: Security) -> None:
        self._host, self._port = address
        self._where = f"{self._host}:{self._port}"
        self._security = security
        self._lock = asyncio.Lock()
        self._examined_at = -_FRESH_S
        self._found: str | None = None

    async def explain(self, error: DilocoError) -> DilocoError:
        """Returns a TLS diagnosis if there is one, else the original error.

        A recent diagnosis is reused.
        """
        if not _is_suspect(error):
            return error
        async with self._lock:
            if time.monotonic() - self._examined_at >= _FRESH_S:
                self._found = await asyncio.to_thread(self._examine)
                self._examined_at = time.monotonic()
            return self._diagnosed(error, self._found)

    def explain_now(self, error: DilocoError) -> DilocoError:
        """Like ``explain``, for callers without an event loop."""
        return self._diagnosed(error, self._examine()) if _is_suspect(error) else error

    def _diagnosed(self, error: DilocoError, found: str | None) -> DilocoError:
        """Falls back on gRPC's own handshake error when the repeated handshake found nothing."""
        if found is None:
            if not any(sign in error.message for sign in _BROKEN):
                return error
            if any(sign in error.message for sign in _CLOSED):
                message = (
                    f"{self._where} closed the connection without an answer, as a proxy does while "
                    "the server behind it is starting or down"
                )
                return DilocoError(Reason.UNAVAILABLE, message, **error.details)
            found = f"no TLS with the synchronizer at {self._where}: {error.message}"
        # Each caller gets a new error, because a cached one would keep its stack frames alive.
        return DilocoError(Reason.TLS_FAILED, found, address=self._where)

    def _examine(self) -> str | None:
        """Tries a handshake, at most for twice ``TIMEOUT_S``; None where it shows no fault."""
        if self._security.is_tls:
            why = _why_not(self._host, self._port, self._security)
            return why and f"no TLS with the synchronizer at {self._where}: {why}"
        if not _speaks_tls(self._host, self._port):
            return None
        return (
            f"the synchronizer at {self._where} uses TLS, but this process uses plaintext; give "
            "--tls-ca with --tls-cert and --tls-key, or with --token-file"
        )


def _is_suspect(error: DilocoError) -> bool:
    """Whether the error suggests a failed handshake. A peer's own error may only quote one."""
    text = error.message
    return (
        error.reason is Reason.UNAVAILABLE
        and "status" in error.details
        and _FAILED in text
        and _NO_TCP not in text
        and any(sign in text for sign in _SIGNS)
    )


def _is_greeted(host: str, port: int, context: ssl.SSLContext, *, listens: bool) -> bool:
    """Does a handshake. If it ``listens``, returns whether the server then sends any data.

    It avoids ``wrap_socket``, which mistakes a just-reset socket for a completed handshake or
    leaves it open, and has no overall deadline for a peer that sends data slowly.

    Raises:
        OSError: the handshake fails or times out.
    """

    async def exchange(plain: socket.socket) -> bool:
        async with asyncio.timeout(TIMEOUT_S):
            reader, writer = await asyncio.open_connection(
                sock=plain, ssl=context, server_hostname=host
            )
            try:
                return listens and bool(await reader.read(1))
            finally:
                writer.transport.abort()

    context.set_alpn_protocols(["h2"])
    with socket.create_connection((host, port), TIMEOUT_S) as plain:
        return asyncio.run(exchange(plain), loop_factory=asyncio.new_event_loop)


def _speaks_tls(host: str, port: int) -> bool:
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    # No application data is sent or trusted, so verification is unnecessary.
    context.check_hostname = False
    context.verify_mode = ssl.CERT_NONE
    try:
        _is_greeted(host, port, context, listens=False)
    except OSError, ValueError:
        return False
    return True


def _why_not(host: str, port: int, security: Security) -> str | None:
    """Returns why this process's client handshake fails; None on success or an unclear failure."""
    material = security.material
    assert material is not None, "it is TLS"
    assert material.authorities is not None, "a client has them"
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    try:
        context.load_verify_locations(cadata=material.authorities.decode("ascii", "ignore"))
        if security.cert is not None:
            # The key may have been replaced. Without a password, OpenSSL would prompt for one.
            context.load_cert_chain(security.cert, security.key, password="")
        # A gRPC server sends its preface to an accepted client and silently drops the others.
        is_refused = not _is_greeted(host, port, context, listens=True)
    except ssl.SSLCertVerificationError as error:
        return (
            f"its certificate is not trusted ({error.verify_message}); check tls_ca, and "
            "that its certificate is valid and names the address that is dialled"
        )
    except ssl.SSLError as error:
        if error.reason in _NO_TLS:
            return (
                "it uses plaintext; start it with --tls-cert, --tls-key and --tls-ca, or leave "
                "them out here and pass --insecure"
            )
        is_refused = any(word in str(error.reason) for word in ("CERTIFICATE", "UNKNOWN_CA"))
    except OSError, ValueError:
        return None
    return _why_refused(material) if is_refused else None


def _why_refused(material: Material) -> str:
    if material.pair is None:
        return (
            "it asks for a certificate, and this process has only a token; give --tls-cert and "
            "--tls-key, or start it with --known-tokens"
        )
    assert material.authorities is not None, "a client has them"
    why = why_refused(material.pair.cert, material.authorities, now=datetime.now(UTC))
    return (
        f"it rejects this process's certificate: {why or 'it trusts a different authority'}"
        "; issue a certificate that it accepts, or add the authority to its tls_ca"
    )
