"""Recovers a peer's inner state before training starts (paper appendix E.3).

The weights do not come from the peer. Like any learner that joins, this one downloads the published
copy. It inherits no unmerged work, so its first pushes have little weight in the merge.

The leader picks a donor, and passes on the donor's header and chunks. The bytes may instead travel
in lanes, which can avoid the leader. A peer's state is not always worth the wait, so the learner
compares it with its own checkpoint three times: before the request, when the header arrives, and
during the download, which shows the link's speed. All of this runs in the background event loop,
while the training thread waits for the join. That thread writes the weights and loads the state, as
errands.
"""

import asyncio
import contextlib
import logging
from collections.abc import AsyncGenerator, Callable
from dataclasses import dataclass
from functools import partial
from typing import Final

from decoupled_diloco.compat.wire import with_flags
from decoupled_diloco.errors import DilocoError, Reason
from decoupled_diloco.fault_points import FaultPoint, crosses_half, reach
from decoupled_diloco.rpc.wire import incarnation_to, inner_state_limit, malformed
from decoupled_diloco.v1 import synchronizer_pb2 as pb
from learner_client.checkpoint.registry import Registry
from learner_client.checkpoint.transfer import Incoming
from learner_client.core.retry import RECOVERY_ATTEMPTS, REJOIN
from learner_client.core.sources import CHECKPOINTS, Choice, Download, Offer, StateSource
from learner_client.model.safetensors_io import NotedTensors
from learner_client.state.grants import Grant
from learner_client.sync import striped_recovery
from learner_client.sync.lane import IncomingInLane, without_lanes
from learner_client.sync.link import LearnerLink
from learner_client.sync.watcher import Watcher

_LOG = logging.getLogger("learner_client")

_PATIENCE: Final = 2.0
"""Multiple of the push timeout. The synchronizer ends a stalled recovery sooner if it is alive."""

_CONNECTION_LOST: Final = frozenset(
    {*REJOIN, Reason.UNAVAILABLE, Reason.STARTING, Reason.DRAINING, Reason.NOT_LEADING,
     Reason.FENCED}
)  # fmt: skip
"""Errors that end the connection or the incarnation, not just the attempt."""


