"""A relay: stays attached to the leader, and serves the ranges of its site's learners."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import AsyncGenerator, Callable, Sequence
from contextlib import aclosing
from functools import partial
from typing import Any, Final

from decoupled_diloco.errors import DilocoError, Reason
from decoupled_diloco.rpc.channel import ChannelOpener, open_channel
from decoupled_diloco.rpc.rotating import RotatingConnection
from decoupled_diloco.rpc.wire import version_from
from decoupled_diloco.security.credentials import PLAINTEXT, Security
from decoupled_diloco.security.identity import relay_id
from decoupled_diloco.settings import RunSettings
from decoupled_diloco.telemetry.logs import ChangeLogger
from decoupled_diloco.v1 import shard_pb2
from decoupled_diloco.v1 import synchronizer_pb2 as pb
from diloco_fleet.relay.copies import RangeCopy
from diloco_fleet.relay.session import Session
from learner_client.config.addresses import MAX_ADDRESSES, usable_addresses
from learner_client.sync.routes import PATIENCE_S, Routes
from learner_client.transport.grpc import GrpcTransport
from synchronizer_server.fragments import fetches
from synchronizer_server.fragments.updates import Update
from synchronizer_server.runner import Runner
from synchronizer_server.shards.inbox import Inbox
from synchronizer_server.shards.session import not_connected
from synchronizer_server.tasks import cancel

logger = logging.getLogger(__name__)

RETRY_S: Final = 0.25
"""Seconds between two attempts to attach."""

_ORDINARY: Final = frozenset({Reason.NOT_LEADING, Reason.STARTING, Reason.DRAINING})
_NOTICE_S: Final = PATIENCE_S / 5


class Relay:
    """The state of a relay's process, as a `RangeHolder`. Only its copies outlast a session.

    Args:
        hello: introduces it.
        addresses: ``host:port`` of the run's synchronizers. It learns the others from a leader.
        runner: runs tensor work.
        measure: returns what it reports about its process.
        security: how its connections to the hub are protected.
        opener: opens the gRPC channels.

    Attributes:
        session: its current attempt to work for a leader.
        totals: the bytes that it has exchanged with learners.
    """

    def __init__(
        self,
        hello: pb.RelayHello,
        addresses: Sequence[str],
        runner: Runner,
        *,
        measure: Callable[[], shard_pb2.ShardInfo],
        security: Security = PLAINTEXT,
        opener: ChannelOpener = open_channel,
    ) -> None:
        self._hello = hello
        self._addresses = list(addresses)
        self._runner = runner
        self._measure = measure
        self._security = security
        self._opener = opener
        self.session: Session | None = None
        self.totals = shard_pb2.ShardInfo()
        self._copies: dict[tuple[int, int], RangeCopy] = {}  # by shard and fragment
        self._copies_of: tuple[str, int, str, int] | None = None
        self._is_placed = False
        self._changes = ChangeLogger(logger)

    # -- the leader -------------------------------------------------------------------------------

    async def run(self) -> None:
        """Works for whichever synchronizer leads, until cancelled. No failure of theirs ends it."""
        while True:
            for address in list(self._addresses):
                try:
                    await self._attach(address)
                except DilocoError as error:
                    self._report(address, error)
            await asyncio.sleep(RETRY_S)

    def _report(self, address: str, error: DilocoError) -> None:
        text = error.message
        is_ordinary = error.reason in _ORDINARY
        text += (
            "; retrying" if is_ordinary else "; retrying, but check --synchronizer if this lasts"
        )
        level = logging.INFO if is_ordinary else logging.WARNING
        self._changes.log(f"synchronizer {address}", error.reason, text, level=level)
        self._learn(error.details.get("addresses", "").split(","))

    def _learn(self, addresses: Sequence[str]) -> None:
        known = dict.fromkeys([*self._addresses, *usable_addresses(addresses, self._security)])
        self._addresses = list(known)[:MAX_ADDRESSES]

    async def _attach(self, address: str) -> None:
        """Serves one control stream, and raises the DilocoError that ended it."""
        dial = partial(GrpcTransport, security=self._security, opener=self._opener)
        control = RotatingConnection(address, "control", self._security, self._opener)
        leader = dial(address)
        routes = Routes(relay_id(self._hello.site), leader, dial)
        session = self.session = Session(
            self._hello,
            routes,
            self._runner,
            measure=self._measure,
            on_assignment=partial(self._on_assignment, address),
        )
        try:
            stream = control.stream(lambda link: link.synchronizer.Relay(session.messages()))
            async with aclosing(stream) as responses:
                await session.serve(x.command async for x in responses)
        finally:
            self._is_placed = False
            await routes.aclose()
            await leader.aclose()
            await control.aclose()

    def _on_assignment(self, address: str, session: Session) -> None:
        assert session.layout is not None, "described"
        assert session.assignment is not None, "assigned"
        shards = session.assignment.shards
        count = len(session.assignment.shard_addresses)
        origin = session.assignment.origin
        copies_of = origin.run_uid, origin.restored_term, session.layout.fingerprint, count
        if self._copies_of != copies_of:
            self._copies_of = copies_of
            self._copies = {}
        self._copies = {key: x for key, x in self._copies.items() if key[0] in shards}
        self._learn(session.assignment.addresses)
        self._is_placed = True
        what = f"the ranges of shards {list(shards)} of {count}" if count else "all fragments"
        what = what if shards else "nothing while the site's other relays serve"
        self._changes.log(f"synchronizer {address}", f"attached, carrying {what}")

    # -- the learners -----------------------------------------------------------------------------

    @property
    def run_settings(self) -> RunSettings | None:
        """See `RangeHolder`."""
        return self.session.settings if self.session and self._is_placed else None

    def _attached(self) -> Session:
        if self.session is None:
            raise not_connected()
        return self.session

    async def inbox_of(self, shard: int) -> Inbox:
        """See `RangeHolder`."""
        return self._attached().inbox(shard)

    async def updates(self, wanted: pb.RangeRequest) -> AsyncGenerator[Update | None, None]:
        """See `RangeHolder`."""
        session = self._attached()
        planning = asyncio.ensure_future(self._plan(session, wanted))
        either: list[asyncio.Future[Any]] = [planning, session.ended]
        try:
            while not planning.done():
                await asyncio.wait(either, timeout=_NOTICE_S, return_when=asyncio.FIRST_COMPLETED)
                if not planning.done() and session.ended.done():
                    raise not_connected()
                if not planning.done():
                    yield None
        finally:
            await cancel(planning)
        for update in planning.result():
            yield update

    async def _plan(self, session: Session, wanted: pb.RangeRequest) -> list[Update]:
        layout, share = session.share(wanted.shard)
        fragment = wanted.fragment
        if (own := share.range_of(layout, fragment)) is None:
            raise DilocoError(
                Reason.UNKNOWN_FRAGMENT, f"{share} has no range of fragment {fragment}"
            )
        fetches.check_elements(wanted, own)
        if (key := (share.shard, fragment)) not in self._copies:
            retained = session.settings.retained_updates
            self._copies[key] = RangeCopy(retained, layout.num_fragments, self._runner)
        held = version_from(wanted.held) if wanted.HasField("held") else None
        fetch = partial(session.fetch, fragment, own)
        plan = await self._copies[key].updates(held, version_from(wanted.result), fetch)
        return await fetches.cut_to(wanted, own, plan, self._runner)
