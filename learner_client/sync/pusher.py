"""Answers each pull in the background by pushing from the newest copy of the fragment.

A pull asks for one fragment for one round. The push that answers it carries the outer gradient: the
published copy minus the learner's capture. Each push is a task of the event loop, which encodes in
a thread, waits for its turn on the link, and sends until the leader answers. A push that fails is
counted, and training goes on.

``runtime.has_time`` is False only in scripted fleets, which have no timers.
"""

import asyncio
import contextlib
import logging
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any, Final

from decoupled_diloco.codecs import CHUNK_BYTES, agreed_chunk_bytes, codec_in_force
from decoupled_diloco.errors import HARMFUL, DilocoError, Reason, reason_of
from decoupled_diloco.layout import Fragment
from decoupled_diloco.layout.in_flight import most_pushes
from decoupled_diloco.rpc.wire import incarnation_to, version_to
from decoupled_diloco.tasks import cancel
from decoupled_diloco.v1 import synchronizer_pb2 as pb
from learner_client.core.learner_core import PullRequest, Stamp
from learner_client.core.retry import LEAVES, REJOIN, Backoff
from learner_client.model.handles import Published, PushWork, Residual
from learner_client.state.grants import Grant
from learner_client.sync.carrier import Encoded, PushFormat
from learner_client.sync.feedback import Feedback
from learner_client.sync.link import LearnerLink
from learner_client.sync.push_messages import Body, redirect
from learner_client.sync.uplink import Uplink, Upload
from learner_client.transport.leaders import number_in

_LOG = logging.getLogger("learner_client")

_MAX_ATTEMPTS: Final = 20
_RETRIED: Final = frozenset(
    {
        Reason.UNAVAILABLE,
        Reason.TLS_FAILED,
        Reason.STARTING,
        Reason.CORRUPT,
        Reason.TRUNCATED,
        Reason.OFFSET_MISMATCH,
        Reason.OUT_OF_MEMORY_BUDGET,
        Reason.TOO_MANY_STREAMS,
        Reason.UNAUTHENTICATED,
        Reason.CERTIFICATE_EXPIRED,
    }
)
_OUTCOME_NAMES: Final = {
    pb.PUSH_OUTCOME_ACCEPTED: "accepted",
    pb.PUSH_OUTCOME_DROPPED: "dropped",
    pb.PUSH_OUTCOME_REFUSED: "refused",
}


@dataclass(slots=True, eq=False)
class _Push:
    """A push in flight.

    It has no deadline while its round waits for it. Only the leader can tell a stalled push from
    one that waits for free memory at the leader, and the leader answers every push.

    Attributes:
        pull: the pull that it answers.
        grant: the join under which it started.
        upload: its use of the link.
        next_report: the timer of the next notice that the push is still in progress.
        expires_at: when to give up on the answer, in the loop's time; None while the round waits.
        limit: the timeout of its delivery, while that runs.
    """

    pull: pb.Pull
    grant: Grant
    upload: Upload
    next_report: asyncio.TimerHandle | None = None
    expires_at: float | None = None
    limit: asyncio.Timeout | None = None

    def start_timeout(self) -> None:
        """Allows ``push_timeout_s`` more for the answer, because the round no longer waits."""
        if self.expires_at is None:
            self.expires_at = asyncio.get_running_loop().time() + self.grant.settings.push_timeout_s
            if self.limit is not None:
                self.limit.reschedule(self.expires_at)


