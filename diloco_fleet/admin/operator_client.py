"""Sends operator requests to a running fleet, and waits for their results."""

import threading
import time
import uuid
from collections.abc import Callable, Iterator, Mapping
from contextlib import closing, contextmanager, suppress
from dataclasses import dataclass
from typing import Any, Final, cast

import grpc

from decoupled_diloco.errors import EXIT_USAGE, DilocoError, Reason, UsageError
from decoupled_diloco.security.credentials import PLAINTEXT, Security
from decoupled_diloco.storage.snapshots import SnapshotName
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

_POLL_S: Final = 0.2
_BEGIN_S: Final = 10.0
_SHOW_S: Final = 15.0


@contextmanager
def open_operator(flags: Mapping[str, Any]) -> Iterator[OperatorClient]:
    """Opens the admin service of the fleet that the options of ``fleet_options`` name.

    Raises:
        UsageError: as ``open_target``.
        DilocoError: as ``OperatorClient``.
    """
    with open_target(flags) as target, OperatorClient(target.address, target.security) as client:
        yield client


class OperatorClient(Link):
    """Client of the leader among comma-separated addresses. Use as a context manager.

    It does not follow a failover, because a new leader would not know the earlier requests.
    Every request raises the synchronizer's `DilocoError`, or UNAVAILABLE if there is no answer.

    Raises:
        UsageError: CONFIG_INVALID for an invalid address, CONFIG_CONFLICT for plaintext beyond
            loopback.
        DilocoError: UNAVAILABLE if several addresses are given and none is the leader.
    """

    def __init__(self, address: str, security: Security = PLAINTEXT) -> None:
        if "," in address:
            with closing(StatusClient(address, security)) as client:
                leading = find_leader(client.look())
            if leading is None:
                raise DilocoError(
                    Reason.UNAVAILABLE,
                    f"no synchronizer of {address} leads now; try again once one does: see "
                    "`diloco status`",
                )
            address = leading.address
        super().__init__(address, security, "operator")

    def status(self) -> admin_pb2.GetStatusResponse:
        """Returns the status."""
        return self.ask(self.stub.GetStatus, admin_pb2.GetStatusRequest())

    def drain(self, learner_id: str, reason: str) -> admin_pb2.DrainLearnerResponse:
        """Asks a learner to finish its step and leave, or retires one that is not connected."""
        request = admin_pb2.DrainLearnerRequest(
            request_id=uuid.uuid4().hex, learner_id=learner_id, reason=reason
        )
        return self.ask(self.stub.DrainLearner, request)

    def take_snapshot(self, *, timeout_s: float | None, show: Callable[[str], None]) -> str:
        """Takes a snapshot of the whole fleet; returns its name once it has begun."""
        first = "waiting for the next round to start the snapshot"
        too_late = "no round was committed", "the next round will still start the snapshot"
        waiting = CommandWait(self, timeout_s, show, first, *too_late)
        request = admin_pb2.TakeSnapshotRequest(request_id=uuid.uuid4().hex)
        return str(waiting.ask(self.stub.TakeSnapshot, request).snapshot_id)

    def ask[M](self, call: Callable[..., M], request: object, deadline_s: float = _DEADLINE_S) -> M:
        """Makes one call of ``stub``."""
        try:
            return call(request, timeout=deadline_s)
        except grpc.RpcError as error:
            # A channel's errors are also grpc.Call objects, which the type stubs omit.
            if cast("grpc.Call", error).code() is grpc.StatusCode.DEADLINE_EXCEEDED:
                why = f"the synchronizer at {self.address} does not answer within {deadline_s:g} s"
                raise _NotYetError(Reason.UNAVAILABLE, f"{why}; try again") from error
            failure = self.explain(error)
            if failure.reason in _NO_SUCH:
                raise _NoSuchError(failure.reason, failure.message) from error
            if "status" not in failure.details or failure.reason in REFUSALS:
                raise failure from error
            raise unavailable([str(self.address)], failure) from error


