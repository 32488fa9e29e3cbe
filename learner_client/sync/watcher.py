"""Keeps a learner's published copy up to date from the synchronizer's watch stream.

The learner states which version of each fragment it holds, and the leader streams what is missing
and then every new update. An update is a header with chunks, or only an *announcement*, whose bytes
the learner fetches from the synchronizer's shards. Each result is verified by its digest before it
is offered to the training thread. After any damage, the watch begins again from the verified
versions.

The watcher runs in the background event loop, and computes in threads. The connection's ``synced``
is done once training may start.

A joining learner need not download weights that it has already. A *candidate* is a fragment's
published copy in the restored checkpoint, or else its weights in the model. When the learner asks
for updates, it sends each candidate's digest as a ``Version.guess``. If the leader knows that
digest, it sends only the later updates, and otherwise the whole fragment. A wrong candidate
therefore costs only the time to read it.
"""

import asyncio
import contextlib
import logging
import threading
from collections.abc import AsyncGenerator, Callable, Coroutine
from contextlib import aclosing
from functools import partial
from typing import Any, Final, NoReturn

from decoupled_diloco.codecs import MAX_CHUNK_BYTES
from decoupled_diloco.compat.wire import with_flags
from decoupled_diloco.errors import DilocoError, Reason
from decoupled_diloco.layout import Fragment, Layout
from decoupled_diloco.rpc.range_updates import range_request
from decoupled_diloco.rpc.wire import held_to, incarnation_to, malformed, version_from
from decoupled_diloco.tasks import cancel
from decoupled_diloco.v1 import synchronizer_pb2 as pb
from decoupled_diloco.v1.types_pb2 import Clock
from decoupled_diloco.values.versions import Version
from learner_client.checkpoint.saved_state import ResumePoint
from learner_client.core.retry import Backoff
from learner_client.model.handles import Published
from learner_client.state.grants import Grant, Update
from learner_client.sync.carrier import Fetched
from learner_client.sync.link import LearnerLink
from learner_client.sync.updates import FRAGMENT_BROKEN, StagedUpdate, UpdateStager

_LOG = logging.getLogger("learner_client")

_STREAM_BROKEN: Final = frozenset(
    {
        Reason.MALFORMED,
        Reason.TRUNCATED,
        Reason.OVERSIZED,
        Reason.CORRUPT,
        Reason.CODEC_MISMATCH,
        Reason.OFFSET_MISMATCH,
        Reason.UNKNOWN_FRAGMENT,
        Reason.CONFIG_INVALID,
    }
)
"""Errors for invalid stream contents, after which the watch restarts from the held versions."""

Held = dict[int, tuple[Version, Published]]

Responses = AsyncGenerator[pb.WatchResponse]


def is_announcement(header: pb.UpdateHeader) -> bool:
    """Whether no chunks follow a header, because the watcher fetches the update."""
    # ``max_parts`` invites the ranks of an island to fetch, even from a leader without shards.
    return bool(header.shard_addresses or header.max_parts)


async def skip_outdated(responses: Responses) -> Responses:
    """Yields a stream's messages, and skips an announcement if a newer one of its fragment waits.

    Announcements are so small that flow control never holds them back. A learner that is slower
    than the rounds would otherwise fall ever further behind, and ask for versions that are gone.
    The stream's error is raised after the last message.
    """
    queue: asyncio.Queue[pb.WatchResponse | None] = asyncio.Queue()
    newest: dict[int, pb.WatchResponse] = {}  # It takes the place of the queued announcement.

    async def read() -> None:
        async with aclosing(responses):
            async for response in responses:
                if not is_announcement(header := response.header):
                    await queue.join()  # This keeps flow control working.
                    queue.put_nowait(response)
                    continue
                if header.fragment not in newest:
                    queue.put_nowait(response)
                newest[header.fragment] = response

    reading = asyncio.create_task(read())
    reading.add_done_callback(lambda _: queue.put_nowait(None))  # None marks the end.
    try:
        while (response := await queue.get()) is not None:
            queue.task_done()
            header = response.header
            yield newest.pop(header.fragment) if is_announcement(header) else response
        await reading
    finally:
        await cancel(reading)


