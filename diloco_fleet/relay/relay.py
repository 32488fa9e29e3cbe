"""A relay: stays attached to the leader, and serves the ranges of its site's learners."""

import asyncio
import logging
from collections.abc import AsyncGenerator, Awaitable, Callable, Sequence
from contextlib import aclosing
from dataclasses import dataclass
from functools import partial
from typing import Any, Final

import numpy as np

from decoupled_diloco import memory
from decoupled_diloco.errors import DilocoError, Reason
from decoupled_diloco.kernels import Floats, Sum
from decoupled_diloco.rpc.channel import ChannelOpener, open_channel
from decoupled_diloco.rpc.rotating import RotatingConnection
from decoupled_diloco.rpc.wire import version_from
from decoupled_diloco.security.credentials import PLAINTEXT, Security
from decoupled_diloco.security.identity import relay_id
from decoupled_diloco.settings import RunSettings
from decoupled_diloco.storage.range_files import Position
from decoupled_diloco.tasks import cancel
from decoupled_diloco.telemetry.logs import ChangeLogger
from decoupled_diloco.v1 import shard_pb2
from decoupled_diloco.v1 import synchronizer_pb2 as pb
from decoupled_diloco.values.versions import Version, digest_of_slabs
from diloco_fleet.relay.session import Session
from learner_client.config.addresses import MAX_ADDRESSES, usable_addresses
from learner_client.sync.routes import PATIENCE_S, Routes
from learner_client.transport.grpc import GrpcTransport
from synchronizer_server.fragments import fetches
from synchronizer_server.fragments.arrivals import Inbox
from synchronizer_server.fragments.updates import Update, saves_bytes
from synchronizer_server.runner import Runner
from synchronizer_server.shards.session import not_connected

logger = logging.getLogger(__name__)

RETRY_S: Final = 0.25
"""Seconds between two attempts to attach."""

_ORDINARY: Final = frozenset({Reason.NOT_LEADING, Reason.STARTING, Reason.DRAINING})
_NOTICE_S: Final = PATIENCE_S / 5

Fetch = Callable[[Version | None, Version], Awaitable[list[Update]]]
"""Gets from the hub what leads from one version, or from nothing, to another."""


class RangeCopy:
    """The recent deltas of one range, and its values once a learner has needed those.

    A relay that starts beside running learners thus fetches only what each of them would have.

    Args:
        num_retained: the most deltas to keep, as at the hub.
        num_fragments: the fragments of the run, which is the global steps between two deltas.
        runner: runs tensor work.
    """

    def __init__(self, num_retained: int, num_fragments: int, runner: Runner) -> None:
        self._num_retained = num_retained
        self._num_fragments = num_fragments
        self._runner = runner
        self._deltas: dict[Version, Update] = {}  # by result
        self._whole: Update | None = None
        self._applying: asyncio.Future[Update | None] | None = None
        # The first fetch of the values is long, and must not hold back the deltas.
        self._fetching = asyncio.Lock(), asyncio.Lock()

    async def updates(self, held: Version | None, result: Version, fetch: Fetch) -> list[Update]:
        """Returns the deltas from one version to another, or else the values of the latter.

        Raises:
            DilocoError: as ``fetch``; UNAVAILABLE if what that returns does not lead there.
        """
        if plan := self._plan(held, result):
            return plan
        async with self._fetching[(held is None or held.is_guess) and self._whole is None]:
            for _ in range(2):  # The first attempt may show that the values here are damaged.
                if plan := await self._await_plan(held, result):
                    break
                self._keep(await fetch(self._start(held, result), result))
            plan = plan or await self._await_plan(held, result)
            self._prune()
        if not plan:
            raise DilocoError(Reason.UNAVAILABLE, f"the relay could not get version {result}")
        return plan

    def _plan(self, held: Version | None, result: Version) -> list[Update]:
        chain: list[Update] = []
        wanted: Version | None = result
        while held is not None and wanted in self._deltas and len(chain) < len(self._deltas):
            chain.insert(0, self._deltas[wanted])
            if (wanted := chain[0].base) is not None and wanted.digest == held.digest:
                return chain
        return [self._whole] if self._whole is not None and self._whole.result == result else []

    async def _await_plan(self, held: Version | None, result: Version) -> list[Update]:
        """Like `_plan`, but waits for values that the deltas here will bring to that version."""
        while not (plan := self._plan(held, result)) and self._applying and result in self._ahead():
            await asyncio.wait([self._applying])
        return plan

    def _ahead(self) -> list[Version]:
        """Returns the version of the values, and those to which the deltas here lead from it."""
        return [] if self._whole is None else self._reached_from(self._whole.result)

    def _reached_from(self, version: Version) -> list[Version]:
        versions = [version]
        while delta := self._after(versions[-1]):
            versions.append(delta.result)
        return versions

    def _start(self, held: Version | None, result: Version) -> Version | None:
        """Returns the version to fetch from. Values that deltas can no longer update are freed."""
        if ahead := self._ahead():
            behind = result.global_step - ahead[-1].global_step
            if held is None or behind <= self._num_retained * self._num_fragments:
                return ahead[-1]
            self._whole = None
        return None if held is None else self._reached_from(held)[-1]

    def _keep(self, updates: list[Update]) -> None:
        for update in updates:
            if update.base is None:
                self._whole = update
            else:
                self._deltas[update.result] = update
        self._apply_next()

    def _apply_next(self) -> None:
        """Updates the values in the background, so that no delta waits for the worker thread."""
        whole = self._whole
        if self._applying is None and whole is not None and (delta := self._after(whole.result)):
            self._applying = self._runner.submit(partial(_applied, whole, delta))
            self._applying.add_done_callback(partial(self._on_applied, whole))

    def _on_applied(self, before: Update, applied: asyncio.Future[Update | None]) -> None:
        self._applying = None
        if self._whole is before:
            self._whole = None  # If the job has failed, the next join fetches the values again.
            self._whole = None if applied.cancelled() else applied.result()
        self._apply_next()

    def _after(self, version: Version) -> Update | None:
        later = (x for x in self._deltas.values() if Position.of(x.result) > Position.of(version))
        return next((x for x in later if x.base and x.base.digest == version.digest), None)

    def _prune(self) -> None:
        oldest_first = sorted(self._deltas.values(), key=lambda x: Position.of(x.result))
        kept = oldest_first[-self._num_retained :]
        while len(kept) > 1 and not saves_bytes(kept):
            del kept[0]
        self._deltas = {x.result: x for x in kept}