@dataclass
class CommandWait:
    """Tracks the timeout of one command and reports what the fleet is waiting for.

    Attributes:
        client: fetches the status.
        timeout_s: seconds from now until the command gives up. None waits until the work has not
            advanced for `PATIENCE_S`.
        show: shows progress messages.
        first: the first message to show.
        missing: says after a timeout what has not happened.
        goes_on: says then what the synchronizer still does.
        subject: only waits whose subject has this prefix are reported. Without one, the command
            waits for a round, and every earlier round is an advance.
    """

    client: OperatorClient
    timeout_s: float | None
    show: Callable[[str], None]
    first: str
    missing: str
    goes_on: str
    subject: str = ""

    def __post_init__(self) -> None:
        self._limit_s = PATIENCE_S if self.timeout_s is None else self.timeout_s
        self._give_up_at = time.monotonic() + self._limit_s
        self._global_step = 0
        self._waits: list[admin_pb2.Wait] = []

    def ask[M](self, call: Callable[..., M], request: object) -> M:
        """Repeats a request until it is answered. Raises as `report_progress`."""
        while True:
            left_s = max(self._give_up_at - time.monotonic(), _SHORTEST_DEADLINE_S)
            try:
                return self.client.ask(call, request, min(left_s, _DEADLINE_S))
            except _NotYetError:
                self.report_progress()

    def record_advance(self) -> None:
        """Records that the awaited work has advanced."""
        if self.timeout_s is None:
            self._give_up_at = time.monotonic() + self._limit_s

    def report_progress(self, status: admin_pb2.GetStatusResponse | None = None) -> None:
        """Reports the new waits in a status, which it fetches if need be, and checks the timeout.

        Raises:
            DilocoError: UNAVAILABLE on a timeout, or if the synchronizer is unreachable.
        """
        if self.first:
            self.show(self.first)
            self.first = ""
        with suppress(_NotYetError):
            status = status or self.client.status()
            self._report_waits(status)
            if not self.subject and status.global_step > self._global_step:
                self._global_step = status.global_step
                self.record_advance()
        if time.monotonic() >= self._give_up_at:
            why = f" ({'; '.join(map(wait_text, self._waits))})" if self._waits else ""
            late = f"{self.missing} within {self._limit_s:g} s; {self.goes_on}"
            raise DilocoError(Reason.UNAVAILABLE, f"{late}, see `diloco status`{why}")

    def _report_waits(self, status: admin_pb2.GetStatusResponse) -> None:
        reported = {(x.subject, x.reason, x.detail) for x in self._waits}
        own = (x for x in status.waits if x.subject.startswith(self.subject))
        self._waits = [x for x in own if x.seconds >= _REPORTED_WAIT_S]
        if any((x.subject, x.reason, x.detail) not in reported for x in self._waits):
            self.show("; ".join(map(wait_text, self._waits)))


class _NoSuchError(UsageError):
    """The operator named an unknown learner or fragment, so a retry cannot help."""

    @property
    def exit_code(self) -> int:
        return EXIT_USAGE


class _NotYetError(DilocoError):
    """An RPC to the synchronizer exceeded its deadline."""


def wait_for_snapshot(
    client: OperatorClient, name: str, timeout_s: float | None, show: Callable[[str], None]
) -> admin_pb2.SnapshotStatus:
    """Waits until a snapshot completes or fails; returns the latest snapshot's status."""
    step = SnapshotName.parse(name).global_step
    first = f"saving a snapshot of global step {step}, under the name {name}"
    too_late = f"snapshot {name} did not complete", "it continues in the background"
    waiting = CommandWait(client, timeout_s, show, first, *too_late, subject="snapshot ")
    num_copied = 0
    shown_at = time.monotonic()
    while True:
        status = client.status()
        snapshot = status.snapshot
        if snapshot.last and SnapshotName.parse(snapshot.last) >= SnapshotName.parse(name):
            return snapshot
        if snapshot.pending != name:
            raise DilocoError(
                Reason.SNAPSHOT_FAILED,
                f"snapshot {name} was abandoned: the synchronizer has changed; take another one",
            )
        # The leader itself leaves out a learner whose checkpoint stands still.
        if snapshot.awaited or snapshot.num_files_copied > num_copied:
            waiting.record_advance()
        if snapshot.num_files_copied > num_copied and time.monotonic() > shown_at + _SHOW_S:
            show(f"{snapshot.num_files_copied} files of the model are written")
            shown_at = time.monotonic()
        num_copied = snapshot.num_files_copied
        waiting.report_progress(status)
        time.sleep(_POLL_S)


def describe_snapshot(name: str, snapshot: admin_pb2.SnapshotStatus) -> str:
    """Describes the result of a snapshot.

    Raises:
        DilocoError: SNAPSHOT_FAILED.
    """
    if snapshot.last != name:
        return f"snapshot {name} is over; the newest complete one is {snapshot.complete}"
    if snapshot.failure:
        raise DilocoError(Reason.SNAPSHOT_FAILED, f"snapshot {name} failed: {snapshot.failure}")
    included = ", ".join(snapshot.participants) or "the synchronizer's state alone"
    lines = [f"snapshot {name} is complete and includes {included}"]
    lines += [f"left out: {k}: {v}" for k, v in sorted(snapshot.left_out.items())]
    return "\n".join(lines)


class FinalSnapshot:
    """Takes the snapshot of a run's final model, for branches. A failure is only shown.

    Args:
        address: where the synchronizers listen, separated by commas.
        warn: shows a message. It is called from `poll`.
    """

    def __init__(self, address: str, warn: Callable[[str], None]) -> None:
        self._address = address
        self._warn = warn
        self._messages: list[str] = []
        self._thread = threading.Thread(target=self._take, name="final-snapshot", daemon=True)

    def poll(self) -> bool:
        """Returns whether the attempt is over, without blocking. The first call begins it."""
        if self._thread.ident is None:
            self._thread.start()
        is_over = not self._thread.is_alive()
        while self._messages:
            self._warn(self._messages.pop(0))
        return is_over

    def _take(self) -> None:
        show = self._messages.append
        try:
            with OperatorClient(self._address) as client:
                status = client.status()
                if status.snapshot.pending:  # The next one cannot begin before that has ended.
                    wait_for_snapshot(client, status.snapshot.pending, None, lambda _: None)
                if status.global_step:
                    name = client.take_snapshot(timeout_s=_BEGIN_S, show=show)
                    describe_snapshot(name, wait_for_snapshot(client, name, None, show))
        except DilocoError as error:
            show(f"the final model is in the store, but has no snapshot: {error.message}")
