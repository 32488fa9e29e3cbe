"""Sends operator requests to a running fleet."""

import time
import uuid
from collections.abc import Callable, Iterator, Mapping
from contextlib import closing, contextmanager, suppress
from typing import Any, Final, cast

import grpc

from decoupled_diloco.errors import EXIT_USAGE, DilocoError, Reason, UsageError
from decoupled_diloco.security.credentials import PLAINTEXT, Security
from decoupled_diloco.v1 import admin_pb2
from diloco_fleet.admin.status import (
    REFUSALS,
    Link,
    StatusClient,
    find_leader,
    unavailable,
    wait_text,
)
from diloco_fleet.admin.target import open_target

PATIENCE_S: Final = 600.0
_DEADLINE_S: Final = 5.0
_SHORTEST_DEADLINE_S: Final = 1.0
_REPORTED_WAIT_S: Final = 1.0
"""Shorter waits are a normal part of a round and are not reported."""
_NO_SUCH: Final = frozenset({Reason.UNKNOWN_LEARNER, Reason.UNKNOWN_FRAGMENT})


@contextmanager
def open_operator(flags: Mapping[str, Any]) -> Iterator[OperatorClient]:
    """Opens the admin service of the fleet that the options of ``fleet_options`` name.

    Raises:
        UsageError: as ``open_target``.
        DilocoError: as ``OperatorClient``.
    """
    with open_target(flags) as target, OperatorClient(target.address, target.security) as client:
        yield client


class OperatorClient:
    """Client of the leader among comma-separated addresses. Use as a context manager.

    It does not follow a failover, because a new leader would not know the earlier requests.
    Every request raises the synchronizer's `DilocoError`, or UNAVAILABLE if there is no answer.
    One that waits goes on at the synchronizer after its ``timeout_s``; see `CommandWait`.

    Raises:
        UsageError: CONFIG_INVALID for an invalid address, CONFIG_CONFLICT for plaintext beyond
            loopback.
        DilocoError: UNAVAILABLE if several addresses are given and none is the leader.
    """

    def __init__(self, address: str, security: Security = PLAINTEXT) -> None:
        self._link = Link(_leader_of(address, security), security, "operator")
        self._stub = self._link.stub

    def __enter__(self) -> OperatorClient:
        return self

    def __exit__(self, *_: object) -> None:
        self._link.channel.close()

    def status(self) -> admin_pb2.GetStatusResponse:
        """Returns the status."""
        return self._ask(self._stub.GetStatus, admin_pb2.GetStatusRequest())

    def set_quorum(self, quorum: int) -> int:
        """Sets the minimum quorum; returns the one in force."""
        request = admin_pb2.SetQuorumRequest(request_id=uuid.uuid4().hex, quorum=quorum)
        return int(self._ask(self._stub.SetQuorum, request).quorum)

    def drain(self, learner_id: str, reason: str) -> admin_pb2.DrainLearnerResponse:
        """Asks a learner to finish its step and leave, or retires one that is not connected."""
        request = admin_pb2.DrainLearnerRequest(
            request_id=uuid.uuid4().hex, learner_id=learner_id, reason=reason
        )
        return self._ask(self._stub.DrainLearner, request)

    def roll_back(
        self, fragment: int, reason: str, *, timeout_s: float | None, show: Callable[[str], None]
    ) -> admin_pb2.RollBackFragmentResponse:
        """Rolls a fragment back in its next round; returns once the result is published."""
        request = admin_pb2.RollBackFragmentRequest(
            request_id=uuid.uuid4().hex, fragment=fragment, reason=reason
        )
        waiting = CommandWait(
            self, timeout_s, show, f"waiting for the next round of fragment {fragment}"
        )
        too_late = (
            f"no round of fragment {fragment} was published within {waiting.limit_s:g} s; "
            "its next round will still roll it back, see `diloco status`"
        )
        return self._ask_until(self._stub.RollBackFragment, request, waiting, too_late)

    def preview_promotion(self) -> admin_pb2.PromoteResponse:
        """Returns what a forced promotion would do, without doing it."""
        request = admin_pb2.PromoteRequest(lost_hub=True, preview=True)
        return self._ask(self._stub.Promote, request)

    def promote(
        self, *, timeout_s: float, show: Callable[[str], None]
    ) -> admin_pb2.PromoteResponse:
        """Makes this standby the leader; returns once it leads."""
        request = admin_pb2.PromoteRequest(request_id=uuid.uuid4().hex, lost_hub=True)
        waiting = CommandWait(self, timeout_s, show, "waiting for the standby to become the leader")
        too_late = (
            f"the standby did not become the leader within {timeout_s:g} s; the promotion "
            "continues, see `diloco status`"
        )
        return self._ask_until(self._stub.Promote, request, waiting, too_late)

    def take_snapshot(self, *, timeout_s: float | None, show: Callable[[str], None]) -> str:
        """Takes a snapshot of the whole fleet; returns its name once it has begun."""
        request = admin_pb2.TakeSnapshotRequest(request_id=uuid.uuid4().hex)
        waiting = CommandWait(
            self, timeout_s, show, "waiting for the next round to start the snapshot"
        )
        too_late = (
            f"no round was committed within {waiting.limit_s:g} s; the next round will still "
            "start the snapshot, see `diloco status`"
        )
        return str(self._ask_until(self._stub.TakeSnapshot, request, waiting, too_late).snapshot_id)

    def _ask_until[M](
        self, call: Callable[..., M], request: object, waiting: CommandWait, too_late: str
    ) -> M:
        """Repeats a request until it is answered or the wait is over."""
        while True:
            try:
                return self._ask(call, request, waiting.deadline_s())
            except _NotYetError:
                waiting.report_progress(too_late)

    def _ask[M](
        self, call: Callable[..., M], request: object, deadline_s: float = _DEADLINE_S
    ) -> M:
        try:
            return call(request, timeout=deadline_s)
        except grpc.RpcError as error:
            # A channel's errors are also grpc.Call objects, which the type stubs omit.
            if cast("grpc.Call", error).code() is grpc.StatusCode.DEADLINE_EXCEEDED:
                raise _NotYetError(self._link.address, deadline_s) from error
            failure = self._link.explain(error)
            if failure.reason in _NO_SUCH:
                raise _NoSuchError(failure.reason, failure.message) from error
            if "status" not in failure.details or failure.reason in REFUSALS:
                raise failure from error
            raise unavailable([self._link], failure) from error