@dataclass(eq=False)
class Recoverer:
    """Fetches a peer's inner state once, then lets training start.

    Attempts are limited in number, and each ends when it stops making progress. If all fail,
    training starts with the checkpoint's state, or else with only the published parameters.

    Attributes:
        _watcher: holds the published copies.
        _choose_source: returns the better of an offer and the state that the learner has.
        _expected_bytes: the size of the inner state in its checkpoint, or of rank 0's part of it.
        choice: the chosen source; None until then, or if a peer was chosen but sent no state.
        fresh_at: the global step at which the peer's optimizer state was new, or None.
        mismatch: the last error, if a peer's state did not fit.
    """

    _link: LearnerLink
    _registry: Registry
    _watcher: Watcher
    _choose_source: Callable[[Offer], Choice]
    _expected_bytes: int
    choice: Choice | None = None
    fresh_at: int | None = None
    mismatch: DilocoError | None = None

    def __post_init__(self) -> None:
        self._last_download = Download()
        self._all_fragments_held = asyncio.Event()
        self._is_over = False
        self._num_attempts = 0
        self._requested_lanes = 0
        self._writing_weights: asyncio.Future[None] | None = None

    def may_train(self) -> bool:
        """Records that every fragment is held, and returns whether training may start."""
        self._all_fragments_held.set()
        return self._is_over

    async def run(self, grant: Grant) -> None:
        """Runs the recovery on the current connection, unless it has already ended.

        Raises:
            DilocoError: the connection was lost. The next one continues the recovery.
        """
        if self._is_over:
            return
        failure = None
        if not grant.seed:  # The learner that uploads a run's initial weights has no peer.
            await self._catch_up()
            estimated_wait = self._last_download.wait_for(self._expected_bytes)
            if self._prefer_peer(Offer(StateSource.PEER, wait=estimated_wait)):
                failure = await self._recover(grant)
        # Training must not start while the model is being written.
        if self._writing_weights is not None:
            await asyncio.gather(self._writing_weights, return_exceptions=True)
        self._is_over = True
        if failure is not None:
            self._log_failure(failure)
        if self._all_fragments_held.is_set():
            self._link.exchange.connection.on_all_fragments_held()

    async def _catch_up(self) -> None:
        """Waits until every fragment is held, and measures the link's speed on that download."""
        counts = self._link.exchange.counts
        measure = self._start_stopwatch()
        before = counts.bytes_down
        await self._all_fragments_held.wait()
        self._last_download = measure(counts.bytes_down - before)

    def _start_stopwatch(self) -> Callable[[int], Download]:
        """Returns a function that pairs a count of bytes with the time since this call.

        The time is given in seconds, and as the number of syncs that the run has made meanwhile.
        """
        clock = self._link.runtime.clock
        exchange = self._link.exchange
        schedule = exchange.core.due  # Its global step follows the leader's.
        num_fragments = exchange.layout.num_fragments
        began = clock()
        # The first round may have been about to end, so it does not count.
        first_step = schedule.global_step + 1

        def measure(num_bytes: int) -> Download:
            num_rounds = max(schedule.global_step - first_step, 0)
            return Download(
                num_bytes, seconds=clock() - began, num_syncs=num_rounds / num_fragments
            )

        return measure

    def _prefer_peer(self, peer: Offer) -> bool:
        """Returns whether the peer is the best source. If it is not, `choice` records the best."""
        choice = self._choose_source(peer)
        self.choice = None if choice.source is StateSource.PEER else choice
        return self.choice is None

    def _log_failure(self, failure: DilocoError) -> None:
        """Logs why no state arrived. It warns, unless a checkpoint was loaded or no peer exists."""
        learner_id = self._link.name
        if failure.reason is Reason.LAYOUT_MISMATCH:
            self.mismatch = failure
        # Offering only a fresh optimizer reveals which state the learner has without a peer.
        if self._choose_source(Offer(StateSource.FRESH)).source in CHECKPOINTS:
            _LOG.info("%s: keeping the checkpoint's inner state: %s", learner_id, failure)
            return
        had_peer = self._num_attempts > 1 or "donor" in failure.details
        is_alone = failure.reason is Reason.NO_DONOR and not had_peer
        level = logging.INFO if is_alone else logging.WARNING
        _LOG.log(level, "%s: starting with only the published parameters: %s", learner_id, failure)

    async def _recover(self, grant: Grant) -> DilocoError | None:
        """Returns None once the state is restored, or the last error if recovery failed."""
        failure = DilocoError(Reason.NO_DONOR, "no attempt is left")
        while self._num_attempts < RECOVERY_ATTEMPTS:
            self._link.exchange.connection.record_wait(
                "recovering",
                "waiting for the inner state of a peer, "
                f"attempt {self._num_attempts + 1} of {RECOVERY_ATTEMPTS}",
            )
            self._num_attempts += 1  # A lost connection counts too, so that recovery always ends.
            try:
                await self._attempt(grant)
            except DilocoError as error:
                if error.reason in _CONNECTION_LOST:
                    raise
                # A copy without the traceback, whose frames hold the tensors received so far.
                failure = DilocoError(error.reason, error.message)
                failure.details = error.details
            else:
                return None
            # A donor's lanes may fail while its main stream works, so retry without lanes.
            may_be_lanes_fault = self._requested_lanes > 0 and "donor" in failure.details
            if failure.reason is Reason.NO_DONOR and not may_be_lanes_fault:
                break
            _LOG.info("%s: recovery failed: %s", self._link.name, failure)
        return failure

    async def _attempt(self, grant: Grant) -> None:
        """Receives and restores one peer's state.

        Raises:
            DilocoError: the attempt failed, and nothing was restored.
        """
        header, state, num_bytes = await self._receive(grant)
        # The choice looks at the optimizer's present state, so it precedes the restore.
        choice = self._choose_source(Offer(StateSource.PEER))
        await self._restore(state)
        self.choice = choice
        self.fresh_at = header.clock.fresh_at
        self._link.exchange.trace.recovered(header)
        text = "%s: has the inner state of %s, %d bytes"
        _LOG.info(text, self._link.name, header.donor_id, num_bytes)

    async def _write_published(self, earlier_write: asyncio.Future[None] | None) -> None:
        """Writes the published weights into the model, as they are when a donor starts to send.

        An optimizer may keep its own copies of the weights, and the donor's copies match the
        published weights of this moment. Updates that arrive during the transfer then shift the
        restored copies along with the model.
        """
        if earlier_write is not None:
            await asyncio.gather(earlier_write, return_exceptions=True)
        link = self._link
        for fragment in link.exchange.layout.fragments:
            if (vector := self._watcher.vector(fragment.index)) is not None:
                await self._run_errand(partial(link.carrier.write, fragment, vector))
                link.exchange.connection.join_progress.advance()

    async def _run_errand(self, work: Callable[[], None]) -> None:
        errands = self._link.exchange.connection.errands
        await self._link.runtime.offload(partial(errands.call, work))

    async def _restore(self, state: NotedTensors) -> None:
        """Restores a peer's state. Every failure is raised as a ``DilocoError``."""

        def restore() -> None:
            with self._link.exchange.connection.join_progress.tracking():
                self._registry.take(state)

        writing = self._writing_weights
        self._writing_weights = None
        assert writing is not None, "a header has arrived"
        try:
            await writing
            await self._run_errand(restore)
        except Exception as error:
            state.clear()  # Frees the tensors, which the traceback would keep alive.
            if isinstance(error, DilocoError):
                raise
            _LOG.exception("%s: inner state not restored", self._link.name)
            raise DilocoError(
                Reason.INTERNAL, f"{type(error).__name__}: {error}; see the log"
            ) from None

    async def _receive(self, grant: Grant) -> tuple[pb.RecoverHeader, NotedTensors, int]:
        """Returns the donor's header, its state, which is verified by digest, and its size.

        Raises:
            DilocoError: the transfer failed.
        """
        link = self._link
        header = pb.RecoverHeader()
        incoming: Incoming | None = None
        measure = self._start_stopwatch()
        limit_s = _PATIENCE * grant.settings.push_timeout_s
        requests = self._generate_requests(grant)
        if self._num_attempts == 1:
            call = striped_recovery.receive(link, grant, requests)
        else:  # A retry uses no extra connections, in case those failed.
            call = link.transport.recover(requests)
        async with contextlib.aclosing(call) as responses:
            while True:
                try:
                    async with link.runtime.limit(limit_s):
                        response = await anext(responses, None)
                except TimeoutError:
                    raise DilocoError(
                        Reason.NO_PROGRESS, f"received nothing for {limit_s:g} s"
                    ) from None
                if response is None:
                    break
                link.exchange.connection.join_progress.advance()
                kind = response.WhichOneof("kind")
                if kind == "waiting":  # A keep-alive.
                    continue
                if kind == "header":
                    header = response.header
                    measure = self._start_stopwatch()
                    total_bytes = header.encoding.payload_bytes + header.lanes.data_bytes
                    self._check_donor(header, total_bytes)
                    incoming = self._make_receiver(header, grant)
                    self._writing_weights = asyncio.ensure_future(
                        self._write_published(self._writing_weights)
                    )
                elif incoming is None:
                    raise malformed("inner state came without a header")
                else:
                    chunk = response.chunk
                    data = chunk.data  # every access copies
                    if crosses_half(chunk.offset_bytes, len(data), header.encoding.payload_bytes):
                        reach(FaultPoint.MID_RECOVERY)  # Tests may inject a fault here.
                    await incoming.take(chunk.offset_bytes, data, link.runtime)
                    download = measure(chunk.offset_bytes + len(data))
                    has_checkpoint = self._expected_bytes > 0
                    # Bytes in lanes do not pass here, so their speed is unknown.
                    if has_checkpoint and download.is_measured and not header.lanes.count:
                        self._last_download = download
                        self._check_donor(header, incoming.num_bytes - download.num_bytes)
        if incoming is None:
            raise DilocoError(Reason.TRUNCATED, "the recovery ended without a header")
        return header, await link.runtime.offload(incoming.finish), incoming.num_bytes

    def _make_receiver(self, header: pb.RecoverHeader, grant: Grant) -> Incoming:
        """Returns the registry's receiver, with an adapter if one process gets a single lane."""
        max_bytes = inner_state_limit(self._link.exchange.layout)
        errands = self._link.exchange.connection.errands
        if self._requested_lanes > 1 or not header.HasField("lanes"):
            return self._registry.incoming(header, max_bytes, errands.call)
        state = self._registry.incoming(without_lanes(header), max_bytes, errands.call)
        return IncomingInLane(state, self._link, grant, header.lanes)

    def _check_donor(self, header: pb.RecoverHeader, missing_bytes: int) -> None:
        """Raises ``NO_DONOR`` if the checkpoint's state is better than the one on offer."""
        num_steps = max(header.clock.known_global_steps, default=0) - header.clock.fresh_at
        wait = self._last_download.wait_for(missing_bytes)
        if not self._prefer_peer(Offer(StateSource.PEER, num_global_steps=num_steps, wait=wait)):
            raise DilocoError(Reason.NO_DONOR, f"{header.donor_id} loses against {self.choice}")

    async def _generate_requests(self, grant: Grant) -> AsyncGenerator[pb.RecoverRequest]:
        """Yields the only request, which lists the held versions. A retry accepts no lanes."""
        link = self._link
        steps = [version.global_step for _, version in sorted(self._watcher.versions.items())]
        hello = pb.RecoverHello(
            learner_id=link.name,
            incarnation=incarnation_to(grant.incarnation),
            clock=link.clock(known_global_steps=steps),
        )
        if self._num_attempts == 1:
            # An island uses a lane per rank. One process needs a lane only for its site's relay.
            hello.max_lanes = self._registry.max_lanes or (1 if link.options.client.site else 0)
        self._requested_lanes = hello.max_lanes
        yield pb.RecoverRequest(hello=with_flags(hello))
