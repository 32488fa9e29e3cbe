"""Answers the fetch of a range or of a part, at a shard, a relay or a leader without shards."""

from collections.abc import AsyncGenerator, Sequence
from dataclasses import replace
from functools import lru_cache, partial

from decoupled_diloco.codecs import agreed_chunk_bytes, cut_payload, get_codec
from decoupled_diloco.errors import DilocoError, Reason
from decoupled_diloco.kernels import Coded
from decoupled_diloco.layout import Range
from decoupled_diloco.rpc.wire import malformed, version_from
from decoupled_diloco.v1 import synchronizer_pb2 as pb
from decoupled_diloco.values.versions import SLAB
from synchronizer_server.fragments.updates import KeptCopies, Update, UpdateHistory
from synchronizer_server.rpc.stripes import WatchStripes
from synchronizer_server.runner import Runner


async def updates_for(
    history: UpdateHistory, wanted: pb.RangeRequest, own: Range, runner: Runner, kept: KeptCopies
) -> list[Update]:
    """Returns the deltas that lead a watcher to the version it wants, or else the whole values.

    Args:
        history: the updates of the range ``own``.
        wanted: the request.
        own: the elements of the fragment that this process holds.
        runner: cuts and hashes the payloads.
        kept: earlier versions for the readers of cuts.

    Raises:
        DilocoError: STALE_BASE if this process is past the wanted version, UNAVAILABLE if it has
            not reached it yet, MALFORMED for elements that are not whole slabs of ``own``.
    """
    fragment = wanted.fragment
    result = version_from(wanted.result)
    check_elements(wanted, own)
    held = version_from(wanted.held) if wanted.HasField("held") else None
    plan = history.plan(fragment, held)
    if wanted.is_of_cut and all(update.result != result for update in plan):
        plan = kept.plan(fragment, result) or plan
    plan = plan or [history.full(fragment)]
    results = [update.result for update in plan]
    if result not in results:
        is_past = history.version(fragment).global_step > result.global_step
        raise DilocoError(
            Reason.STALE_BASE if is_past else Reason.UNAVAILABLE,
            f"version {result} of fragment {fragment} is not served here",
        )
    return await cut_to(wanted, own, plan[: results.index(result) + 1], runner)


def check_elements(wanted: pb.RangeRequest, own: Range) -> tuple[int, int]:
    """Returns the requested elements. Raises MALFORMED unless they are whole slabs of ``own``."""
    start, stop = (wanted.start, wanted.stop) if wanted.stop else (own.start, own.stop)
    is_whole = start % SLAB == 0 and (stop == own.stop or stop % SLAB == 0)
    if not (own.start <= start < stop <= own.stop and is_whole):
        raise malformed(f"elements {start} to {stop} are not whole slabs of this range")
    return start, stop


async def cut_to(
    wanted: pb.RangeRequest, own: Range, plan: list[Update], runner: Runner
) -> list[Update]:
    """Returns the requested elements of updates of ``own``, with the digests of their payloads."""
    start, stop = check_elements(wanted, own)
    if stop - start < own.num_elements or not all(update.known_digest for update in plan):
        return await runner.submit(partial(_parts_of, plan, start - own.start, stop - own.start))
    return plan


def messages_of(
    update: Update, max_chunk_bytes: int, stripes: WatchStripes
) -> AsyncGenerator[pb.WatchResponse]:
    """Yields the header and the chunks of one result of `updates_for`."""
    header = update.header()
    header.range_digest = update.range_digest or update.result.digest
    return stripes.send(header, update.payload, agreed_chunk_bytes(max_chunk_bytes))


def _parts_of(plan: Sequence[Update], start: int, stop: int) -> list[Update]:
    parts = [x if stop - start == x.num_elements else _part_of(x, start, stop) for x in plan]
    for part in parts:
        part.digest()
    return parts


def _part_of(update: Update, start: int, stop: int) -> Update:
    codec = get_codec(update.codec)
    is_compressed = len(update.payload) < codec.payload_bounds(update.num_elements)[1]
    vector = _unpacked(update) if codec.is_packed else update.vector()
    payload = cut_payload(codec, vector.within(start, stop), compress=is_compressed)
    return replace(update, num_elements=stop - start, payload=payload, known_digest=b"")


@lru_cache(maxsize=2)
def _unpacked(update: Update) -> Coded:
    """Decompresses an update. Cached, because all ranks of an island ask for it at once."""
    return update.vector()