def _applied(whole: Update, delta: Update) -> Update | None:
    """Returns the values after a delta, as a learner computes them; None if they are not those."""
    before: Floats = np.require(np.frombuffer(whole.payload, np.float32), requirements="A")
    after = memory.empty(len(before), np.float32)
    if digest_of_slabs([Sum(before, delta.vector()).write_to(after)]) != delta.range_digest:
        text = "the copy of fragment %d is damaged, and is dropped; check this machine's memory"
        logger.error(text, whole.fragment)
        return None
    return Update.full(whole.fragment, delta.result, after)


@dataclass(eq=False)
class Relay:
    """The state of a relay's process, as a `RangeHolder`. Only its copies outlast a session.

    Attributes:
        hello: introduces it.
        addresses: ``host:port`` of the run's synchronizers. It learns the others from a leader.
        runner: runs tensor work.
        measure: returns what it reports about its process.
        security: how its connections to the hub are protected.
        opener: opens the gRPC channels.
        session: its current attempt to work for a leader.
        totals: the bytes that it has exchanged with learners.
    """

    hello: pb.RelayHello
    addresses: Sequence[str]
    runner: Runner
    measure: Callable[[], shard_pb2.ShardInfo]
    security: Security = PLAINTEXT
    opener: ChannelOpener = open_channel

    def __post_init__(self) -> None:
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
            for address in list(self.addresses):
                try:
                    await self._attach(address)
                except DilocoError as error:
                    self._report(address, error)
            await asyncio.sleep(RETRY_S)

    def _report(self, address: str, error: DilocoError) -> None:
        is_ordinary = error.reason in _ORDINARY
        advice = "" if is_ordinary else ", but check --synchronizer if this lasts"
        text = f"{error.message}; retrying{advice}"
        level = logging.INFO if is_ordinary else logging.WARNING
        self._changes.log(f"synchronizer {address}", error.reason, text, level=level)
        self._learn(error.details.get("addresses", "").split(","))

    def _learn(self, addresses: Sequence[str]) -> None:
        known = dict.fromkeys([*self.addresses, *usable_addresses(addresses, self.security)])
        self.addresses = list(known)[:MAX_ADDRESSES]

    async def _attach(self, address: str) -> None:
        """Serves one control stream, and raises the DilocoError that ended it."""
        dial = partial(GrpcTransport, security=self.security, opener=self.opener)
        control = RotatingConnection(address, "control", self.security, self.opener)
        leader = dial(address)
        routes = Routes(relay_id(self.hello.site), leader, dial)
        assigned = partial(self._on_assignment, address)
        session = self.session = Session(self.hello, routes, self.runner, self.measure, assigned)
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

    async def updates(self, wanted: pb.RangeRequest) -> AsyncGenerator[Update | None]:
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
        own = share.require_range(layout, fragment)
        fetches.check_elements(wanted, own)
        if (key := (share.shard, fragment)) not in self._copies:
            retained = session.settings.retained_updates
            self._copies[key] = RangeCopy(retained, layout.num_fragments, self.runner)
        held = version_from(wanted.held) if wanted.HasField("held") else None
        fetch = partial(session.fetch, fragment, own)
        plan = await self._copies[key].updates(held, version_from(wanted.result), fetch)
        return await fetches.cut_to(wanted, own, plan, self.runner)
