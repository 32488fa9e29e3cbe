"""Routes pushes through a site's relays, which validate each push, and then send one sum.

The core checks and weighs each push, but accepts none before their sum has arrived. Until then, any
of them can be *released*, and its learner sends the same payload directly. Every failure of a relay
is handled this way, so a push is never lost with a relay and never counts twice.
"""

import asyncio
import logging
from collections.abc import Sequence
from typing import Final

from decoupled_diloco.errors import DilocoError, Reason
from decoupled_diloco.rpc.channel import MAX_MESSAGE_BYTES
from decoupled_diloco.rpc.wire import malformed
from decoupled_diloco.security.identity import relay_id
from decoupled_diloco.tasks import first_of, is_set_within, shield
from decoupled_diloco.v1 import shard_pb2, types_pb2
from decoupled_diloco.v1 import synchronizer_pb2 as pb
from decoupled_diloco.v1.shard_pb2 import AddRange
from decoupled_diloco.values.versions import Incarnation
from synchronizer_server.core import effects as fx
from synchronizer_server.core import events as ev
from synchronizer_server.core.rounds import Pending
from synchronizer_server.fragments.pending_pushes import PendingPush
from synchronizer_server.fragments.staging import decode_payload
from synchronizer_server.leader.engine import Engine
from synchronizer_server.leader.shard_proxy import take_measures
from synchronizer_server.leader.sites.routing import Batch, RelayedPush, Site
from synchronizer_server.leader.staging import hold, ranges_at_hub, stage_ranges
from synchronizer_server.merge.accumulate import Summands
from synchronizer_server.shards.links import RangedPush

logger = logging.getLogger(__name__)

_LEAST_POLL_S: Final = 0.01
_PAUSE_TIMEOUTS: Final = 10
"""After a sum has failed, a site pushes directly for this many times ``push_timeout_s``."""


async def push_through_relays(engine: Engine, transfer: PendingPush, header: pb.PushHeader) -> bool:
    """Waits until a push is answered. Returns False if its learner is to send it directly instead.

    Raises:
        DilocoError: the header is invalid.
    """
    key = transfer.key
    if (batch := engine.sites.batch_of(key)) is None:
        return False
    if (push := batch.pushes[key]) is None:
        ranges = ranges_at_hub(engine, key.fragment)
        if not header.ranges:
            raise malformed("a relayed push has no ranges")
        decode_payload(header, ranges, engine.settings.codec_up)
        is_older = header.base.digest != engine.updates.version(key.fragment).digest
        if is_older and not engine.settings.keeps_delayed_steps:
            engine.sites.release(key)  # The hub must rebase it.
            return False
        push = batch.pushes[key] = RelayedPush(transfer, RangedPush(key, ranges, batch.carriers))
        push.ranges.expect(header.ranges)
        push.released.add_done_callback(lambda _: _start_again(engine, push))
        # Until the relay has any bytes, the delay may be the relay's and not the learner's.
        hold(engine, transfer, ev.WAIT_FOR_RELAY)
        engine.spawn(_weigh(engine, batch, push))
    await shield(push.released)
    return transfer.answer.done()


def _pending(engine: Engine, push: RelayedPush) -> Pending:
    key = push.transfer.key
    round_ = engine.state.round_for(key)
    assert round_ is not None, "a push is released when it is answered"
    return round_.pending[key.learner_id]


def _start_again(engine: Engine, push: RelayedPush) -> None:
    """Restarts the clock of a push that is to come directly, and counts its bytes as new ones."""
    transfer = push.transfer
    if transfer.answer.done() or engine.closed:
        return
    num_before = _pending(engine, push).staged_bytes

    def report(event: ev.Event) -> None:
        if isinstance(event, ev.PushProgressed):
            event = ev.PushProgressed(key=event.key, staged_bytes=num_before + event.staged_bytes)
        engine.handle(event)

    transfer.report = report
    if transfer.room is None:  # or it has come already, and may be waiting for room
        hold(engine, transfer, ev.WAIT_FOR_RELAY)  # The end of a wait counts as progress.
        hold(engine, transfer, "")


