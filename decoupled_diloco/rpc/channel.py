"""gRPC options, addresses, deadlines and error conversion.

Bulk and control traffic use separate connections, so a large transfer never
delays a heartbeat. Both ends configure keepalive, because the defaults would reject the other end's
pings. Message limits stay at gRPC's default of 4 MiB; tensors travel in chunks.
"""

import ctypes
import gc
import ipaddress
import logging
import os
import re
from collections.abc import Awaitable, Callable
from functools import partial
from typing import Any, Final, NamedTuple, NoReturn, Self, cast

import grpc
import grpc.aio
from google.protobuf.any import pack
from google.protobuf.message import DecodeError
from google.rpc import error_details_pb2, status_pb2
from grpc_status import rpc_status

from decoupled_diloco.errors import DOMAIN, DilocoError, Reason, UsageError, conflict, invalid
from decoupled_diloco.security.credentials import PLAINTEXT, Security

MAX_MESSAGE_BYTES: Final = 4 * 1024 * 1024
"""Largest message that either end accepts; the largest chunk and its header fit."""

MAX_LISTING_MESSAGE_BYTES: Final = 256 * 1024 * 1024
"""Largest message that a standby or a status client accepts. Round records and status responses
list every learner."""

KEEPALIVE_INTERVAL_S: Final = 5.0
KEEPALIVE_TIMEOUT_S: Final = 10.0
"""Limit for a ping's reply on a control connection."""

BULK_PING_TIMEOUT_S: Final = 60.0
"""Limit for a ping's reply on other connections, and at servers, which cannot tell them apart.

There a ping queues behind megabytes of payload, and gRPC does not count arriving data as a reply. A
short limit would break healthy connections on a saturated link.
"""

TCP_TIMEOUT_S: Final = 5.0
"""Limit for TCP's acknowledgements, except on the connections below."""

BULK_TCP_TIMEOUT_S: Final = 15.0
"""The same on bulk connections and at servers.

Linux also counts the time for which the receiver's window is full, as it is for seconds on end in
front of a congested proxy or tunnel.
"""

MIN_PING_INTERVAL_S: Final = 2.5
"""Shortest ping interval that a server accepts; below the client's keepalive interval."""

RECONNECT_INITIAL_S: Final = 0.2
RECONNECT_MAX_S: Final = 3.0
CONNECT_TIMEOUT_S: Final = 5.0
RESOLVE_INTERVAL_S: Final = 1.0
"""Shortest interval between two DNS look-ups: a restarted synchronizer may have a new address."""

JOIN_DEADLINE_S: Final = 30.0
LEAVE_DEADLINE_S: Final = 5.0
LEASE_DEADLINE_S: Final = 10.0
ADMIN_DEADLINE_S: Final = 10.0

_DETAILS_KEY: Final = "grpc-status-details-bin"
# Trailing metadata may be refused from 8 KiB on. The message travels twice, once percent-encoded
# (3 bytes each), once with the details (base64).
_MAX_MESSAGE_BYTES: Final = 900
_MAX_DETAIL_BYTES: Final = 150
_MAX_DETAILS: Final = 8

# mallopt parameters of glibc (malloc.h) with the values that bulk transfers want.
_MALLOPT: Final = (
    (-3, 32 * 1024 * 1024),  # M_MMAP_THRESHOLD, its largest value
    (-1, 1024 * 1024 * 1024),  # M_TRIM_THRESHOLD
    (-2, 64 * 1024 * 1024),  # M_TOP_PAD
)

_INSTEAD: Final = "give --tls-cert, --tls-key and --tls-ca, or pass --insecure"

_STATUS_REASONS: Final = {
    grpc.StatusCode.UNAVAILABLE: Reason.UNAVAILABLE,
    grpc.StatusCode.DEADLINE_EXCEEDED: Reason.UNAVAILABLE,
    grpc.StatusCode.CANCELLED: Reason.UNAVAILABLE,
    # INTERNAL without our ErrorInfo comes from gRPC itself, when a connection breaks mid-message.
    grpc.StatusCode.INTERNAL: Reason.UNAVAILABLE,
    grpc.StatusCode.RESOURCE_EXHAUSTED: Reason.OUT_OF_MEMORY_BUDGET,
    grpc.StatusCode.UNIMPLEMENTED: Reason.UNIMPLEMENTED,
    grpc.StatusCode.INVALID_ARGUMENT: Reason.MALFORMED,
    grpc.StatusCode.DATA_LOSS: Reason.CORRUPT,
    grpc.StatusCode.UNAUTHENTICATED: Reason.UNAUTHENTICATED,
    grpc.StatusCode.PERMISSION_DENIED: Reason.PERMISSION_DENIED,
}

