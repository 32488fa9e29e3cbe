"""Recovers a peer's inner state before training starts (paper section 7.2).

The parameters arrive on the watch stream, as for any learner. Later updates wait for the first step
boundary. A recovered learner's counters therefore start at 0 for every fragment, and its first
pushes have little weight.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
from collections.abc import AsyncGenerator
from typing import Final

from decoupled_diloco.codecs import Stager
from decoupled_diloco.codecs.base import Payload
from decoupled_diloco.errors import DilocoError, Reason
from decoupled_diloco.fault_points import FaultPoint, crosses_half, reach
from decoupled_diloco.rpc.wire import (
    INNER_STATE_CODEC,
    incarnation_to,
    inner_state_limit,
    malformed,
)
from decoupled_diloco.v1 import synchronizer_pb2
from learner_client.core.retry import RECOVERY_ATTEMPTS, REJOIN
from learner_client.model.inner_state import InnerState, Repairable, decode_state
from learner_client.state.grants import Grant
from learner_client.sync.link import Link
from learner_client.sync.watcher import Watcher

_LOG = logging.getLogger("learner_client")

_PATIENCE: Final = 2.0
"""Multiple of the push timeout. The synchronizer ends a stalled recovery sooner if it is alive."""

_SESSION_LOST: Final = frozenset(
    {*REJOIN, Reason.UNAVAILABLE, Reason.STARTING, Reason.DRAINING, Reason.NOT_LEADING,
     Reason.FENCED}
)  # fmt: skip
"""Errors that end the connection or the incarnation, not just the attempt."""

_NOT_RETRIED: Final = frozenset({Reason.NO_DONOR, Reason.UNIMPLEMENTED})
"""Errors that an immediate retry would only repeat."""


class Recoverer:
    """Fetches a peer's inner state once, then lets training start.

    Attempts are limited in number and duration. If all fail, training starts with only the
    published parameters.

    Args:
        link: the learner's connection and shared state.
        inner_state: receives the state.
        watcher: holds the published copies.
    """

    def __init__(self, link: Link, inner_state: InnerState, watcher: Watcher) -> None:
        self._link = link
        self._inner_state = inner_state
        self._watcher = watcher
        self._held = asyncio.Event()
        self._is_over = False
        self._num_attempts = 0

    def may_train(self) -> bool:
        """Records that every fragment is held, and returns whether training may start."""
        self._held.set()
        return self._is_over

    async def run(self, grant: Grant) -> None:
        """Runs the recovery in the current session, unless it has already ended.

        Raises:
            DilocoError: the session was lost. The next session continues the recovery.
        """
        if self._is_over:
            return
        failure = None
        if not grant.seed:  # The seeding learner is the first, so it has no peer.
            await self._held.wait()
            failure = await self._recover(grant)
        self._is_over = True
        learner_id = self._link.identity.learner_id
        if failure is not None:
            _LOG.log(
                logging.INFO if failure.reason in _NOT_RETRIED else logging.WARNING,
                "%s: starting with only the published parameters: %s",
                learner_id,
                failure,
            )
        if self._held.is_set():
            self._link.exchange.all_held()

    async def _recover(self, grant: Grant) -> DilocoError | None:
        """Returns None once the state is restored, or the last error if recovery failed."""
        failure = DilocoError(Reason.NO_DONOR, "no attempt is left")
        while self._num_attempts < RECOVERY_ATTEMPTS:
            self._link.exchange.waits(
                "recovering",
                "waiting for the inner state of a peer, "
                f"attempt {self._num_attempts + 1} of {RECOVERY_ATTEMPTS}",
            )
            self._num_attempts += 1  # A lost session counts too, so that recovery always ends.
            try:
                header, payload = await self._receive(grant)
            except DilocoError as error:
                if error.reason in _SESSION_LOST:
                    raise
                failure = error
            else:
                failure_here = await self._restore(payload)
                if failure_here is None:
                    self._link.exchange.trace.recovered(header)
                    self._log_recovered(header.donor_id, payload)
                    return None
                failure = failure_here
            if failure.reason in _NOT_RETRIED:
                break
            _LOG.info("%s: recovery failed: %s", self._link.identity.learner_id, failure)
        return failure

    def _log_recovered(self, donor: str, payload: Payload) -> None:
        _LOG.info(
            "%s: has the inner state of %s, %d bytes",
            self._link.identity.learner_id,
            donor,
            len(payload),
        )

    async def _restore(self, payload: Payload) -> DilocoError | None:
        """Restores a peer's payload. Any error is returned, and fails only this attempt."""
        layout = self._link.exchange.layout
        assert layout is not None, "joined"
        published = [(x, self._watcher.vector(x.index)) for x in layout.fragments]

        def restore() -> None:
            state, inner = decode_state(payload), self._inner_state
            if not state and not (isinstance(inner, Repairable) and inner.is_stateless()):
                raise DilocoError(
                    Reason.LAYOUT_MISMATCH,
                    "the donor has trained but sent an empty optimizer state; its optimizer keeps "
                    "the state where the library cannot see it, so pass an inner_state of your own",
                )
            # Write the weights first. The donor's weight copies match the published weights, and
            # overwriting the initial weights afterwards would shift those copies.
            for fragment, vector in published:
                if vector is not None:
                    self._link.parameters.write_fragment(fragment, vector)
            inner.restore(state)

        try:
            await self._link.runtime.offload(restore)
        except DilocoError as error:
            return error
        except Exception as error:
            _LOG.exception("%s: inner state not restored", self._link.identity.learner_id)
            return DilocoError(Reason.INTERNAL, f"{type(error).__name__}: {error}; see the log")
        return None

    async def _receive(self, grant: Grant) -> tuple[synchronizer_pb2.RecoverHeader, Payload]:
        """Returns the donor's header and its payload, verified by digest.

        Raises:
            DilocoError: the transfer failed.
        """
        header, stager, payload_bytes = synchronizer_pb2.RecoverHeader(), None, 0
        limit_s = _PATIENCE * grant.settings.push_timeout_s
        requests = self._requests(grant)
        async with contextlib.aclosing(self._link.transport.recover(requests)) as responses:
            while True:
                try:
                    async with self._link.runtime.limit(limit_s):
                        response = await anext(responses, None)
                except TimeoutError:
                    raise DilocoError(
                        Reason.NO_PROGRESS, f"received nothing for {limit_s:g} s"
                    ) from None
                if response is None:
                    break
                if response.WhichOneof("kind") == "header":
                    header, stager = response.header, self._stager(response.header)
                    payload_bytes = response.header.encoding.payload_bytes
                elif stager is None:
                    raise malformed("inner state came without a header")
                else:
                    chunk = response.chunk
                    data = chunk.data  # every access copies
                    if crosses_half(chunk.offset_bytes, len(data), payload_bytes):
                        reach(FaultPoint.MID_RECOVERY)
                    stager.add(chunk.offset_bytes, data)
        if stager is None:
            raise DilocoError(Reason.TRUNCATED, "the recovery ended without a header")
        return header, stager.finish()

    def _stager(self, header: synchronizer_pb2.RecoverHeader) -> Stager:
        layout = self._link.exchange.layout
        assert layout is not None, "joined"
        encoding = header.encoding
        if encoding.codec != INNER_STATE_CODEC:
            raise DilocoError(
                Reason.CODEC_MISMATCH,
                f"inner state is encoded as {encoding.codec[:40]!r}, not {INNER_STATE_CODEC}",
            )
        return Stager(encoding.payload_bytes, encoding.digest, inner_state_limit(layout))

    async def _requests(
        self, grant: Grant
    ) -> AsyncGenerator[synchronizer_pb2.RecoverRequest, None]:
        clock = self._link.clock()
        versions = self._watcher.versions
        del clock.known_global_steps[:]
        clock.known_global_steps.extend(versions[p].global_step for p in sorted(versions))
        hello = synchronizer_pb2.RecoverHello(
            learner_id=self._link.identity.learner_id,
            incarnation=incarnation_to(grant.incarnation),
            clock=clock,
        )
        yield synchronizer_pb2.RecoverRequest(hello=hello)