def _hold(engine: Engine, push: RelayedPush, cause: str) -> None:
    if not push.released.done():
        hold(engine, push.transfer, cause)


def _pause_sums(engine: Engine, site: Site, why: object) -> None:
    """Keeps pushes away from relays that fail although they send heartbeats."""
    pause_s = _PAUSE_TIMEOUTS * engine.settings.push_timeout_s
    if site.sums_after <= engine.clock():
        text = "a sum of site %s failed, so its learners push directly for %g s: %s"
        logger.warning(text, site.name, pause_s, why)
    site.sums_after = engine.clock() + pause_s


def _patience_s(engine: Engine, push: RelayedPush) -> float:
    """How long the relays may be silent about a push. That is several of their heartbeats."""
    return max(_pending(engine, push).limit_s / 2, engine.settings.heartbeat_interval_s)


def _doubt_silent(batch: Batch, patience_s: float) -> bool:
    """Keeps payloads away from silent relays until they are heard. Returns whether there is one."""
    now = asyncio.get_running_loop().time()
    silent = [x for x in batch.carriers if now - x.heard_at >= patience_s]
    for link in silent:
        link.is_doubted = True
    return bool(silent)


async def _weigh(engine: Engine, batch: Batch, push: RelayedPush) -> None:
    """Waits for a push to be validated and weighed, then starts its batch's sum if needed."""
    transfer = push.transfer
    key = push.transfer.key
    try:
        if not await _validate(engine, batch, push):
            return
        take_measures(transfer, push.ranges, engine.merger)
    except DilocoError:
        # The hub judges the payload itself, so that a faulty relay cannot get a learner blamed.
        if not push.released.done():
            engine.sites.release(key)
        return
    # The push now waits for the rest of its batch. Stop its clock until the sum begins.
    _hold(engine, push, ev.WAIT_FOR_RELAY)
    if not push.released.done():
        engine.handle(ev.PushProgressed(key=key, staged_bytes=transfer.encoding.payload_bytes))
    if not push.released.done():
        engine.handle(ev.PushRelayed(key=key, norm=transfer.norm))
    push.is_weighed = True
    batch.changed.set()
    if not batch.is_summing:
        batch.is_summing = True
        await _sum_all(engine, batch)
        batch.is_summing = False


async def _validate(engine: Engine, batch: Batch, push: RelayedPush) -> bool:
    """Returns whether the relays hold a valid push, or False once it is released.

    Raises:
        DilocoError: it is invalid there, or the relays have made no progress for too long.
    """
    if push.released.done():
        return False
    loop = asyncio.get_running_loop()
    key = push.transfer.key
    patience_s = _patience_s(engine, push)
    size = push.transfer.encoding.payload_bytes
    validation_s = engine.settings.push_timeout_s / 2
    num_arrived = 0
    latest_at = loop.time() + patience_s

    def progressed(num_bytes: int) -> None:
        """Handles the byte count in a relay's heartbeat, which may be unchanged."""
        nonlocal num_arrived, latest_at
        if num_bytes > num_arrived:
            if num_bytes == size or not num_arrived:
                _hold(engine, push, ev.WAIT_FOR_RELAY if num_bytes == size else "")
            num_arrived = num_bytes
            latest_at = loop.time() + max(patience_s, validation_s if num_bytes == size else 0.0)
            engine.handle(ev.PushProgressed(key=key, staged_bytes=num_bytes))
        if not deadline.expired():
            deadline.reschedule(min(loop.time() + patience_s, latest_at))

    try:
        async with asyncio.timeout(patience_s) as deadline:
            push.ranges.on_progress = progressed
            await first_of(push.ranges.validate(), shield(push.released))
    except TimeoutError:
        if not _doubt_silent(batch, patience_s) and num_arrived == size:
            _pause_sums(engine, batch.site, "the relay does not validate the pushes that it has")
        raise DilocoError(Reason.NO_PROGRESS, "the relay has not received the push") from None
    finally:
        push.ranges.on_progress = lambda _: None
    return not push.released.done()