logger = logging.getLogger(__name__)

Options = list[tuple[str, object]]

# Closed channels linger in reference cycles. A forked process, such as a DataLoader's worker, that
# collected the last one would wait for ever for gRPC's polling thread, which only its parent has.
os.register_at_fork(after_in_child=gc.freeze)

DEAD_CONNECTION: Final = "dead_connection"
"""The detail ``cause`` of an error whose connection no longer answers pings or packets."""
NO_TUNNEL: Final = "no_tunnel"
"""The detail ``cause`` of an error in which an outbound HTTP proxy has refused the connection."""

_GUIDE: Final = "see docs/proxies.md"
_SIZE: Final = "client_max_body_size 0"
_HTTP_STATUS: Final = re.compile(r"Received http2 header with status: (\d{3})")
_TUNNEL_STATUS: Final = re.compile(r"HTTP proxy returned response code (\d{3})")

_BY_HTTP_STATUS: Final = {
    "404": "it has no route for gRPC calls",
    "408": "it gave up on a silent request; raise its timeouts (nginx: client_body_timeout)",
    "413": f"it limits the size of requests; lift that limit (nginx: {_SIZE})",
    "502": "it cannot reach the synchronizer",
    "503": "it cannot reach the synchronizer",
    "504": "it gave up on the synchronizer; check that it runs, and raise the proxy's timeouts "
    "(nginx: grpc_read_timeout)",
}
_BY_TUNNEL_STATUS: Final = {
    "403": "it forbids this host or port; many proxies allow only port 443",
    "407": "it needs a password; set https_proxy=http://USER:PASSWORD@HOST:PORT",
}
_BY_SIGN: Final = {
    r"http1\.x server": (
        "proxy",
        "the server answers in HTTP/1; give the synchronizer's gRPC port rather than its status "
        f"page, or enable HTTP/2 in the proxy and use TLS if it does; {_GUIDE}",
    ),
    r"RST_STREAM with error code 2\b": (
        "reset",
        "the stream was reset, as a proxy does if it limits the size or idle time of streams "
        f"(nginx: {_SIZE}, grpc_read_timeout); {_GUIDE}",
    ),
    r"(?i)ping timeout|keepalive (watchdog )?timeout": (
        DEAD_CONNECTION,
        "the connection is dead: the peer did not answer a keepalive ping",
    ),
    r"(recv|send)msg: ?Connection timed out": (
        DEAD_CONNECTION,
        "the connection is dead: the peer no longer acknowledges packets",
    ),
    # This comes last, because a failed write may quote one of the causes above.
    r"Internal error from Core|Pending writes failed": (
        "reset",
        "the stream broke while sending: the peer went away, or a proxy limits the size of "
        f"requests (nginx: {_SIZE})",
    ),
}
"""By a pattern of gRPC's error text, the detail ``cause`` and the message."""

_NOT_STARTED: Final = "grpc_call_start_batch"
"""Marks a misuse, such as two writes at once. It does not end the call, so no status follows."""

# Keeps the status of a call that ends while its client is still writing.
#
# A write fails if the server has just ended the call. ``grpc.aio`` then replaces the server's
# status with INTERNAL, "Internal error from Core" (https://github.com/grpc/grpc/issues/36066), so a
# refusal looks like a broken connection. Here such a write is dropped, like one that the server
# never read, and the response or the next read reports how the call ended.
#
# No public hook lies between the write and the status, so this wraps a private attribute of each
# call. Other gRPC channels in the process are not affected.


class _Wrapper:
    def __init__(self, wrapped: object) -> None:
        self._wrapped: Any = wrapped

    def __getattr__(self, name: str) -> object:
        return getattr(self._wrapped, name)


class _Channel(_Wrapper):
    """A channel on which a failed write does not replace the status of its call."""

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *_: object) -> None:
        await self._wrapped.close()

    def stream_unary(self, *arguments: object, **options: object) -> Callable[..., object]:
        return partial(_start_call, self._wrapped.stream_unary(*arguments, **options))

    def stream_stream(self, *arguments: object, **options: object) -> Callable[..., object]:
        return partial(_start_call, self._wrapped.stream_stream(*arguments, **options))


def _start_call(
    method: Callable[..., object], request_iterator: object = None, **options: object
) -> object:
    call = method(request_iterator, **options)
    if hasattr(call, "_cython_call"):  # A later gRPC may be built differently.
        call._cython_call = _CoreCall(call._cython_call, has_iterator=request_iterator is not None)
    return call


