"""The Relay RPC: the control stream of one relay, which dials the leader like a learner."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import AsyncIterator
from contextlib import aclosing

from decoupled_diloco.errors import DilocoError, Reason
from decoupled_diloco.layout import MAX_SHARDS
from decoupled_diloco.rpc.channel import parse_address
from decoupled_diloco.security.identity import check_site, relay_id
from decoupled_diloco.v1 import synchronizer_pb2 as pb
from decoupled_diloco.v1.types_pb2 import RunOrigin
from synchronizer_server.leader.engine import Engine
from synchronizer_server.leader.sites.relay_links import RelayLink
from synchronizer_server.rpc.convert import check_id
from synchronizer_server.shards.session import BEATS_PER_TIMEOUT
from synchronizer_server.tasks import cancel

logger = logging.getLogger(__name__)


async def relay(
    engine: Engine, origin: RunOrigin, requests: AsyncIterator[pb.RelayRequest]
) -> AsyncIterator[pb.RelayResponse]:
    """Commands a relay until it falls silent, is replaced, or the term ends.

    Raises:
        DilocoError: why the stream ends; RUN_MISMATCH; MALFORMED or CONFIG_INVALID for its hello.
    """
    hello = (await engine.limits.opening("relay", requests, "a relay")).hello
    settings = engine.deps.settings
    name = check_site(hello.site)
    address = check_id(hello.advertise, "advertise")
    parse_address(address)
    if hello.run_id not in ("", settings.run_id):
        why = f"this synchronizer serves run {settings.run_id!r}; check the address"
        raise DilocoError(Reason.RUN_MISMATCH, why)
    link = RelayLink(address)
    why = "its stream broke"
    with (
        engine.limits.hold("relay", relay_id(name), MAX_SHARDS),
        engine.sites.attached(name, link) as site,
    ):
        _log(engine, name, address, "")
        reading = asyncio.ensure_future(link.read(requests, settings.heartbeat_timeout_s))
        reading.add_done_callback(lambda _: link.close("the relay is gone"))
        beat_s = settings.heartbeat_interval_s / BEATS_PER_TIMEOUT
        try:
            engine.sites.brief(site, engine.layout, origin)
            briefed_at = engine.deps.clock()
            async with aclosing(link.requests(beat_s)) as commands:
                async for command in commands:
                    if engine.closed:
                        raise engine.close_error
                    if engine.deps.clock() >= briefed_at + beat_s:
                        briefed_at = engine.deps.clock()
                        engine.sites.brief(site, engine.layout, origin)
                    yield pb.RelayResponse(command=command)
            if reading.done():
                raise reading.result()
            raise DilocoError(Reason.CONFIG_CONFLICT, f"another relay advertises {address}")
        except DilocoError as error:
            why = error.message
            raise
        finally:
            await cancel(reading)
            _log(engine, name, address, why)


def _log(engine: Engine, site: str, address: str, why_gone: str) -> None:
    if engine.closed:
        return
    if why_gone:
        logger.warning("the relay of site %s at %s is gone: %s", site, address, why_gone)
    else:
        logger.info("the relay of site %s at %s has connected", site, address)
    state = "gone" if why_gone else "connected"
    engine.deps.journal.write("relay", site=site, address=address, state=state, reason=why_gone)
