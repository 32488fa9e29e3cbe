"""The routes of the status page. All are read-only and accept only GET and HEAD."""

import asyncio
import logging
from collections.abc import AsyncIterator, Awaitable, Callable
from dataclasses import dataclass
from functools import cached_property, partial
from importlib import resources
from pathlib import PurePath
from typing import Final

from aiohttp import web

from decoupled_diloco.errors import DilocoError, Reason
from decoupled_diloco.rpc.channel import Address, is_local_name, is_loopback
from synchronizer_server.http.facts import Sources
from synchronizer_server.http.feed import (
    GZIP_HEADER,
    Feed,
    Frame,
    pack,
    sample_frame,
    sample_metrics,
)

logger = logging.getLogger(__name__)

_RETRY_S: Final = 2

_TYPES: Final = {
    ".html": "text/html",
    ".js": "text/javascript",
    ".css": "text/css",
    ".svg": "image/svg+xml",
}
_HEADERS: Final = {
    # Allow only the page's own scripts, styles and images, and never turn text into markup.
    "Content-Security-Policy": (
        "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self'; "
        "connect-src 'self'; base-uri 'none'; form-action 'none'; frame-ancestors 'none'; "
        "require-trusted-types-for 'script'; trusted-types 'none'"
    ),
    "X-Content-Type-Options": "nosniff",
    "X-Frame-Options": "DENY",
    "Referrer-Policy": "no-referrer",
    "Cross-Origin-Resource-Policy": "same-origin",
    "Cache-Control": "no-store",
}
_READ_ONLY: Final = ("GET", "HEAD")

Handler = Callable[[web.Request], Awaitable[web.StreamResponse]]


@dataclass(frozen=True, slots=True, kw_only=True)
class Limits:
    """Limits on HTTP clients.

    Attributes:
        max_connections: open connections; further ones are closed without a response.
        max_viewers: open event streams; further ones are refused.
        request_s: deadline for a request and its response, except for event streams.
        slow_s: seconds that a viewer may take to receive one frame.
        slow_bytes_per_s: minimum transfer rate, which extends that deadline for large frames.
        pause_s: minimum seconds between two frames, which all viewers share.
    """

    max_connections: int = 128
    max_viewers: int = 64
    request_s: float = 30.0
    slow_s: float = 5.0
    slow_bytes_per_s: float = 50_000.0
    pause_s: float = 1.0


DEFAULT_LIMITS: Final = Limits()