class _CoreCall(_Wrapper):
    def __init__(self, wrapped: object, *, has_iterator: bool) -> None:
        super().__init__(wrapped)
        self._has_iterator = has_iterator

    def send_serialized_message(self, *arguments: object) -> Awaitable[None]:
        return self._send(self._wrapped.send_serialized_message(*arguments))

    def send_receive_close(self) -> Awaitable[None]:
        return self._send(self._wrapped.send_receive_close())

    async def _send(self, sending: Awaitable[None]) -> None:
        try:
            await sending
        except grpc.aio.InternalError as error:
            if _NOT_STARTED in str(error):
                raise
            # Waiting keeps gRPC from draining the iterator. A caller of `write` must not wait,
            # because the status arrives only after it has read the responses before it.
            if self._has_iterator:
                await self._wrapped.status()


class Address(NamedTuple):
    """A host and a TCP port."""

    host: str
    port: int

    def __str__(self) -> str:
        host = f"[{self.host}]" if ":" in self.host else self.host
        return f"{host}:{self.port}"


def parse_address(text: str) -> Address:
    """Parses ``host:port``, with an IPv6 address in brackets. Port 0 requests a free port.

    Raises:
        UsageError: CONFIG_INVALID.
    """
    host, colon, port = text.rpartition(":")
    bracketed = host.startswith("[") and host.endswith("]")
    name = host[1:-1] if bracketed else host
    number = int(port) if port.isascii() and port.isdigit() and len(port) <= 5 else -1
    well_formed = colon and name and not any(c.isspace() or c in "/[]@" for c in name)
    if not well_formed or not 0 <= number <= 65535 or (":" in name and not bracketed):
        raise invalid(
            f"address is {text!r}; expected host:port, for example 127.0.0.1:50051 or [::1]:50051"
        )
    return Address(name, number)


def is_loopback(address: str | Address) -> bool:
    """Whether an address (``host:port``) can only be reached from this machine.

    Raises:
        UsageError: CONFIG_INVALID for a malformed address.
    """
    host = (parse_address(address) if isinstance(address, str) else address).host
    if host.lower() == "localhost":
        return True
    try:
        return ipaddress.ip_address(host).is_loopback
    except ValueError:
        return False


def is_local_name(host: str) -> bool:
    """Whether a Host header, with a port or without, names this machine by a loopback address.

    A foreign web page cannot send one: even if its name resolves to this machine, the header still
    holds that name.
    """
    has_port = ":" in host.rpartition("]")[2]
    try:
        return is_loopback(host if has_port else f"{host}:0")
    except UsageError:
        return False


def require_secure(address: str | Address, *, insecure: bool, instead: str = _INSTEAD) -> None:
    """Refuses a plaintext connection beyond loopback unless ``insecure`` is set.

    Raises:
        UsageError: CONFIG_CONFLICT naming what to do instead.
    """
    if not insecure and not is_loopback(address):
        raise conflict(
            f"address {address} is not on this machine, and the connection would be neither "
            f"encrypted nor authenticated; use a loopback address, {instead} if the network "
            "between the machines is trusted"
        )


def _milliseconds(seconds: float) -> int:
    return round(seconds * 1000)


def _common_options(purpose: str, *, receive_bytes: int, send_bytes: int) -> Options:
    ping_timeout_s = KEEPALIVE_TIMEOUT_S if purpose == "control" else BULK_PING_TIMEOUT_S
    tcp_timeout_s = BULK_TCP_TIMEOUT_S if purpose == "bulk" else TCP_TIMEOUT_S
    return [
        ("grpc.max_receive_message_length", receive_bytes),
        ("grpc.max_send_message_length", send_bytes),
        ("grpc.keepalive_time_ms", _milliseconds(KEEPALIVE_INTERVAL_S)),
        ("grpc.keepalive_timeout_ms", _milliseconds(tcp_timeout_s)),  # sets TCP_USER_TIMEOUT
        ("grpc.http2.ping_timeout_ms", _milliseconds(ping_timeout_s)),
        ("grpc.keepalive_permit_without_calls", 1),
        ("grpc.http2.max_pings_without_data", 0),
    ]


