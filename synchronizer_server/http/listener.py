"""The HTTP listener of the status page, with limits that protect the gRPC server beside it."""

import asyncio
import contextlib
import ipaddress
import logging
import re
import socket
from collections.abc import Callable
from typing import Final

from aiohttp import web

from decoupled_diloco.errors import DilocoError
from decoupled_diloco.rpc.channel import Address, not_bound, parse_address, require_secure
from decoupled_diloco.security.accounts import require_own
from synchronizer_server.http.application import Handler, Pages
from synchronizer_server.http.facts import Sources

logger = logging.getLogger(__name__)

MAX_CONNECTIONS: Final = 128
"""Limit on open connections; further ones are closed without a response."""
REQUEST_S: Final = 30.0
"""Deadline for a request and its response, except for event streams."""

_SEND_BUFFER_BYTES: Final = 256 * 1024
"""Kernel buffer size for a viewer that stops reading."""
_BACKLOG: Final = 64
_STOP_S: Final = 1.0
_HEALTH_CHECKS: Final = ("/healthz", "/readyz")
_PRIVATE_DOMAINS: Final = (".localhost", ".local", ".internal", ".svc")
_PORT: Final = re.compile(r":\d+$")

INSECURE_HTTP_HINT: Final = "pass --insecure or --http-insecure"
"""How to allow serving the page to other machines."""

# aiohttp would log a traceback for every malformed request.
_SILENT: Final = logging.getLogger(f"{__name__}.requests")
_SILENT.disabled = True


class StatusPage:
    """The status page of one process. It binds its port at once and serves after `start`.

    Args:
        address: host:port to listen on; port 0 picks a free port.
        sources: the sources of the page's data.
        is_serving: returns False once the process is stopping.
        insecure: whether other machines and other accounts may read the page.

    Raises:
        UsageError: PORT_IN_USE if the address cannot be bound, CONFIG_INVALID if it is malformed,
            or CONFIG_CONFLICT if it is beyond loopback without ``insecure``.
    """

    def __init__(
        self,
        address: str,
        sources: Sources,
        *,
        is_serving: Callable[[], bool],
        insecure: bool = False,
    ) -> None:
        require_secure(address, insecure=insecure, instead=INSECURE_HTTP_HINT)
        self._socket = _listen(given := parse_address(address))
        self.address = Address(*self._socket.getsockname()[:2])
        self.pages = Pages(sources, given, is_serving, self._on_stream)
        self._is_private = not insecure
        hosts = given.host, parse_address(sources.address).host, socket.gethostname()
        self._names = {host.lower() for host in hosts}
        application = self.pages.application()
        application.middlewares.append(self._admit)
        self._runner = web.AppRunner(application, shutdown_timeout=_STOP_S)
        self._server: asyncio.Server | None = None
        self._starting = asyncio.Lock()
        self._open: dict[web.RequestHandler, asyncio.TimerHandle | None] = {}
        """Open connections, oldest first, with their deadlines. Event streams have none."""

    @property
    def url(self) -> str:
        """The URL of the page."""
        return f"http://{self.address}/"

    async def start(self) -> None:
        """Starts serving, unless it does already."""
        async with self._starting:
            if self._server is not None:
                return
            await self._runner.setup()
            loop = asyncio.get_running_loop()
            self._server = await loop.create_server(self._connected, sock=self._socket)
        logger.info("status page at %s", self.url)

    async def stop(self) -> None:
        """Closes all connections and the port, even if the page never started."""
        self.pages.frames.close()
        if self._server is not None:
            self._server.close()
            await self._runner.cleanup()
        self._socket.close()
        for handler in list(self._open):
            self._forget(handler)

    @web.middleware
    async def _admit(self, request: web.Request, handler: Handler) -> web.StreamResponse:
        """Refuses other accounts, and web sites that have pointed their name at this port."""
        if self._is_private and request.transport and request.path not in _HEALTH_CHECKS:
            try:
                require_own(request.transport.get_extra_info("peername")[:2], self.address)
            except DilocoError as error:
                raise web.HTTPForbidden(text=error.message) from error
        # Scrapers and probes may know this process by any name. On loopback, `Pages` is stricter.
        is_probe = request.path in (*_HEALTH_CHECKS, "/metrics")
        if not is_probe and not self._is_own_name(request.headers.get("Host", "")):
            raise web.HTTPMisdirectedRequest(
                text="use localhost, an IP address, or the host name that --advertise gives"
            )
        return await handler(request)

    def _is_own_name(self, header: str) -> bool:
        """Whether a Host header has an address, or a name that no outsider can register."""
        host = _PORT.sub("", header).strip("[]").lower()
        with contextlib.suppress(ValueError):
            return bool(ipaddress.ip_address(host))
        return host in self._names or "." not in host or host.endswith(_PRIVATE_DOMAINS)

    def _connected(self) -> asyncio.BaseProtocol:
        server = self._runner.server
        if server is None or not self._has_room():
            return _Refusal()
        handler = _Connection(server, self._forget)
        timer = asyncio.get_running_loop().call_later(REQUEST_S, self._cut_off, handler)
        self._open[handler] = timer
        return handler

    def _has_room(self) -> bool:
        """Returns whether a new connection fits, evicting the oldest non-streaming one if needed.

        Idle connections therefore cannot lock out other clients: a real request is answered before
        it becomes the oldest.
        """
        if len(self._open) < MAX_CONNECTIONS:
            return True
        passing = (x for x, timer in self._open.items() if timer is not None and x.transport)
        if (oldest := next(passing, None)) is not None:
            self._cut_off(oldest)
        return oldest is not None

    def _on_stream(self, request: web.Request) -> None:
        if request.protocol in self._open:  # otherwise the connection is already closed
            self._forget(request.protocol)
            self._open[request.protocol] = None

    def _forget(self, handler: web.RequestHandler) -> None:
        if (timer := self._open.pop(handler, None)) is not None:
            timer.cancel()

    def _cut_off(self, handler: web.RequestHandler) -> None:
        self._forget(handler)
        if handler.transport is not None:  # otherwise it is already closed
            handler.transport.abort()


class _Connection(web.RequestHandler):
    """Serves one connection, and reports when it closes."""

    def __init__(self, server: web.Server, on_closed: Callable[[web.RequestHandler], None]) -> None:
        loop = asyncio.get_running_loop()
        super().__init__(server, loop=loop, access_log=_SILENT, logger=_SILENT)
        self._on_closed = on_closed

    def connection_lost(self, exc: BaseException | None) -> None:
        self._on_closed(self)
        super().connection_lost(exc)


class _Refusal(asyncio.Protocol):
    """Closes a connection that exceeds the limit."""

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        transport.close()


def _listen(address: Address) -> socket.socket:
    """Returns a listening socket.

    Raises:
        UsageError: PORT_IN_USE.
    """
    try:
        (family, *_, where), *_ = socket.getaddrinfo(*address, type=socket.SOCK_STREAM)
        is_dual = family == socket.AF_INET6 and socket.has_dualstack_ipv6()
        listening = socket.create_server(
            where, family=family, backlog=_BACKLOG, dualstack_ipv6=is_dual
        )
    except OSError as error:
        raise not_bound(address) from error
    listening.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, _SEND_BUFFER_BYTES)
    return listening
