"""Fetches the synchronizers' status, once or every second in the background."""

import math
import threading
import time
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from typing import Final, Self

import grpc

from decoupled_diloco.compat.wire import is_older_status, too_old
from decoupled_diloco.config.spellings import DAY_S
from decoupled_diloco.errors import DilocoError, Reason
from decoupled_diloco.layout import Layout, Strategy, build_layout
from decoupled_diloco.rpc.channel import check_target, error_from_rpc, open_blocking_channel
from decoupled_diloco.rpc.tensor_lists import unpacked
from decoupled_diloco.rpc.wire import run_request, tensors_from
from decoupled_diloco.security.credentials import PLAINTEXT, Security
from decoupled_diloco.security.handshake import Examiner
from decoupled_diloco.v1 import admin_pb2, admin_pb2_grpc, types_pb2

INTERVAL_S: Final = 1.0
_DEADLINE_S: Final = 3.0

REFUSALS: Final = frozenset(
    {
        Reason.TLS_FAILED,
        Reason.UNAUTHENTICATED,
        Reason.CERTIFICATE_EXPIRED,
        Reason.PERMISSION_DENIED,
        Reason.IDENTITY_MISMATCH,
    }
)
"""Errors from a synchronizer that is reachable but rejects the connection or the caller."""

LEADING: Final = "leading"
"""Role of a synchronizer that leads."""


Settled = tuple[Layout, types_pb2.RunSettings]
"""The layout, and the settings with H and the codecs, which the first join settles with it."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Seen:
    """The status of the synchronizer at host:port; None if it did not answer."""

    address: str
    status: admin_pb2.GetStatusResponse | None

    @property
    def role(self) -> str:
        """``leading``, ``following``, ``waiting``, or ``away`` where it does not answer."""
        return "away" if self.status is None else self.status.role

    @property
    def term(self) -> int:
        """The term that it knows; 0 where it does not answer."""
        return self.status.claim.term if self.status is not None else 0


def find_leader(seen: Sequence[Seen]) -> Seen | None:
    """Returns the leader with the highest term, or None if there is no leader."""
    return max((x for x in seen if x.role == LEADING), key=lambda x: x.term, default=None)


def newest(seen: Sequence[Seen]) -> admin_pb2.GetStatusResponse | None:
    """Returns the leader's status, else the one with the highest term, else None."""
    answers = (x.status for x in seen if x.status is not None)
    return max(answers, key=lambda x: (x.role == LEADING, x.claim.term), default=None)


@dataclass(frozen=True, slots=True, kw_only=True)
class Snapshot:
    """The poller's latest results.

    Attributes:
        status: the leader's latest answer; None before the first.
        away_s: seconds since a leader last answered; 0 while one does.
        layout: known once the first learner has joined.
        synchronizers: the latest answer of each synchronizer; empty before the first poll.
    """

    status: admin_pb2.GetStatusResponse | None = None
    away_s: float = 0.0
    layout: Settled | None = None
    synchronizers: Sequence[Seen] = ()

    @property
    def leader(self) -> str | None:
        """Address of the current leader, or None if none is known."""
        leading = find_leader(self.synchronizers)
        return leading.address if leading is not None else None


class Link:
    """The admin service of one synchronizer. As a context manager, it closes its channel."""

    def __init__(self, address: str, security: Security, purpose: str = "status") -> None:
        self.address = check_target(address, security)
        self._examiner = Examiner(self.address, security)
        self._security = security
        self._purpose = purpose
        self._open()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.channel.close()

    def _open(self) -> None:
        self._credentials = self._security.channel_credentials()
        self.channel = open_blocking_channel(self.address, self._purpose, self._security)
        self.stub = admin_pb2_grpc.AdminServiceStub(self.channel)

    def renew(self) -> None:
        """Reopens the channel if the certificates changed. No RPC may be in flight."""
        if self._security.channel_credentials() is not self._credentials:
            self.channel.close()
            self._open()

    def explain(self, error: grpc.RpcError) -> DilocoError:
        """Returns the error of a failed call. It has the detail ``status`` if gRPC failed."""
        return self._examiner.explain_now(error_from_rpc(error))  # type: ignore[arg-type]