class Prefetcher[T]:
    """Reads one watch stream a message ahead of its consumer, and fetches that message's update.

    Without a fetch in flight, the shards' links would idle for a round trip and for the arithmetic
    of every update.

    Args:
        fetch: fetches the ranges of the update that a header announces.
    """

    def __init__(self, fetch: Callable[[pb.UpdateHeader], Coroutine[Any, Any, T]]) -> None:
        self._fetch = fetch
        self._started: dict[int, asyncio.Task[T]] = {}  # by fragment

    async def result(self, header: pb.UpdateHeader) -> T:
        """Returns the ranges for the header that was yielded last. Raises what ``fetch`` raises."""
        started = self._started.pop(header.fragment, None)
        return await (started or self._fetch(header))

    async def read_ahead(self, responses: Responses) -> Responses:
        """Yields the same messages, and raises the stream's error after the last of them."""
        async with aclosing(responses):
            reading = asyncio.create_task(self._read(responses, pb.UpdateHeader()))
            try:
                while (response := await reading) is not None:
                    reading = asyncio.create_task(self._read(responses, response.header))
                    yield response
            finally:
                await cancel(reading, *self._started.values())

    async def _read(
        self, responses: Responses, current: pb.UpdateHeader
    ) -> pb.WatchResponse | None:
        """Returns the message after the one that the consumer has, and starts its fetch early."""
        if (response := await anext(responses, None)) is None:
            return None
        header = response.header
        # A fetch names the version that the learner holds, so it starts early only if the consumer
        # is working on an announcement of another fragment. Any other message may change this
        # fragment's version.
        if header.fragment != current.fragment and all(map(is_announcement, (header, current))):
            self._started[header.fragment] = asyncio.create_task(self._fetch(header))
        return response