@dataclass(eq=False)
class Pusher:
    """Runs the pushes of one learner.

    Attributes:
        _link: the learner's connection and shared state.
        _on_connection_lost: called when the leader rejects the learner itself, or no longer leads.
        _notify: queues a message on the report stream.
    """

    _link: LearnerLink
    _on_connection_lost: Callable[[DilocoError], None]
    _notify: Callable[[pb.ReportRequest], None]

    def __post_init__(self) -> None:
        self._feedback = Feedback[Residual]()
        self._uplink = Uplink()
        self._was_last_accepted = True
        self._first_norm_rejection: dict[int, int] = {}
        """By fragment, the global step of the first of its consecutive NORM_BOUND rejections."""
        self._tasks: dict[asyncio.Task[None], _Push] = {}
        self._last_error = ""
        """Why the latest attempt failed, or empty. The exception would keep its payload alive."""
        self._undelivered: set[int] = set()
        """Fragments for which a push was abandoned and no later one has been accepted."""

    def on_pull(self, pull: pb.Pull, grant: Grant) -> None:
        """Starts a push, or notifies the leader of the reason for declining.

        The number of pushes in flight is capped, so that a synchronizer cannot make the learner
        hold unlimited payloads.
        """
        # A round that pulls again no longer waits for its earlier push.
        self._start_timeouts(lambda global_step: global_step == pull.global_step)
        request = PullRequest(pull.term, pull.group, pull.global_step, pull.fragment)
        has_room = len(self._tasks) < most_pushes(grant.settings.overlap)
        work = self._link.exchange.answer_pull(request) if has_room else Reason.OUT_OF_MEMORY_BUDGET
        if isinstance(work, Reason):
            declined = pb.PullDeclined(
                global_step=pull.global_step, fragment=pull.fragment, reason=work
            )
            self._notify(pb.ReportRequest(pull_declined=declined))
            return
        push = _Push(pull, grant, Upload(agreed_chunk_bytes(pull.chunk_bytes)))
        task = asyncio.create_task(self._push(push, work))
        self._tasks[task] = push
        if self._link.runtime.has_time and pull.report_preparing_after_seconds > 0:
            self._report_after(push, pull.report_preparing_after_seconds)
        task.add_done_callback(self._on_push_done)

    def on_committed(self, committed: int) -> None:
        """Starts the timeout of the pushes whose rounds, up to this global step, are over."""
        self._start_timeouts(lambda global_step: global_step <= committed)

    def _start_timeouts(self, is_over: Callable[[int], bool]) -> None:
        for push in self._tasks.values():
            if self._link.runtime.has_time and is_over(push.pull.global_step):
                push.start_timeout()

    def keep_only(self, grant: Grant) -> None:
        """Cancels the pushes of earlier incarnations and terms, which would be rejected."""
        for task, push in self._tasks.items():
            if push.grant.incarnation != grant.incarnation or push.grant.term != grant.term:
                task.cancel()

    async def aclose(self) -> None:
        """Cancels all pushes."""
        await cancel(*self._tasks)

    async def seed(self, fragment: Fragment, vector: Published, grant: Grant) -> bool:
        """Pushes a fragment's initial parameters losslessly.

        Returns:
            False if the run no longer needs this learner's initial parameters.

        Raises:
            DilocoError: the push was rejected.
        """
        link = self._link
        wanted = PushFormat(codec="fp32", shards=grant.shard_addresses, max_parts=grant.max_parts)
        encoding, payload, *_ = await link.runtime.offload(
            lambda: link.carrier.encode_push(fragment, vector, None, None, wanted)
        )
        header = self._build_header(
            pb.PUSH_KIND_SEED, grant, term=grant.term, fragment=fragment.index, encoding=encoding
        )
        response = await self.deliver(header, payload)
        reason = reason_of(response.reason)
        # After a duplicate, an earlier attempt has arrived.
        if response.outcome == pb.PUSH_OUTCOME_ACCEPTED or reason is Reason.DUPLICATE:
            return True
        if reason in (Reason.NOT_ASKED, Reason.ALREADY_MERGED):
            return False
        raise DilocoError(reason, response.message, fragment=fragment.index)

    def _build_header(
        self,
        kind: pb.PushKind.ValueType,
        grant: Grant,
        **fields: Any,  # noqa: ANN401 - of the message
    ) -> pb.PushHeader:
        link = self._link
        incarnation = incarnation_to(grant.incarnation)
        return pb.PushHeader(
            kind=kind, learner_id=link.name, incarnation=incarnation, clock=link.clock(), **fields
        )

    def _on_push_done(self, task: asyncio.Task[None]) -> None:
        push = self._tasks.pop(task)
        self._link.exchange.on_push_ended(push.pull.fragment)
        if push.next_report is not None:
            push.next_report.cancel()
        if not task.cancelled() and (error := task.exception()) is not None:
            _LOG.error("%s: a push failed", self._link.name, exc_info=error)

    def _report_after(self, push: _Push, delay_s: float) -> None:
        """Tells the leader at intervals that a push is still in progress, until it ends.

        Reports go on after encoding, because the learner cannot see when the header has arrived.
        """
        interval_s = push.grant.settings.push_timeout_s / 4

        def report() -> None:
            preparing = pb.PushPreparing(
                global_step=push.pull.global_step, fragment=push.pull.fragment
            )
            self._notify(pb.ReportRequest(push_preparing=preparing))
            self._report_after(push, interval_s)

        push.next_report = asyncio.get_running_loop().call_later(min(delay_s, interval_s), report)

    async def _push(self, push: _Push, work: PushWork) -> None:
        """Encodes and delivers one push, and records the outcome."""
        link = self._link
        pull = push.pull
        stamp = work.answer.stamp
        try:
            residual = self._feedback.take(
                pull.fragment, term=pull.term, base_step=stamp.base.global_step
            )
            encoding, payload, next_residual, frozen = await link.runtime.offload(
                lambda: self._encode(push, work, residual)
            )
        finally:
            link.exchange.release(work.capture)
        header = self._build_header(
            pb.PUSH_KIND_OUTER_GRADIENT,
            push.grant,
            term=pull.term,
            group=pull.group,
            global_step=pull.global_step,
            fragment=pull.fragment,
            base=version_to(stamp.base),
            local_step=stamp.local_step,
            num_tokens=work.answer.counters.num_tokens,
            num_steps=work.answer.counters.num_steps,
            num_missed=work.answer.num_missed,
            encoding=encoding,
            is_relayed=pull.is_relayed,
            has_feedback=residual is not None,
            frozen_pieces=frozen,
            trace=link.exchange.trace.to_send(),  # This learner's log for a replay.
        )
        # A push waits behind the earlier ones only if its progress is reported. Otherwise the
        # leader would think it stalled.
        turn = self._uplink.turn(push.upload) if push.next_report else contextlib.nullcontext()
        try:
            # There may be no deadline yet. `_Push.start_timeout` sets one through ``push.limit``.
            async with asyncio.timeout_at(push.expires_at) as push.limit, turn:
                response = await self.deliver(header, payload, push.upload)
        except TimeoutError:
            self._record_result(stamp, accepted=False, outcome=str(Reason.TOO_LATE))
            self._warn_undelivered(stamp.fragment, self._last_error)
            return
        except DilocoError as error:
            self._record_result(stamp, accepted=False, outcome=str(error.reason))
            if not self._end_connection_if_required(error):
                self._warn_undelivered(stamp.fragment, str(error))
            return
        finally:
            push.limit = None
        self._on_answer(work, response, next_residual)

    def _on_answer(
        self, work: PushWork, response: pb.PushResponse, next_residual: Residual | None
    ) -> None:
        """Records the leader's answer. The codec's error is kept only if this push is merged."""
        pull = work.answer.pull
        accepted = response.outcome == pb.PUSH_OUTCOME_ACCEPTED
        outcome = "ACCEPTED" if accepted else str(reason_of(response.reason))
        self._record_result(work.answer.stamp, accepted=accepted, outcome=outcome)
        if not accepted:
            # The leader or incarnation before may have accepted an attempt whose answer was lost.
            if outcome not in REJOIN and outcome not in LEAVES:
                self._link.exchange.on_push_rejected(work, is_harmful=outcome in HARMFUL)
            self._on_rejected(pull, response)
        # A duplicate's round has pulled twice, and may have merged the earlier capture.
        elif next_residual is not None and response.reason != Reason.DUPLICATE:
            self._feedback.keep(
                pull.fragment, term=pull.term, global_step=pull.global_step, residual=next_residual
            )

    def _record_result(self, stamp: Stamp, *, accepted: bool, outcome: str) -> None:
        self._was_last_accepted = accepted
        if accepted:
            self._undelivered.discard(stamp.fragment)
            self._first_norm_rejection.pop(stamp.fragment, None)
        self._link.exchange.on_push_result(stamp, accepted=accepted, outcome=outcome)

    def _encode(self, push: _Push, work: PushWork, residual: Residual | None) -> Encoded:
        pull = push.pull
        settings = push.grant.settings
        wanted = PushFormat(
            codec=codec_in_force(settings.codec_up, pull.codec),
            shards=tuple(pull.shard_addresses),
            max_parts=pull.max_parts,
            compress=not pull.skips_zstd,
            feedback_decay=settings.error_feedback_decay if settings.error_feedback else None,
        )
        fragment = self._link.exchange.layout.fragments[pull.fragment]
        return self._link.carrier.encode_push(fragment, work.base, work.capture, residual, wanted)

    async def deliver(
        self,
        header: pb.PushHeader,
        payload: Body,
        upload: Upload | None = None,
    ) -> pb.PushResponse:
        """Sends a push until it is answered, resuming from the bytes that the synchronizer has.

        Raises:
            DilocoError: the error is not retryable, or too many attempts made no progress.
        """
        backoff = Backoff(first_s=0.05, most_s=1.0)
        offset = 0
        failure = DilocoError(Reason.NO_PROGRESS, "the push was resumed too many times")
        num_attempts = 0
        offset_at_series_start = 0
        while num_attempts < _MAX_ATTEMPTS:
            num_attempts += 1
            sent_before = offset
            try:
                response = await self._link.routes.push(
                    header,
                    payload,
                    offset,
                    # The last push may have been too slow. A small chunk shows progress early.
                    begins_small=not self._was_last_accepted,
                    upload=upload,
                )
            except DilocoError as error:
                if error.reason not in _RETRIED:
                    raise
                failure = error
                offset = _parse_resume_offset(error, len(payload))
                self._last_error = str(error)
                self._link.exchange.connection.record_failure(error)
                if upload is not None and not self._link.exchange.connection.online:
                    num_attempts = 0  # Only the answer tells whether the next update has the push.
            else:
                self._last_error = ""
                self._link.snapshots.observe(response.clock)
                if response.outcome != pb.PUSH_OUTCOME_RESUME:
                    self._link.exchange.counts.count_bytes(up=len(payload))
                    return response
                if header.is_relayed and response.shard_addresses:
                    # The site's relay has failed, so the leader wants the push directly.
                    payload = redirect(payload, response.shard_addresses)
                    header.is_relayed = False
                    continue
                offset = response.staged_bytes
                # The count of attempts restarts whenever another full chunk has arrived.
                if offset >= offset_at_series_start + CHUNK_BYTES:
                    num_attempts = 0
                    offset_at_series_start = offset
                if offset > sent_before:  # Progress needs no pause.
                    continue
            await self._link.runtime.back_off(backoff)
        raise failure

    def _warn_undelivered(self, fragment: int, error: str) -> None:
        """Logs why a push was abandoned, once until every affected fragment gets through again.

        A proxy can fail large pushes while the learner's other calls work. An outage needs no
        warning here, because the loss of the connection is logged.
        """
        if not error or not self._link.exchange.connection.online:
            return
        if not self._undelivered:
            text = "%s: a push could not be delivered, and training continues: %s"
            _LOG.warning(text, self._link.name, error)
        self._undelivered.add(fragment)

    def _on_rejected(self, pull: PullRequest, response: pb.PushResponse) -> None:
        """Logs a rejection, as a warning if it points to a fault. Some end the connection too."""
        reason = reason_of(response.reason)
        refused = response.outcome == pb.PUSH_OUTCOME_REFUSED
        if reason is Reason.NORM_BOUND:
            # The leader compares a push's norm with the norms of other pushes. If the whole fleet's
            # norm jumps, a healthy learner may be rejected in two rounds of a fragment, which are
            # ``num_fragments`` global steps apart. Only a longer series is a fault.
            first_step = self._first_norm_rejection.setdefault(pull.fragment, pull.global_step)
            is_fault = pull.global_step > first_step + self._link.exchange.layout.num_fragments
        else:
            # ALREADY_MERGED means the fragment was pulled again before its update was applied.
            is_fault = refused and reason is not Reason.ALREADY_MERGED
        _LOG.log(
            logging.WARNING if is_fault else logging.INFO,
            "%s: push of fragment %d for global step %d was %s, %s: %s",
            self._link.name,
            pull.fragment,
            pull.global_step,
            _OUTCOME_NAMES.get(response.outcome, "left out"),
            reason,
            response.message,
        )
        self._end_connection_if_required(DilocoError(reason, response.message))

    def _end_connection_if_required(self, error: DilocoError) -> bool:
        """Ends the connection if an error concerns more than one push. Returns whether it did."""
        is_over = error.reason in REJOIN or error.reason in LEAVES
        if is_over:
            self._on_connection_lost(error)
        return is_over


def _parse_resume_offset(error: DilocoError, num_bytes: int) -> int:
    """Returns the resume offset that an error carries, or 0."""
    if error.reason is not Reason.OFFSET_MISMATCH:
        return 0
    offset = number_in(error, "expected") or 0
    return offset if offset <= num_bytes else 0
