"""The status page of an in-process synchronizer, and an HTTP client for it."""

import asyncio
import contextlib
import json
from collections.abc import AsyncIterator, Callable
from pathlib import Path
from typing import Any
from unittest import mock

import aiohttp

from benchmarks.harness.polling import until
from decoupled_diloco.machine import free_disk
from synchronizer_server.http import application, listener
from synchronizer_server.http.facts import Sources
from synchronizer_server.http.history import History
from synchronizer_server.http.listener import StatusPage
from synchronizer_server.http.metrics import Metrics
from synchronizer_server.node.node import Node
from synchronizer_server.service.switchboard import Leading, Switchboard
from tests.support.synchronizer.fake_learner import PATIENCE_S, LoopbackLeader, serving
from tests.support.synchronizer.fake_node import FakeNode
from tests.support.synchronizer.node_kit import Process, running_nodes

METRICS_TYPE = "text/plain; version=0.0.4; charset=utf-8"
MOMENT_S = 0.02
"""Pause between two frames in tests."""


class Viewer:
    """An HTTP client of a status page.

    Attributes:
        board: the switchboard behind the page, if it shows a fleet.
    """

    def __init__(
        self, session: aiohttp.ClientSession, open_page: Callable[[str], StatusPage]
    ) -> None:
        self.board = Switchboard()
        self.session = session
        self._open_page = open_page
        self.page = open_page("127.0.0.1:0")

    @contextlib.asynccontextmanager
    async def reopened(self) -> AsyncIterator[None]:
        """Starts a new page on the port of the stopped one."""
        self.page = self._open_page(str(self.page.address))
        await self.page.start()
        try:
            yield
        finally:
            await self.page.stop()

    def ask(self, path: str = "", method: str = "GET", **more: Any) -> Any:
        return self.session.request(method, self.page.url + path, **more)

    async def get(self, path: str = "", method: str = "GET", **more: Any) -> tuple[int, str]:
        async with self.ask(path, method, **more) as answer:
            return answer.status, await answer.text()

    async def facts(self) -> dict[str, Any]:
        status, text = await self.get("status.json")
        assert status == 200, text
        return json.loads(text)

    async def facts_when(self, condition: Callable[[dict[str, Any]], object]) -> dict[str, Any]:
        """Polls /status.json until the condition holds."""
        async with asyncio.timeout(PATIENCE_S):
            while True:
                facts = await self.facts()
                if condition(facts):
                    return facts


async def messages(answer: aiohttp.ClientResponse) -> AsyncIterator[dict[str, Any]]:
    """Yields the frames of an /events stream."""
    async for line in answer.content:
        if line.startswith(b"data: "):
            yield json.loads(line.removeprefix(b"data: "))


@contextlib.asynccontextmanager
async def viewing(
    sources: Sources, *, is_serving: Callable[[], bool] = lambda: True, **limits: float
) -> AsyncIterator[Viewer]:
    """Serves a page. ``limits`` replace the constants of the same names."""
    timeout = aiohttp.ClientTimeout(total=PATIENCE_S)
    async with contextlib.AsyncExitStack() as stack:
        for name, value in ({"pause_s": MOMENT_S} | limits).items():
            module = listener if hasattr(listener, name.upper()) else application
            stack.enter_context(mock.patch.object(module, name.upper(), value))
        session = await stack.enter_async_context(aiohttp.ClientSession(timeout=timeout))
        viewer = Viewer(session, lambda where: StatusPage(where, sources, is_serving=is_serving))
        await viewer.page.start()
        try:
            yield viewer
        finally:
            await viewer.page.stop()


def no_metrics() -> Callable[[], bytes]:
    return lambda: b"up 1\n"


def sources_of(
    source: Switchboard | FakeNode | Node, history: History, store: Path, **more: Any
) -> Sources:
    values: dict[str, Any] = {
        "address": "127.0.0.1:50051", "peers": (), "durability": "disk", "redis": None,
        "metrics": no_metrics, "free_bytes": lambda: free_disk(store),
    }  # fmt: skip
    if isinstance(source, Switchboard):
        source = FakeNode(status=source.status)
    return Sources(node=source, history=history, store=store, **(values | more))


@contextlib.asynccontextmanager
async def shown(
    store: Path,
    *,
    limits: dict[str, Any] | None = None,
    more: dict[str, Any] | None = None,
    **changes: Any,
) -> AsyncIterator[tuple[LoopbackLeader, Viewer]]:
    """A fleet with a page."""
    history, board = History(), Switchboard()
    async with serving(on_event=history.record, **changes) as fleet:
        board.lead(Leading(fleet.engine, fleet.joins))
        source = FakeNode(status=board.status, engine=lambda: fleet.engine)
        sources = sources_of(
            source, history, store, metrics=Metrics(source, "run").collect, **(more or {})
        )
        async with viewing(sources, **(limits or {})) as viewer:
            viewer.board = board
            yield fleet, viewer


@contextlib.asynccontextmanager
async def shown_process(process: Process, store: Path) -> AsyncIterator[Viewer]:
    """The page of a process that may lead or follow."""
    source = process.node
    sources = sources_of(
        source, process.history, store,
        peers=("127.0.0.1:50052",), metrics=Metrics(source, "run").collect,
    )  # fmt: skip
    async with viewing(sources) as viewer:
        yield viewer


@contextlib.asynccontextmanager
async def shown_follower(folder: Path) -> AsyncIterator[Viewer]:
    """Yields the page of a standby whose leader is named "first"."""
    async with running_nodes(folder) as lease_store:
        first, second = (lease_store.process(name)[0] for name in ("first", "second"))
        lease_store.names(first)
        lease_store.start(first)
        await until(lambda: first.leads)
        lease_store.start(second)
        async with shown_process(second, folder) as viewer:
            yield viewer