async def _sum_all(engine: Engine, batch: Batch) -> None:
    """Sums the weighed pushes once the whole batch is weighed, or a deadline has passed."""
    due_at = None
    while pushes := batch.weighed():
        now = engine.clock()
        if due_at is None:
            pending = _pending(engine, pushes[0])
            floor_s = engine.settings.push_floor_s
            took_s = pending.held_since - pending.asked_at - pending.held_s
            due_at = now + max(took_s, max(pending.limit_s, floor_s) / 2 - took_s)
        # A command holds the squares of all its pushes.
        most = (MAX_MESSAGE_BYTES - 1024) // (len(pushes[0].ranges.squares) + 64)
        if len(pushes) < len(batch.pushes) and now < due_at:
            batch.changed.clear()
            await is_set_within(batch.changed, due_at - now)
            due_at = due_at if batch.changed.is_set() else now
        elif min(len(pushes), most) < 2:
            engine.sites.release(pushes[0].transfer.key)  # A lone push needs no sum; send it as is.
        else:
            await _Sum(engine, batch, pushes[:most]).run()


class _Sum:
    """One attempt to get the sum of some weighed pushes to the hub, where it is staged like a push.

    The attempt ends as soon as one push is released, because the sum must be redone without it.
    """

    def __init__(self, engine: Engine, batch: Batch, pushes: Sequence[RelayedPush]) -> None:
        self._engine = engine
        self._batch = batch
        self._pushes = pushes
        self._site = batch.site
        first = pushes[0].ranges
        name = relay_id(self._site.name)
        incarnation = Incarnation(engine.state.term, next(engine.sites.serials))
        self._key = first.key._replace(learner_id=name, incarnation=incarnation)
        self._ranges = RangedPush(self._key, first.ranges, batch.carriers)
        weighed = [_pending(engine, x).weighed for x in pushes]
        weights = [x.weight for x in weighed if x]
        norms = [x.transfer.norms for x in pushes if x.transfer.norms is not None]
        self._summands = Summands.of(weights, norms)
        self._patience_s = _patience_s(engine, pushes[0])
        self._transfer: PendingPush | None = None
        self._staged: asyncio.Future[ev.PushFailed | None] = asyncio.Future()
        self._num_arrived = 0
        self._is_held = False

    async def run(self) -> None:
        """Returns once the pushes are accepted or released, or only some of them are left."""
        engine = self._engine
        ended = [shield(x.released) for x in self._pushes]
        self._order()
        self._hold("")
        try:
            await first_of(self._deliver(), self._watch(), *ended)
        except DilocoError as error:
            self._give_up(error)
        finally:
            self._ranges.forget()
            if (transfer := self._transfer) is not None:
                engine.pending_pushes.drop(self._key)
                engine.fragments.forget(transfer)
                transfer.settle(pb.PushResponse())
            self._hold(ev.WAIT_FOR_RELAY)

    def _order(self) -> None:
        first = self._pushes[0].transfer
        skips_zstd = self._engine.codecs.skips_zstd(first.key.learner_id, first.encoding.codec)
        for shard, *_ in self._ranges.ranges:
            order = shard_pb2.SumRanges(name=self._ranges.name(shard), compress=not skips_zstd)
            for push, weight in zip(self._pushes, self._summands.weights, strict=True):
                squares = shard_pb2.Squares(values=push.ranges.squares)
                order.pushes.add(push=push.ranges.numbers[shard], weight=weight, squares=squares)
            self._ranges.ask(shard, shard_pb2.ControlRequest(sum=order))

    async def _deliver(self) -> None:
        """Stages the sum, and has the core accept its pushes. Raises DilocoError."""
        engine = self._engine
        codec = self._pushes[0].transfer.encoding.codec
        encodings = [x.encoding for x in await self._ranges.responses()]
        num_bytes = sum(x.payload_bytes for x in encodings)
        whole = types_pb2.Encoding(codec=codec, payload_bytes=num_bytes)
        header = pb.PushHeader(fragment=self._key.fragment, encoding=whole, ranges=encodings)
        decode_payload(header, self._ranges.ranges, engine.settings.codec_up)
        transfer = self._transfer = engine.pending_pushes.take(self._key, whole, self._report)
        await stage_ranges(engine, transfer, encodings)
        began = engine.clock()
        if (failure := await self._staged) is not None:
            raise DilocoError(failure.reason, failure.message)
        if transfer.norms is None or not self._summands.may_have(transfer.norms):
            raise DilocoError(Reason.NORM_BOUND, "the sum is longer than its pushes")
        keys = tuple(x.transfer.key for x in self._pushes)
        for key in keys:  # The site's link decides on their codec and chunks.
            engine.codecs.observe(key.learner_id, num_bytes, engine.clock() - began)
        state = engine.state
        if self._key.global_step in state.early:
            self._hold(ev.WAIT_FOR_ROUND)
        while self._key.global_step in state.early:  # noqa: ASYNC110 - no effect marks its end
            await asyncio.sleep(max(state.pace.round_s() / 4, _LEAST_POLL_S))
        if any(x.released.done() for x in self._pushes):
            return
        if any(type(x) is fx.AcceptPush for x in engine.handle(ev.SumStaged(keys=keys))):
            weights, norms = self._summands
            order = AddRange(
                weight=self._summands.weight, summed_weights=weights, summed_norms=norms.tobytes()
            )
            engine.fragments.add(transfer, pb.PushResponse(), order)
            self._site.bytes_up += num_bytes
            self._site.num_sums += 1
            for key in keys:
                self._site.sent_directly.pop(key.learner_id, None)

    def _report(self, event: ev.Event) -> None:
        """Handles an event about the sum. Its progress and waits apply to each of its pushes."""
        if isinstance(event, ev.PushProgressed):
            self._site.num_arrived += max(event.staged_bytes - self._num_arrived, 0)
            self._num_arrived = max(event.staged_bytes, self._num_arrived)
            self._progressed()
        elif isinstance(event, ev.PushHeld):
            self._hold(event.cause)
        elif not self._staged.done():
            self._staged.set_result(event if isinstance(event, ev.PushFailed) else None)

    def _progressed(self) -> None:
        for push in self._pushes:
            if not push.released.done():
                num_bytes = push.transfer.encoding.payload_bytes + self._site.num_arrived
                self._engine.handle(ev.PushProgressed(push.transfer.key, num_bytes))

    def _hold(self, cause: str) -> None:
        self._is_held = bool(cause)
        for push in self._pushes:
            _hold(self._engine, push, cause)

    async def _watch(self) -> None:
        """Raises DilocoError if a relay freezes while it sums, or if the sum does not arrive."""
        clock = self._engine.clock
        limit_s = self._engine.settings.push_timeout_s / 2
        num_arrived = self._site.num_arrived
        progressed_at = clock()
        while True:
            await asyncio.sleep(min(self._patience_s, limit_s) / 2)
            if self._transfer is None and _doubt_silent(self._batch, self._patience_s):
                raise DilocoError(Reason.UNAVAILABLE, "the relay is silent")
            if self._is_held or num_arrived != self._site.num_arrived:
                # The sum may be waiting behind an earlier round's sum.
                num_arrived = self._site.num_arrived
                progressed_at = clock()
                self._progressed()
            elif clock() - progressed_at > limit_s:
                raise DilocoError(Reason.NO_PROGRESS, f"nothing of it arrived for {limit_s:g} s")

    def _give_up(self, error: DilocoError) -> None:
        engine = self._engine
        if error.reason is not Reason.UNAVAILABLE:
            _pause_sums(engine, self._site, error)
        for push in self._pushes:
            if not push.released.done():
                engine.sites.release(push.transfer.key)
