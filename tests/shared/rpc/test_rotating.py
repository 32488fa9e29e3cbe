"""A connection error never keeps a reference to the failed call."""

import gc
import weakref
from collections.abc import Iterator
from typing import Any

import pytest

from decoupled_diloco.errors import DilocoError, Reason
from decoupled_diloco.rpc.rotating import ChannelStubs, RotatingConnection
from decoupled_diloco.security.credentials import PLAINTEXT
from decoupled_diloco.v1 import admin_pb2, synchronizer_pb2
from diloco_fleet.local.plan import free_ports


@pytest.fixture
def _without_collector() -> Iterator[None]:
    """Objects must be freed by reference counting, not by the garbage collector."""
    gc.disable()
    yield
    gc.enable()


def _asked(link: ChannelStubs) -> Any:
    return link.admin.GetRun(admin_pb2.GetRunRequest())


def _watched(link: ChannelStubs) -> Any:
    return link.synchronizer.Watch(synchronizer_pb2.WatchRequest())


@pytest.mark.asyncio
@pytest.mark.usefixtures("_without_collector")
@pytest.mark.parametrize("is_stream", [False, True], ids=["one answer", "stream"])
async def test_an_error_that_is_kept_keeps_no_call(is_stream: bool) -> None:
    """gRPC keeps reconnecting a closed channel while one of its calls exists."""
    connection = RotatingConnection(f"127.0.0.1:{free_ports(0)[0]}", "control", PLAINTEXT)
    calls: list[weakref.ref[Any]] = []

    def begin(link: ChannelStubs) -> Any:
        call = (_watched if is_stream else _asked)(link)
        calls.append(weakref.ref(call))
        return call

    kept: list[DilocoError] = []
    try:
        if is_stream:
            async for _ in connection.stream(begin):
                pass
        else:
            await connection.ask(begin)
    except DilocoError as error:
        kept.append(error)
    await connection.aclose()
    assert [error.reason for error in kept] == [Reason.UNAVAILABLE]
    assert [call() for call in calls] == [None]


@pytest.mark.asyncio
@pytest.mark.parametrize("is_stream", [False, True], ids=["one answer", "stream"])
async def test_a_call_that_cannot_even_begin_is_over(is_stream: bool) -> None:
    """A call counted as in flight keeps a channel with old certificates open."""
    connection = RotatingConnection(f"127.0.0.1:{free_ports(0)[0]}", "control", PLAINTEXT)
    links: list[ChannelStubs] = []

    def begin(link: ChannelStubs) -> Any:
        links.append(link)
        raise ValueError("no such method")

    with pytest.raises(ValueError, match="no such method"):
        await (anext(connection.stream(begin)) if is_stream else connection.ask(begin))
    await connection.aclose()
    assert [link.num_calls for link in links] == [0]