class Pages:
    """Handles HTTP requests.

    Args:
        sources: the sources of the page's data.
        address: the listening address. On loopback, requests for other host names are refused,
            which prevents DNS rebinding.
        is_serving: returns False once the process is stopping.
        on_stream: called with a request that becomes an event stream.
    """

    def __init__(
        self,
        sources: Sources,
        address: Address,
        *,
        is_serving: Callable[[], bool],
        on_stream: Callable[[web.Request], None],
        limits: Limits,
    ) -> None:
        self.frames = Feed(partial(sample_frame, sources), limits.pause_s)
        self._metrics = Feed(partial(sample_metrics, sources), limits.pause_s)
        self._sources = sources
        self._view = sources.view
        self._is_local = is_loopback(address)
        self._is_serving = is_serving
        self.on_stream = on_stream
        self._limits = limits
        self._failure = ""
        self.num_viewers = 0
        """Number of open event streams."""

    def application(self) -> web.Application:
        """Returns the aiohttp application with all routes."""
        application = web.Application(middlewares=[self._guard])
        application.on_response_prepare.append(_secure)
        for asset in (resources.files(__package__) / "assets").iterdir():
            path = "/" if asset.name == "index.html" else f"/{asset.name}"
            content_type = _TYPES[PurePath(asset.name).suffix]
            application.router.add_get(path, _asset(asset.read_bytes(), content_type))
        application.router.add_get("/status.json", self._status)
        application.router.add_get("/events", self._events)
        application.router.add_get("/metrics", self._scrape)
        application.router.add_get("/healthz", self._health)
        application.router.add_get("/readyz", self._readiness)
        return application

    @web.middleware
    async def _guard(self, request: web.Request, handler: Handler) -> web.StreamResponse:
        """Applies the method and host checks, and closes the connection after the response."""
        try:
            response = await self._answer(request, handler)
        except web.HTTPException as error:
            error.force_close()
            raise
        # One request per connection, so that idle clients cannot hold connections.
        response.force_close()
        return response

    async def _answer(self, request: web.Request, handler: Handler) -> web.StreamResponse:
        if request.method not in _READ_ONLY:
            raise web.HTTPMethodNotAllowed(
                request.method, _READ_ONLY, text="this page is read-only"
            )
        if self._is_local and not is_local_name(request.headers.get("Host", "")):
            raise web.HTTPMisdirectedRequest(text="use the host name localhost or 127.0.0.1")
        try:
            return await handler(request)
        except web.HTTPException, ConnectionError:
            raise
        except Exception as error:
            if _is_starting(error):
                raise web.HTTPServiceUnavailable(text=str(error)) from error
            self._failed(error)
            raise web.HTTPInternalServerError(text="see the synchronizer's log") from error

    def _failed(self, error: Exception) -> None:
        """Logs an internal error, unless it repeats the previous one."""
        if self._failure != repr(error) and not _is_starting(error):
            self._failure = repr(error)
            logger.error("the status page failed to answer a request", exc_info=error)

    async def _status(self, _: web.Request) -> web.Response:
        seen = await self.frames.newest()
        if seen is None:
            raise web.HTTPServiceUnavailable(text="the synchronizer is stopping")
        return web.Response(body=seen.body, content_type="application/json")

    async def _scrape(self, _: web.Request) -> web.Response:
        exposition = await self._metrics.newest()
        assert exposition is not None, "only the frames' feed is closed"
        body, content_type = exposition
        return web.Response(body=body, headers={"Content-Type": content_type})

    async def _health(self, request: web.Request) -> web.Response:
        """Passes until the process stops. With ``?check=store``, it also fails on a hung store.

        Liveness probes ask the plain route, and a restart would not mend the disk.
        """
        checks_store = "store" in request.query.getall("check", ())
        return self._answer_probe(self._view.store_hang() if checks_store else "")

    async def _readiness(self, _: web.Request) -> web.Response:
        """Reports ready if this process leads or can take over. Rolling restarts rely on it."""
        return self._answer_probe(self._view.store_hang() or self._view.why_not_ready())

    def _answer_probe(self, problem: str) -> web.Response:
        problem = problem if self._is_serving() else "stopping"
        return web.Response(text=f"{problem or 'serving'}\n", status=503 if problem else 200)

    async def _events(self, request: web.Request) -> web.StreamResponse:
        """Streams every frame to a viewer until either side closes."""
        if self.num_viewers >= self._limits.max_viewers:
            raise web.HTTPServiceUnavailable(
                text=f"{self._limits.max_viewers} viewers are connected already; try again later",
                headers={"Retry-After": str(_RETRY_S)},
            )
        headers = {"Content-Type": "text/event-stream; charset=utf-8", "X-Accel-Buffering": "no"}
        is_packed = "gzip" in request.headers.get("Accept-Encoding", "")
        if is_packed:
            headers["Content-Encoding"] = "gzip"
        if request.method == "HEAD":
            return web.Response(headers=headers)
        response = web.StreamResponse(headers=headers)
        response.force_close()
        self.num_viewers += 1
        self.on_stream(request)
        try:
            await response.prepare(request)
            await self._send_frames(request, response, is_packed=is_packed)
        except ConnectionError:
            pass  # the viewer disconnected
        except Exception as error:
            self._failed(error)  # the headers are sent, so the stream can only be closed
        finally:
            self.num_viewers -= 1
        return response

    async def _all_frames(self) -> AsyncIterator[Frame]:
        seen = None
        while (seen := await self.frames.after(seen)) is not None:
            yield seen
        yield self._last_frame

    @cached_property
    def _last_frame(self) -> Frame:
        """The state at the process's stop, without which a viewer could miss the run's end."""
        return sample_frame(self._sources)(self._limits.pause_s)[0]

    async def _send_frames(
        self, request: web.Request, response: web.StreamResponse, *, is_packed: bool
    ) -> None:
        first = b"retry: %d\n\n" % (_RETRY_S * 1000)
        await response.write(GZIP_HEADER + pack(first) if is_packed else first)
        async for seen in self._all_frames():
            data = seen.packed if is_packed else seen.event
            limit_s = max(self._limits.slow_s, len(data) / self._limits.slow_bytes_per_s)
            try:
                async with asyncio.timeout(limit_s):
                    await response.write(data)
            except TimeoutError:
                # Abort: a normal close would wait forever for the unsent data.
                if request.transport is not None:
                    request.transport.abort()
                return


def _is_starting(error: Exception) -> bool:
    """A synchronizer without peers has no status until it has loaded its store."""
    return isinstance(error, DilocoError) and error.reason is Reason.STARTING


def _asset(body: bytes, content_type: str) -> Handler:
    async def answer(_: web.Request) -> web.Response:
        return web.Response(body=body, content_type=content_type, charset="utf-8")

    return answer


async def _secure(_: web.Request, response: web.StreamResponse) -> None:
    response.headers.update(_HEADERS)
