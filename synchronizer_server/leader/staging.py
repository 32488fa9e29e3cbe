"""Gets the payload of a push to the hub's ranges, and reports their verdict to the core.

A push waits for staging room, arrives, and is validated. Its clock in the core stands still during
the first and the last of these, which are not the learner's doing. A relay's sum is staged alike.
"""

import asyncio
import math
from collections.abc import Awaitable, Sequence
from typing import Any

from decoupled_diloco.errors import DilocoError, Reason
from decoupled_diloco.layout import Range, ranges_of
from decoupled_diloco.rpc.wire import malformed
from decoupled_diloco.v1 import synchronizer_pb2 as pb
from decoupled_diloco.v1 import types_pb2
from synchronizer_server.core import events as ev
from synchronizer_server.fragments.pending_pushes import PendingPush
from synchronizer_server.fragments.staging import decode_payload
from synchronizer_server.leader.engine import Engine


def ranges_at_hub(engine: Engine, fragment: int) -> Sequence[Range]:
    """Returns the ranges of a fragment at the shards, or its one range without shards."""
    assert engine.layout is not None, "the core checked the fragment"
    return ranges_of(engine.layout, fragment, len(engine.fragments.addresses) or 1)


def decode_push(engine: Engine, header: pb.PushHeader, codec: str) -> Sequence[types_pb2.Encoding]:
    """Checks the encodings in the header of an outer gradient or of a seed.

    Raises:
        DilocoError: as `decode_payload`; UNAVAILABLE while the shards do not serve.
    """
    if header.ranges:
        engine.fragments.check_serving()
    elif header.encoding.parts and engine.fragments.addresses:
        raise malformed("a push has parts but no ranges, and this synchronizer has shards")
    return decode_payload(header, ranges_at_hub(engine, header.fragment), codec)


async def stage_ranges(
    engine: Engine, transfer: PendingPush, encodings: Sequence[types_pb2.Encoding]
) -> None:
    """Waits for staging room, then starts to receive a push's ranges in the background."""
    if transfer.room is None:
        transfer.num_holders = len(encodings)
    await wait_for_room(engine, transfer)
    # A learner whose header's stream has broken sends that header again, but not its ranges.
    if not (transfer.answer.done() or transfer.is_announced):
        transfer.is_announced = True
        engine.spawn(_receive_ranges(engine, transfer, encodings))


async def _receive_ranges(
    engine: Engine, transfer: PendingPush, encodings: Sequence[types_pb2.Encoding]
) -> None:
    clock = engine.clock
    size = transfer.encoding.payload_bytes
    began = clock()
    arrived_at = math.inf
    num_arrived = 0

    def progressed(num_bytes: int) -> None:
        nonlocal arrived_at, num_arrived
        num_arrived = num_bytes
        if not transfer.answer.done():
            transfer.report(ev.PushProgressed(key=transfer.key, staged_bytes=num_bytes))
        if num_bytes == size:
            arrived_at = min(arrived_at, clock())
            _hold_for_validation(engine, transfer)

    staging = engine.fragments.stage(transfer, encodings, progressed)
    is_valid = await _report(engine, transfer, staging)
    # Abandoned pushes are measured too, since they reveal a link that has become slow.
    seconds = min(arrived_at, clock()) - began
    engine.codecs.observe(transfer.key.learner_id, size if is_valid else num_arrived, seconds)


async def stage_whole(engine: Engine, transfer: PendingPush, payload: memoryview) -> None:
    """Validates a payload that has come on the stream of its header."""
    _hold_for_validation(engine, transfer)
    try:
        await _report(engine, transfer, engine.fragments.stage_whole(transfer, payload))
    except BaseException:
        hold(engine, transfer, "")  # The stream has broken, and the learner must resume.
        raise


async def _report(engine: Engine, transfer: PendingPush, staging: Awaitable[None]) -> bool:
    """Waits for a validation, and tells the core. Returns whether the push is valid."""
    key = transfer.key
    event: ev.Event
    try:
        await staging
        event = ev.PushStaged(key=key, norm=transfer.norm)
    except DilocoError as error:
        is_refused = error.reason is not Reason.UNAVAILABLE  # A lost shard is not the push's fault.
        event = failed(key, error, is_refused=is_refused)
    # If the push was answered meanwhile, its key may already belong to a later push.
    if not transfer.answer.done():
        transfer.report(event)
    return isinstance(event, ev.PushStaged)


def failed(key: ev.PushKey, error: DilocoError, *, is_refused: bool = True) -> ev.PushFailed:
    """Returns the event that refuses a push, or else drops it."""
    return ev.PushFailed(key=key, reason=error.reason, message=error.message, refused=is_refused)


async def wait_for_room(engine: Engine, transfer: PendingPush) -> None:
    """Waits until a push has staging room or an answer. Flow control holds its chunks back."""
    if (room := transfer.room) is None:
        room = engine.pending_pushes.reserve(transfer)
        if not room.done():
            # A callback, because the push's clock must restart even if this stream has broken.
            room.add_done_callback(lambda _: hold(engine, transfer, ""))
            hold(engine, transfer, ev.WAIT_FOR_ROOM)
    if not room.done():
        waiting: list[asyncio.Future[Any]] = [room, transfer.answer]
        await asyncio.wait(waiting, return_when=asyncio.FIRST_COMPLETED)


def _hold_for_validation(engine: Engine, transfer: PendingPush) -> None:
    """Stops a push's clock while its validation runs or waits behind other tensor work.

    It does so only once, or a learner could stop its clock for ever by reopening its stream.
    """
    if not transfer.is_whole:
        transfer.is_whole = True
        hold(engine, transfer, ev.WAIT_FOR_VALIDATION)


def hold(engine: Engine, transfer: PendingPush, cause: str) -> None:
    """Stops a push's clock for a cause, or restarts it if the cause is empty."""
    # Once the push is dropped, its key may belong to a later push.
    if not engine.closed and engine.pending_pushes.find(transfer.key) is transfer:
        transfer.report(ev.PushHeld(transfer.key, cause))