def channel_options(
    address: str | Address, purpose: str, *, receive_bytes: int = MAX_MESSAGE_BYTES
) -> Options:
    """Options of a client's channel.

    Args:
        address: the server's address; a loopback address never goes through an HTTP proxy.
        purpose: short label such as "control" or "bulk"; part of the user agent. A "control"
            channel must carry only small messages, because it has the short ping timeout.
        receive_bytes: largest message that is accepted.
    """
    options = [
        *_common_options(purpose, receive_bytes=receive_bytes, send_bytes=MAX_MESSAGE_BYTES),
        ("grpc.primary_user_agent", f"decoupled-diloco-{purpose}"),
        ("grpc.initial_reconnect_backoff_ms", _milliseconds(RECONNECT_INITIAL_S)),
        ("grpc.max_reconnect_backoff_ms", _milliseconds(RECONNECT_MAX_S)),
        ("grpc.min_reconnect_backoff_ms", _milliseconds(CONNECT_TIMEOUT_S)),
        ("grpc.dns_min_time_between_resolutions_ms", _milliseconds(RESOLVE_INTERVAL_S)),
        ("grpc.use_local_subchannel_pool", 1),  # No other channel shares its TCP connection.
    ]
    if is_loopback(address):
        options.append(("grpc.enable_http_proxy", 0))
    return options


def server_options() -> Options:
    """Returns server options. Port sharing is off, so a second server on the port fails."""
    return [
        *_common_options(
            "bulk", receive_bytes=MAX_MESSAGE_BYTES, send_bytes=MAX_LISTING_MESSAGE_BYTES
        ),
        ("grpc.http2.min_ping_interval_without_data_ms", _milliseconds(MIN_PING_INTERVAL_S)),
        # Allow unlimited pings: a learner that trains through an outage pings an idle server.
        ("grpc.http2.max_ping_strikes", 0),
        ("grpc.so_reuseport", 0),
    ]


def check_target(address: str | Address, security: Security) -> Address:
    """Reads an address, and refuses plaintext to another machine.

    Raises:
        UsageError: CONFIG_INVALID for a malformed address, CONFIG_CONFLICT for remote plaintext.
    """
    target = parse_address(address) if isinstance(address, str) else address
    require_secure(target, insecure=security.insecure or security.is_tls)
    return target


def open_channel(
    address: str | Address,
    purpose: str,
    security: Security = PLAINTEXT,
    *,
    receive_bytes: int = MAX_MESSAGE_BYTES,
) -> grpc.aio.Channel:
    """Opens a channel; it connects when it is first used, and reconnects by itself.

    It keeps the current credentials; see `RotatingConnection`. ``purpose`` and ``receive_bytes``
    go to `channel_options`.

    Raises:
        UsageError: CONFIG_INVALID for a malformed address, CONFIG_CONFLICT for remote plaintext.
    """
    target = check_target(address, security)
    options = channel_options(target, purpose, receive_bytes=receive_bytes)
    if (credentials := security.channel_credentials()) is None:
        channel = grpc.aio.insecure_channel(str(target), options=options)
    else:
        channel = grpc.aio.secure_channel(str(target), credentials, options=options)
    return cast("grpc.aio.Channel", _Channel(channel))


ChannelOpener = Callable[..., grpc.aio.Channel]
"""A function with the signature of `open_channel`; the fault simulation supplies its own."""


def open_blocking_channel(
    address: str | Address, purpose: str, security: Security = PLAINTEXT
) -> grpc.Channel:
    """Like ``open_channel``, for status clients without an event loop; accepts large messages."""
    target = check_target(address, security)
    options = channel_options(target, purpose, receive_bytes=MAX_LISTING_MESSAGE_BYTES)
    if (credentials := security.channel_credentials()) is None:
        return grpc.insecure_channel(str(target), options=options)
    return grpc.secure_channel(str(target), credentials, options=options)


def add_port(
    server: grpc.aio.Server,
    address: str | Address,
    security: Security = PLAINTEXT,
    *,
    by_token: bool = False,
) -> int:
    """Binds a server made with `server_options`. See `Security.server_credentials` for tokens.

    Returns:
        The bound port, which the system chooses if the address has port 0.

    Raises:
        UsageError: PORT_IN_USE where it cannot be bound; as ``check_target`` and ``security``.
    """
    target = check_target(address, security)
    credentials = security.server_credentials(by_token=by_token)
    try:
        if credentials is None:
            return server.add_insecure_port(str(target))
        return server.add_secure_port(str(target), credentials)
    except RuntimeError as error:
        raise not_bound(target) from error


def not_bound(address: Address) -> UsageError:
    """Returns the error for an address that cannot be bound."""
    return UsageError(
        Reason.PORT_IN_USE,
        f"cannot listen on {address}: the port is taken by another process or the address is not "
        "local; choose another one, or port 0 for a free port",
        address=address,
    )