class StatusClient:
    """Read-only client of a run's synchronizers, whose host:port are separated by commas.

    Raises:
        UsageError: CONFIG_INVALID for an invalid address, CONFIG_CONFLICT for plaintext beyond
            loopback.
    """

    def __init__(self, address: str, security: Security = PLAINTEXT) -> None:
        self._links = [Link(part.strip(), security) for part in address.split(",")]
        self._addresses = [str(link.address) for link in self._links]

    def close(self) -> None:
        """Closes the connections."""
        for link in self._links:
            link.channel.close()

    def look(self, *, lists_curves: bool = False) -> tuple[Seen, ...]:
        """Requests the status of all synchronizers concurrently.

        Args:
            lists_curves: whether to ask for every point of the curves.

        Raises:
            DilocoError: if none answers, one of ``REFUSALS`` or else UNAVAILABLE.
                PROTOCOL_MISMATCH if one is too old.
        """
        for link in self._links:
            link.renew()
        request = admin_pb2.GetStatusRequest(lists_curves=lists_curves)
        calls = [link.stub.GetStatus.future(request, timeout=_DEADLINE_S) for link in self._links]
        seen = []
        failures = []
        for link, call in zip(self._links, calls, strict=True):
            status = None
            try:
                status = call.result()
            except grpc.RpcError as error:
                failures.append(link.explain(error))
            if status is not None and is_older_status(status):
                raise too_old(f"the synchronizer at {link.address}")
            seen.append(Seen(address=str(link.address), status=status))
        if len(failures) == len(seen):
            refusals = (failure for failure in failures if failure.reason in REFUSALS)
            raise next(refusals, unavailable(self._addresses, failures[-1]))
        return tuple(seen)

    def status(self, *, lists_curves: bool = False) -> admin_pb2.GetStatusResponse:
        """Returns the leader's status or, without a leader, the one with the highest term.

        Raises:
            DilocoError: UNAVAILABLE if no synchronizer answers.
        """
        best = newest(self.look(lists_curves=lists_curves))
        assert best is not None, "look() raises unless a synchronizer answered"
        return best

    def layout(self) -> Settled | None:
        """Returns the layout with its settings, or None before the first learner has joined.

        Raises:
            DilocoError: UNAVAILABLE.
        """
        run = self.run()
        if not run.tensors:
            return None
        # A small model has fewer fragments than are set. Reading all settings would import torch.
        built = build_layout(
            tensors_from(run.tensors),
            strategy=Strategy(run.settings.strategy),
            num_fragments=run.settings.num_fragments,
            overlap=run.settings.overlap,
        )
        return built, run.settings

    def run(self) -> admin_pb2.GetRunResponse:
        """Returns the run's settings and tensors. Only a leader answers.

        Raises:
            DilocoError: UNAVAILABLE.
        """
        for link in self._links:
            try:
                return unpacked(link.stub.GetRun(run_request(), timeout=_DEADLINE_S))
            except grpc.RpcError as error:
                failure = link.explain(error)
        raise unavailable(self._addresses, failure)


def unavailable(asked: Sequence[str], failure: DilocoError) -> DilocoError:
    """Returns the error for synchronizers of which none answers, given the last one's."""
    addresses = ", ".join(asked)
    why = failure.details.get("status", failure.reason)
    remedy = "check the address, and that the fleet is running"
    if why == grpc.StatusCode.UNIMPLEMENTED.name:
        remedy = (
            "another service listens there, perhaps a shard or relay: give the leader's address"
        )
    return DilocoError(
        Reason.UNAVAILABLE,
        f"no synchronizer answers at {addresses} ({why}); {remedy}",
    )


class StatusPoller:
    """Polls a `StatusClient` in a background thread. An unreachable hub is no error.

    Use as a context manager.
    """

    def __init__(self, address: str, security: Security = PLAINTEXT) -> None:
        self._client = StatusClient(address, security)
        self._stop = threading.Event()
        self._thread = threading.Thread(target=self._poll, name="status-poller", daemon=True)
        # Only the thread replaces this pair, so readers need no lock.
        self._latest = Snapshot(), math.inf
        """The results, and since when no leader answers; infinite while one does."""

    def __enter__(self) -> StatusPoller:
        self._thread.start()
        return self

    def __exit__(self, *_: object) -> None:
        self._stop.set()
        self._client.close()
        self._thread.join(timeout=2 * _DEADLINE_S)

    def snapshot(self) -> Snapshot:
        """Returns the latest results without blocking."""
        latest, away_since = self._latest
        return replace(latest, away_s=max(time.monotonic() - away_since, 0.0))

    def _poll(self) -> None:
        answered_at = time.monotonic()
        while not self._stop.is_set():
            latest = replace(self._latest[0], synchronizers=())
            leading = None
            # A closed channel raises ValueError or cancels: the poller is being stopped.
            with suppress(DilocoError, ValueError, grpc.FutureCancelledError):
                latest = replace(latest, synchronizers=self._client.look())
                if leading := find_leader(latest.synchronizers):
                    answered_at = time.monotonic()
                    latest = replace(latest, status=leading.status)
                    latest = replace(latest, layout=latest.layout or self._client.layout())
            self._latest = latest, math.inf if leading else answered_at
            self._stop.wait(INTERVAL_S)


def duration(seconds: float) -> str:
    """Formats a duration, as in ``45 s``, ``1:02:03`` or ``12.5 days``."""
    if seconds < 60.0:
        return f"{seconds:.0f} s"
    if seconds >= 2 * DAY_S:
        return f"{seconds / DAY_S:.1f} days"
    minutes, rest = divmod(round(seconds), 60)
    hours, minutes = divmod(minutes, 60)
    return f"{hours}:{minutes:02}:{rest:02}" if hours else f"{minutes}:{rest:02}"


def wait_text(wait: admin_pb2.Wait) -> str:
    """Describes a wait: its subject, duration and reason."""
    if wait.subject == "seed" and wait.reason in ("learners", "seeder"):
        return f"starting: {wait.detail} ({duration(wait.seconds)})"
    detail = f": {wait.detail}" if wait.detail else ""
    return f"{wait.subject} has waited {duration(wait.seconds)}, {wait.reason}{detail}"
