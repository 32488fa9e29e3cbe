"""Diagnoses failed connections by repeating the TLS handshake, since gRPC gives little detail."""

import asyncio
import socket
import ssl
import time
from collections.abc import Callable
from datetime import UTC, datetime
from typing import Final

from decoupled_diloco.errors import DilocoError, Reason
from decoupled_diloco.security.certificates import why_refused
from decoupled_diloco.security.credentials import Material, Security

TIMEOUT_S: Final = 2.0
"""Timeout for connecting, and separately for the whole exchange that follows."""

_FRESH_S: Final = 5.0
_READ_BYTES: Final = 1 << 16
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


class _TlsSession:
    """A TLS client session over a connected socket, with a server of the expected name.

    It avoids ``wrap_socket``, which mistakes a just-reset socket for a completed handshake or
    leaves it open.
    """

    def __init__(self, context: ssl.SSLContext, plain: socket.socket, host: str) -> None:
        self._plain = plain
        self._ends_s = time.monotonic() + TIMEOUT_S
        self._read = ssl.MemoryBIO()
        self._written = ssl.MemoryBIO()
        self._tls = context.wrap_bio(self._read, self._written, server_hostname=host)

    def begin(self) -> None:
        """Does the handshake.

        Raises:
            OSError: if the handshake fails.
        """
        self._do(self._tls.do_handshake)

    def receives_data(self) -> bool:
        """Waits for the first byte. Returns False if the peer closes the connection instead.

        Raises:
            OSError: on any other failure.
        """
        try:
            return bool(self._do(lambda: self._tls.read(1)))
        except ssl.SSLEOFError:
            return False

    def _do[T](self, step: Callable[[], T]) -> T:
        while True:
            try:
                done = step()
            except ssl.SSLWantReadError:
                self._send()
            else:
                self._send()
                return done
            self._plain.settimeout(self._left_s())
            data = self._plain.recv(_READ_BYTES)
            if data:
                self._read.write(data)
            else:
                self._read.write_eof()

    def _send(self) -> None:
        if self._written.pending:
            self._plain.settimeout(self._left_s())
            self._plain.sendall(self._written.read())

    def _left_s(self) -> float:
        """Returns the time left. One overall deadline bounds a peer that sends data slowly."""
        left_s = self._ends_s - time.monotonic()
        if left_s <= 0:
            raise TimeoutError("the handshake timed out")
        return left_s


def _speaks_tls(host: str, port: int) -> bool:
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    # No application data is sent or trusted, so verification is unnecessary.
    context.check_hostname = False
    context.verify_mode = ssl.CERT_NONE
    context.set_alpn_protocols(["h2"])
    try:
        with socket.create_connection((host, port), TIMEOUT_S) as plain:
            _TlsSession(context, plain, host).begin()
            return True
    except OSError, ValueError:
        return False


def _why_not(host: str, port: int, security: Security) -> str | None:
    """Returns why this process's client handshake fails; None on success or an unclear failure."""
    material = security.material
    assert material is not None, "it is TLS"
    assert material.authorities is not None, "a client has them"
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.set_alpn_protocols(["h2"])
    try:
        context.load_verify_locations(cadata=material.authorities.decode("ascii", "ignore"))
        if security.cert is not None:
            # The key may have been replaced. Without a password, OpenSSL would prompt for one.
            context.load_cert_chain(security.cert, security.key, password="")
        with socket.create_connection((host, port), TIMEOUT_S) as plain:
            session = _TlsSession(context, plain, host)
            session.begin()
            # A gRPC server sends its preface to an accepted client and silently drops the others.
            is_refused = not session.receives_data()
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