class Watcher:
    """Holds the newest verified published copy of every fragment.

    Args:
        saved: the point to resume from. Training waits until the watch has confirmed or replaced
            its published copies.
        saved_copy: returns a fragment's published copy from the checkpoint, if any. It blocks.
    """

    def __init__(
        self,
        link: LearnerLink,
        saved: ResumePoint | None,
        saved_copy: Callable[[Fragment], Published | None],
    ) -> None:
        self._link = link
        self._held: Held = {}
        if saved is not None:
            self._held = {p: (saved.versions[p], x) for p, x in saved.copies.items()}
        self._saved_copy = saved_copy
        self._candidates: Held = {}  # Each is kept until its fragment's first update.
        # A read goes on in its thread after a lost connection, and the next connection asks again.
        self._reading = threading.Lock()
        self._maybe_outdated = set(self._held)  # fragments whose copy may be older than the join
        self._run_tokens = 0
        self._backoff = Backoff()

    @property
    def versions(self) -> dict[int, Version]:
        """Version held of each fragment."""
        return {index: version for index, (version, _) in self._held.items()}

    def vector(self, fragment: int) -> Published | None:
        """Published copy held of a fragment."""
        _, published = self._held.get(fragment, (None, None))
        return published

    async def read_seed(self, fragment: Fragment) -> Published:
        """Returns a fragment's initial weights for a leader that has no model.

        It returns the newest published copy, if the learner has one. Otherwise training has not
        begun, and it returns the candidate.
        """
        if (vector := self.vector(fragment.index)) is None:
            vector = self._link.exchange.bases.get(fragment.index)
        return await self._read_candidate(fragment) if vector is None else vector

    async def _read_candidate(self, fragment: Fragment) -> Published:
        """Returns a candidate's values, which it reads once. The model must not be training."""
        carrier = self._link.carrier
        connection = self._link.exchange.connection

        def read() -> Published:
            with self._reading:
                if fragment.index not in self._candidates:
                    if (values := self._saved_copy(fragment)) is None:
                        values = connection.errands.call(partial(carrier.read, fragment))
                    digest = carrier.digest(fragment, values)
                    self._candidates[fragment.index] = Version.guess(digest), values
                    # Keeps the join from timing out.
                    connection.join_progress.reach("candidate", fragment.index)
                return self._candidates[fragment.index][1]

        return await self._link.runtime.offload(read)

    async def run(self, grant: Grant) -> None:
        """Watches until the connection is lost.

        Raises:
            DilocoError: the stream failed, and restarting the watch would not help.
        """
        exchange = self._link.exchange
        # The request lists the digests of local weights, so that equal ones are not downloaded.
        for fragment in exchange.layout.fragments:
            if fragment.index not in self._held and not exchange.connection.synced.done():
                await self._read_candidate(fragment)
        while True:
            try:
                try:
                    await self._stream(grant)
                finally:
                    exchange.on_watch_ended()
            except DilocoError as error:
                self._recover_from(error)
                await self._link.runtime.back_off(self._backoff)

    def _recover_from(self, error: DilocoError) -> None:
        """Prepares the next attempt after an error, or raises the error."""
        learner_id = self._link.name
        fragment = error.details.get("fragment", "")
        if error.reason in FRAGMENT_BROKEN and fragment.isdecimal():
            # Without a version to build on, the next watch gets the whole fragment.
            self._held.pop(int(fragment), None)
            self._candidates.pop(int(fragment), None)
            if is_wrong := error.reason is Reason.DIGEST_MISMATCH:
                self._link.exchange.counts.on_digest_mismatch()
            _LOG.log(logging.ERROR if is_wrong else logging.WARNING, "%s: %s", learner_id, error)
        elif error.reason in _STREAM_BROKEN:
            _LOG.warning(
                "%s: the stream of updates is broken, watching again: %s", learner_id, error
            )
        else:
            raise error

    async def _stream(self, grant: Grant) -> NoReturn:
        """Runs one ``Watch`` call, and applies its updates. It always ends with an error."""
        link = self._link
        layout = link.exchange.layout
        stager = UpdateStager(layout)
        request = pb.WatchRequest(
            run_id=grant.settings.run_id,
            watcher_id=link.name,
            incarnation=incarnation_to(grant.incarnation),
            held=held_to(self.versions),
            guessed=held_to({index: version for index, (version, _) in self._candidates.items()}),
            layout_fingerprint=layout.fingerprint,
            max_chunk_bytes=MAX_CHUNK_BYTES,
            wants_one_caught_up=True,
            fetches_parts=link.carrier.fetches_parts,
            clock=link.clock(),
        )
        with_flags(request)
        connection = link.exchange.connection
        if len(self._held) < layout.num_fragments and not connection.synced.done():
            why = "waiting for the published parameters of the run"
            connection.record_wait("first_parameters", why)
        skipped: set[int] = set()  # fragments for which a later header is on its way
        is_caught_up = False
        fetches = Prefetcher(partial(self._fetch_ranges, request, layout))
        stream = link.routes.watch(request, stager.largest_bytes)
        ranks_fetch = link.carrier.fetches_parts and grant.max_parts > 0
        expects_announcements = grant.shard_addresses or ranks_fetch or link.options.client.site
        if expects_announcements:
            stream = fetches.read_ahead(skip_outdated(stream))
        async with contextlib.aclosing(stream) as responses:
            async for response in responses:
                connection.on_connected()
                kind = response.WhichOneof("kind")
                if kind == "header":
                    # The clock comes first. It may announce a snapshot that precedes this update.
                    self._observe_clock(response.header.clock)
                    if not is_announcement(response.header):
                        stager.begin(response.header)
                    elif await self._apply_announced(response.header, fetches):
                        skipped.discard(response.header.fragment)
                    else:
                        skipped.add(response.header.fragment)
                elif kind == "chunk" and (staged := stager.add_chunk(response.chunk)) is not None:
                    await self._apply_staged(staged, layout, grant)
                elif kind == "caught_up":
                    self._observe_clock(response.caught_up.clock)
                    is_caught_up = True
                if is_caught_up and not skipped:
                    self._maybe_outdated.clear()
                    link.exchange.on_caught_up(link.snapshots.confirm)
                is_complete = not self._maybe_outdated and len(self._held) == layout.num_fragments
                if is_complete and (not connection.synced.done() or kind == "caught_up"):
                    connection.on_all_fragments_held()
        raise DilocoError(Reason.UNAVAILABLE, "the synchronizer ended the stream of updates")

    def _observe_clock(self, clock: Clock) -> None:
        """Reads from the leader's clock any new snapshot, the run's tokens and the run's end."""
        self._link.snapshots.observe(clock)
        self._run_tokens = clock.num_tokens
        self._link.exchange.on_schedule_decided(is_own=clock.has_own_schedule)
        if clock.is_final:
            self._link.exchange.on_last_step(clock.own_step)

    def _base_of(self, fragment: int) -> tuple[Version, Published] | None:
        """Returns the values on which a fragment's next update may build."""
        return self._held.get(fragment) or self._candidates.get(fragment)

    async def _apply_staged(self, staged: StagedUpdate, layout: Layout, grant: Grant) -> None:
        """Applies an update whose chunks have all arrived on the watch stream."""
        index = staged.fragment
        apply = partial(
            self._link.carrier.apply, layout.fragments[index], staged, self._base_of(index)
        )
        await self._apply_and_offer(index, staged.result, len(staged.payload), apply)
        # If the fragment was merged again before the join, another delta must follow this one.
        next_merge = staged.result.global_step + layout.num_fragments
        is_delta = staged.base is not None
        if is_delta and next_merge <= grant.global_step:
            self._maybe_outdated.add(index)

    async def _fetch_ranges(
        self, watch: pb.WatchRequest, layout: Layout, header: pb.UpdateHeader
    ) -> Fetched[Published] | None:
        """Fetches an announced update. Returns None if there is already a later one."""
        fragment = header.fragment
        result = version_from(header.result)
        if fragment >= layout.num_fragments:
            raise malformed(f"an update of fragment {fragment} of {layout.num_fragments}")
        candidate, values = self._candidates.get(fragment, (None, None))
        if values is not None and candidate == Version.guess(result.digest):
            return Fetched(num_bytes=0, apply=lambda _result, _held: values)  # Already here.
        held, _ = self._base_of(fragment) or (None, None)
        # The fetch fills in each shard's number.
        request = range_request(watch.watcher_id, fragment, shard=0, held=held, result=result)
        request.incarnation.CopyFrom(watch.incarnation)
        request.max_chunk_bytes = header.chunk_bytes
        link = self._link
        return await link.carrier.fetch(link.routes, layout.fragments[fragment], header, request)

    async def _apply_announced(
        self, header: pb.UpdateHeader, fetches: Prefetcher[Fetched[Published] | None]
    ) -> bool:
        """Applies an announced update. Returns False if there is already a later one."""
        if (fetched := await fetches.result(header)) is None:
            return False
        fragment = header.fragment
        result = version_from(header.result)
        _, base = self._base_of(fragment) or (None, None)
        apply = partial(fetched.apply, result, base)
        await self._apply_and_offer(fragment, result, fetched.num_bytes, apply)
        return True

    async def _apply_and_offer(
        self, index: int, result: Version, num_bytes: int, apply: Callable[[], Published]
    ) -> None:
        """Computes a new published copy in a thread, and queues it for the training thread."""
        exchange = self._link.exchange

        def prepare() -> Published:
            published = apply()
            # An update that keeps the steps since a push also needs the copy that was pushed.
            if (pushed := exchange.pushed_copy(index)) is not None:
                fragment = exchange.layout.fragments[index]
                self._link.carrier.stage_pushed(fragment, published, pushed)
            return published

        vector = await self._link.runtime.offload(prepare)
        self._held[index] = (result, vector)
        self._candidates.pop(index, None)
        self._maybe_outdated.discard(index)
        exchange.counts.count_bytes(down=num_bytes)
        self._link.snapshots.confirm({index: result})
        exchange.offer(
            Update(fragment=index, version=result, vector=vector, num_tokens=self._run_tokens)
        )
        self._backoff.succeeded()