class CommandWait:
    """Tracks the timeout of one command and reports what the fleet is waiting for.

    Args:
        client: fetches the status.
        timeout_s: seconds from now until the command gives up. None waits until the work has not
            advanced for `PATIENCE_S`.
        show: shows progress messages.
        first: the first message to show.
        subject: only waits whose subject has this prefix are reported. Without one, the command
            waits for a round, and every earlier round is an advance.
    """

    def __init__(
        self,
        client: OperatorClient,
        timeout_s: float | None,
        show: Callable[[str], None],
        first: str,
        *,
        subject: str = "",
    ) -> None:
        self._client = client
        self._is_patient = timeout_s is None
        self.limit_s = PATIENCE_S if timeout_s is None else timeout_s
        self._give_up_at = time.monotonic() + self.limit_s
        self._global_step = 0
        self._show = show
        self._first = first
        self._subject = subject
        self._reported: frozenset[tuple[str, str, str]] = frozenset()
        self._reasons = ""

    def record_advance(self) -> None:
        """Records that the awaited work has advanced."""
        if self._is_patient:
            self._give_up_at = time.monotonic() + self.limit_s

    def deadline_s(self) -> float:
        """Returns the deadline for one RPC: the remaining time, clamped to 1 to 5 seconds."""
        left_s = self._give_up_at - time.monotonic()
        return min(max(left_s, _SHORTEST_DEADLINE_S), _DEADLINE_S)

    def report_progress(
        self, too_late: str, status: admin_pb2.GetStatusResponse | None = None
    ) -> None:
        """Reports new waits of the fleet and checks the timeout.

        Args:
            too_late: error message for the timeout.
            status: the current status; fetched if not given.

        Raises:
            DilocoError: UNAVAILABLE on a timeout, or if the synchronizer is unreachable.
        """
        if self._first:
            self._show(self._first)
            self._first = ""
        with suppress(_NotYetError):
            status = status or self._client.status()
            self._report_waits(status)
            if not self._subject and status.global_step > self._global_step:
                self._global_step = status.global_step
                self.record_advance()
        if time.monotonic() >= self._give_up_at:
            why = f" ({self._reasons})" if self._reasons else ""
            raise DilocoError(Reason.UNAVAILABLE, too_late + why)

    def _report_waits(self, status: admin_pb2.GetStatusResponse) -> None:
        waits = [
            x for x in status.waits
            if x.seconds >= _REPORTED_WAIT_S and x.subject.startswith(self._subject)
        ]  # fmt: skip
        self._reasons = "; ".join(map(wait_text, waits))
        keys = frozenset((x.subject, x.reason, x.detail) for x in waits)
        if keys - self._reported:
            self._show(self._reasons)
        self._reported = keys


def _leader_of(address: str, security: Security) -> str:
    """Returns the only address given, or else the leader's. Raises as `OperatorClient`."""
    if "," not in address:
        return address
    with closing(StatusClient(address, security)) as client:
        leading = find_leader(client.look())
    if leading is None:
        raise DilocoError(
            Reason.UNAVAILABLE,
            f"no synchronizer of {address} leads now; try again once one does: see `diloco status`",
            address=address,
        )
    return leading.address


class _NoSuchError(UsageError):
    """The operator named an unknown learner or fragment, so a retry cannot help."""

    @property
    def exit_code(self) -> int:
        return EXIT_USAGE


class _NotYetError(DilocoError):
    """An RPC to the synchronizer exceeded its deadline."""

    def __init__(self, address: object, deadline_s: float) -> None:
        super().__init__(
            Reason.UNAVAILABLE,
            f"the synchronizer at {address} does not answer within {deadline_s:g} s; try again",
        )