def tune_allocator(*, one_heap: bool = False) -> bool:
    """Configures glibc to keep freed memory for bulk transfers. Call once at process start.

    With ``one_heap``, all threads share one arena and its lock. Returns True on success. Without
    glibc, nothing changes.
    """
    try:
        if not os.confstr("CS_GNU_LIBC_VERSION"):
            return False
    except ValueError, OSError:
        return False
    mallopt = ctypes.CDLL(None).mallopt
    wanted = (*_MALLOPT, (-8, 1)) if one_heap else _MALLOPT  # M_ARENA_MAX
    return {mallopt(parameter, value) for parameter, value in wanted} == {1}


def _clip(text: str, max_bytes: int) -> str:
    encoded = text.encode(errors="replace")
    if len(encoded) <= max_bytes:
        return encoded.decode()
    return encoded[: max_bytes - 3].decode(errors="ignore") + "..."


def to_status(error: DilocoError) -> grpc.Status:
    """The gRPC status of an error, with a ``google.rpc.ErrorInfo`` attached."""
    facts = list(error.details.items())[:_MAX_DETAILS]
    info = error_details_pb2.ErrorInfo(
        reason=error.reason.value,
        domain=DOMAIN,
        metadata={key: _clip(value, _MAX_DETAIL_BYTES) for key, value in facts},
    )
    code: int = grpc.StatusCode[error.entry.status].value[0]
    message = _clip(error.message, _MAX_MESSAGE_BYTES)
    return rpc_status.to_status(status_pb2.Status(code=code, message=message, details=[pack(info)]))


async def abort(context: grpc.aio.ServicerContext[object, object], error: DilocoError) -> NoReturn:
    """Ends an RPC with the status of an error; always raises."""
    status = to_status(error)
    await context.abort(status.code, status.details, trailing_metadata=status.trailing_metadata)


def error_from_rpc(error: grpc.aio.AioRpcError) -> DilocoError:
    """Converts a failed RPC to the peer's error, or to the closest one if gRPC itself failed.

    An unreachable peer, an expired deadline and a broken connection are ``UNAVAILABLE``. The
    response is untrusted, and unreadable details are ignored.
    """
    code = error.code()
    text = error.details() or code.name
    reason = _STATUS_REASONS.get(code, Reason.INTERNAL)
    if code is grpc.StatusCode.RESOURCE_EXHAUSTED and "larger than max" in text:
        reason = Reason.OVERSIZED
    if (info := _error_info(error)) is None:
        return _transport_error(reason, text, code.name)
    if info.reason not in Reason:
        return DilocoError(reason, f"{info.reason}: {text}", status=code.name)
    theirs = DilocoError(Reason(info.reason), text)
    theirs.details.update(info.metadata)  # A key may be the name of a parameter.
    return theirs


def _transport_error(reason: Reason, text: str, status: str) -> DilocoError:
    """Explains a failure that comes from gRPC's transport or from a proxy, if it is a known one."""
    if found := _HTTP_STATUS.search(text):
        why = _BY_HTTP_STATUS.get(found[1], "its log gives the reason")
        cause = "proxy"
        text = f"a proxy answered with HTTP status {found[1]}: {why}; {_GUIDE}"
        reason = Reason.OVERSIZED if found[1] == "413" else reason
    elif found := _TUNNEL_STATUS.search(text):
        why = _BY_TUNNEL_STATUS.get(found[1], "check that it reaches the synchronizer")
        refused = f"this site's HTTP proxy refused the tunnel with status {found[1]}"
        cause = NO_TUNNEL
        text = f"{refused}: {why}; {_GUIDE}"
    elif sign := next((sign for sign in _BY_SIGN if re.search(sign, text)), None):
        cause, text = _BY_SIGN[sign]
        reason = Reason.UNAVAILABLE if cause == DEAD_CONNECTION else reason
    else:
        return DilocoError(reason, text, status=status)
    return DilocoError(reason, text, status=status, cause=cause)


def _error_info(error: grpc.aio.AioRpcError) -> error_details_pb2.ErrorInfo | None:
    """Our ErrorInfo among the trailing metadata; None where there is none or it is broken."""
    for key, value in error.trailing_metadata() or ():
        if key != _DETAILS_KEY or not isinstance(value, bytes):
            continue
        try:
            for detail in status_pb2.Status.FromString(value).details:
                info = error_details_pb2.ErrorInfo()
                if detail.Unpack(info) and info.domain == DOMAIN:
                    return info
        except DecodeError:
            logger.warning("unreadable error details from a peer")
    return None
