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
from synchronizer_server.http.facts import GZIP_HEADER, Frame, Sources, pack, sample_frame
from synchronizer_server.http.feed import Feed, Finish
from synchronizer_server.http.metrics import CONTENT_TYPE

logger = logging.getLogger(__name__)

MAX_VIEWERS: Final = 64
"""Limit on open event streams; further ones are refused."""
SLOW_S: Final = 5.0
"""Seconds that a viewer may take to receive one frame."""
SLOW_BYTES_PER_S: Final = 50_000.0
"""Minimum transfer rate, which extends that deadline for large frames."""
PAUSE_S: Final = 1.0
"""Minimum seconds between two frames, which all viewers share."""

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
    # One request per connection, so that idle clients cannot hold connections.
    "Connection": "close",
}
_READ_ONLY: Final = ("GET", "HEAD")

Handler = Callable[[web.Request], Awaitable[web.StreamResponse]]


@dataclass(eq=False)
class Pages:
    """Handles HTTP requests.

    Args:
        sources: the sources of the page's data.
        address: the listening address. On loopback, requests for other host names are refused,
            which prevents DNS rebinding.
        is_serving: returns False once the process is stopping.
        on_stream: called with a request that becomes an event stream.
    """

    sources: Sources
    address: Address
    is_serving: Callable[[], bool]
    on_stream: Callable[[web.Request], None]

    def __post_init__(self) -> None:
        self.frames = Feed(partial(sample_frame, self.sources), PAUSE_S)
        self._metrics = Feed(self._sample_metrics, PAUSE_S)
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
            application.router.add_get(path, partial(_asset, asset.read_bytes(), content_type))
        application.router.add_get("/status.json", self._status)
        application.router.add_get("/events", self._events)
        application.router.add_get("/metrics", self._scrape)
        application.router.add_get("/healthz", self._health)
        application.router.add_get("/readyz", self._readiness)
        return application

    @web.middleware
    async def _guard(self, request: web.Request, handler: Handler) -> web.StreamResponse:
        """Applies the method and host checks, and hides internal errors."""
        if request.method not in _READ_ONLY:
            raise web.HTTPMethodNotAllowed(
                request.method, _READ_ONLY, text="this page is read-only"
            )
        if is_loopback(self.address) and not is_local_name(request.headers.get("Host", "")):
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

    def _sample_metrics(self) -> Finish[bytes]:
        render = self.sources.metrics()
        return lambda least_s: (render(), least_s)

    async def _scrape(self, _: web.Request) -> web.Response:
        body = await self._metrics.newest()
        return web.Response(body=body, headers={"Content-Type": CONTENT_TYPE})

    async def _health(self, request: web.Request) -> web.Response:
        """Passes until the process stops. With ``?check=store``, it also fails on a hung store.

        Liveness probes ask the plain route, and a restart would not mend the disk.
        """
        checks_store = "store" in request.query.getall("check", ())
        return self._answer_probe(self.sources.node.resources.store_hang() if checks_store else "")

    async def _readiness(self, _: web.Request) -> web.Response:
        """Reports ready if this process leads or can take over. Rolling restarts rely on it."""
        node = self.sources.node
        return self._answer_probe(node.resources.store_hang() or node.why_not_ready())

    def _answer_probe(self, problem: str) -> web.Response:
        problem = problem if self.is_serving() else "stopping"
        return web.Response(text=f"{problem or 'serving'}\n", status=503 if problem else 200)

    async def _events(self, request: web.Request) -> web.StreamResponse:
        """Streams every frame to a viewer until either side closes."""
        if self.num_viewers >= MAX_VIEWERS:
            raise web.HTTPServiceUnavailable(
                text=f"{MAX_VIEWERS} viewers are connected already; try again later",
                headers={"Retry-After": str(_RETRY_S)},
            )
        headers = {"Content-Type": "text/event-stream; charset=utf-8", "X-Accel-Buffering": "no"}
        is_packed = "gzip" in request.headers.get("Accept-Encoding", "")
        if is_packed:
            headers["Content-Encoding"] = "gzip"
        if request.method == "HEAD":
            return web.Response(headers=headers)
        response = web.StreamResponse(headers=headers)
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
        return sample_frame(self.sources)(PAUSE_S)[0]

    async def _send_frames(
        self, request: web.Request, response: web.StreamResponse, *, is_packed: bool
    ) -> None:
        first = b"retry: %d\n\n" % (_RETRY_S * 1000)
        await response.write(GZIP_HEADER + pack(first) if is_packed else first)
        async for seen in self._all_frames():
            data = seen.packed if is_packed else seen.event
            try:
                async with asyncio.timeout(max(SLOW_S, len(data) / SLOW_BYTES_PER_S)):
                    await response.write(data)
            except TimeoutError:
                # Abort: a normal close would wait forever for the unsent data.
                if request.transport is not None:
                    request.transport.abort()
                return


def _is_starting(error: Exception) -> bool:
    """A synchronizer without peers has no status until it has loaded its store."""
    return isinstance(error, DilocoError) and error.reason is Reason.STARTING


async def _asset(body: bytes, content_type: str, _: web.Request) -> web.Response:
    return web.Response(body=body, content_type=content_type, charset="utf-8")


async def _secure(_: web.Request, response: web.StreamResponse) -> None:
    response.headers.update(_HEADERS)
    response.force_close()
