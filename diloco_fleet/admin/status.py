"""Fetches the synchronizers' status, once or every second in the background."""

from __future__ import annotations

import math
import threading
import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field, replace
from typing import Final

import grpc

from decoupled_diloco.compat.wire import is_older_status, too_old
from decoupled_diloco.errors import DilocoError, Reason
from decoupled_diloco.layout import Strategy, build_layout
from decoupled_diloco.rpc.channel import check_target, error_from_rpc, open_blocking_channel
from decoupled_diloco.rpc.tensor_lists import unpacked
from decoupled_diloco.rpc.wire import run_request, tensors_from
from decoupled_diloco.security.credentials import PLAINTEXT, Security
from decoupled_diloco.security.handshake import Examiner
from decoupled_diloco.v1 import admin_pb2, admin_pb2_grpc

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


@dataclass(frozen=True, slots=True, kw_only=True)
class Layout:
    """Size of the model and of its layout.

    Attributes:
        num_parameters: trainable parameters, tied ones once.
        num_fragments: fragments, P.
        sync_interval: H, which the first join settles along with the layout.
    """

    num_parameters: int
    num_fragments: int
    sync_interval: int = field(default=0, compare=False)


@dataclass(frozen=True, slots=True, kw_only=True)
class Seen:
    """The answer of one synchronizer to a status request.

    Attributes:
        address: where it listens, host:port.
        status: its answer; None if it did not answer.
    """

    address: str
    status: admin_pb2.GetStatusResponse | None

    @property
    def role(self) -> str:
        """``leading``, ``following``, ``waiting``, or ``away`` where it does not answer."""
        return "away" if self.status is None else (self.status.role or LEADING)

    @property
    def term(self) -> int:
        """The term that it knows; 0 where it does not answer."""
        return self.status.claim.term if self.status is not None else 0


def find_leader(seen: Sequence[Seen]) -> Seen | None:
    """Returns the leader with the highest term, or None if there is no leader."""
    leading = [sighting for sighting in seen if sighting.role == LEADING]
    return max(leading, key=lambda sighting: sighting.term, default=None)


def newest(seen: Sequence[Seen]) -> admin_pb2.GetStatusResponse | None:
    """Returns the leader's status, else the one with the highest term, else None."""
    answered = [sighting for sighting in seen if sighting.status is not None]
    best = find_leader(seen) or max(answered, key=lambda sighting: sighting.term, default=None)
    return best.status if best is not None else None


@dataclass(frozen=True, slots=True, kw_only=True)
class Snapshot:
    """The poller's latest results.

    Attributes:
        status: the leader's latest answer; None before the first.
        away_s: seconds since a leader last answered; 0 while one does.
        layout: known once the first learner has joined.
        synchronizers: the latest answer of each synchronizer; empty before the first poll.
    """

    status: admin_pb2.GetStatusResponse | None
    away_s: float
    layout: Layout | None
    synchronizers: tuple[Seen, ...] = ()

    @property
    def leader(self) -> str | None:
        """Address of the current leader, or None if none is known."""
        leading = find_leader(self.synchronizers)
        return leading.address if leading is not None else None


class _Link:
    """The admin service of one synchronizer."""

    def __init__(self, address: str, security: Security) -> None:
        self.address = check_target(address, security)
        self.examiner = Examiner(self.address, security)
        self._security = security
        self._open()

    def _open(self) -> None:
        self._credentials = self._security.channel_credentials()
        self.channel = open_blocking_channel(self.address, "status", self._security)
        self.stub = admin_pb2_grpc.AdminServiceStub(self.channel)

    def renew(self) -> None:
        """Reopens the channel if the certificates changed. No RPC may be in flight."""
        if self._security.channel_credentials() is not self._credentials:
            self.channel.close()
            self._open()


class StatusClient:
    """Read-only client of the admin services of a run's synchronizers.

    Args:
        address: comma-separated host:port of the synchronizers.
        security: how connections are protected.

    Raises:
        UsageError: CONFIG_INVALID for an invalid address, CONFIG_CONFLICT for plaintext beyond
            loopback.
    """

    def __init__(self, address: str, security: Security = PLAINTEXT) -> None:
        self._links = [_Link(part.strip(), security) for part in address.split(",")]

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
        why = ""
        refused = None
        for link, call in zip(self._links, calls, strict=True):
            status = None
            try:
                status = call.result()
            except grpc.RpcError as error:
                why = _code(error)
                refused = _refusal(link, error) or refused
            if status is not None and is_older_status(status):
                raise too_old(f"the synchronizer at {link.address}")
            seen.append(Seen(address=str(link.address), status=status))
        if all(sighting.status is None for sighting in seen):
            raise refused or self._unavailable(why)
        return tuple(seen)

    def status(self, *, lists_curves: bool = False) -> admin_pb2.GetStatusResponse:
        """Returns the leader's status or, without a leader, the one with the highest term.

        Raises:
            DilocoError: UNAVAILABLE if no synchronizer answers.
        """
        best = newest(self.look(lists_curves=lists_curves))
        assert best is not None, "look() raises unless a synchronizer answered"
        return best

    def layout(self) -> Layout | None:
        """Returns the layout from the first synchronizer that has one, or None if none has.

        Raises:
            DilocoError: UNAVAILABLE.
        """
        run = self._run(lambda answer: bool(unpacked(answer).tensors))
        if run is None:
            return None
        # A small model has fewer fragments than are set. Reading all settings would import torch.
        built = build_layout(
            tensors_from(run.tensors),
            strategy=Strategy(run.settings.strategy),
            num_fragments=run.settings.num_fragments,
            overlap=run.settings.overlap,
        )
        return Layout(
            num_parameters=sum(math.prod(tensor.shape) for tensor in run.tensors),
            num_fragments=built.num_fragments,
            sync_interval=run.settings.sync_interval,
        )

    def sync_interval(self) -> int:
        """Returns the setting of H as the first synchronizer that answers serves it.

        Raises:
            DilocoError: UNAVAILABLE.
        """
        run = self._run(lambda _: True)
        assert run is not None, "any answer will do"
        return int(run.settings.sync_interval)

    def recipe(self) -> str:
        """Returns the run's recipe as the first synchronizer that answers serves it.

        Raises:
            DilocoError: UNAVAILABLE, or CONFIG_INVALID if the settings cannot be read.
        """
        # Imported late, because the codecs would slow down the start of `diloco status`.
        from decoupled_diloco.rpc.settings_proto import settings_from_proto

        run = self._run(lambda _: True)
        assert run is not None, "any answer will do"
        return settings_from_proto(run.settings).recipe

    def _run(
        self, will_do: Callable[[admin_pb2.GetRunResponse], bool]
    ) -> admin_pb2.GetRunResponse | None:
        """Returns the first answer that ``will_do`` accepts, or None."""
        why = ""
        for link in self._links:
            try:
                run = link.stub.GetRun(run_request(), timeout=_DEADLINE_S)
            except grpc.RpcError as error:
                why = _code(error)
                continue
            if will_do(run):
                return run
            why = ""
        if why:
            raise self._unavailable(why)
        return None

    def _unavailable(self, why: str) -> DilocoError:
        addresses = ", ".join(str(link.address) for link in self._links)
        remedy = "check the address, and that the fleet is running"
        if why == grpc.StatusCode.UNIMPLEMENTED.name:
            remedy = (
                "another service listens there, perhaps a shard or relay: give the leader's address"
            )
        return DilocoError(
            Reason.UNAVAILABLE,
            f"no synchronizer answers at {addresses} ({why}); {remedy}",
            address=addresses,
        )


def _refusal(link: _Link, error: grpc.RpcError) -> DilocoError | None:
    """Returns the error if the synchronizer rejected us, or None if it seems unreachable."""
    failure = link.examiner.explain_now(
        error_from_rpc(error)  # type: ignore[arg-type] # it is a call, too
    )
    return failure if failure.reason in REFUSALS else None


def _code(error: grpc.RpcError) -> str:
    # A channel's errors are also grpc.Call objects, which the type stubs omit.
    return str(error.code().name) if hasattr(error, "code") else "UNKNOWN"


class StatusPoller:
    """Polls the synchronizers in a background thread. Unreachable ones are not an error.

    Use as a context manager.

    Args:
        address: comma-separated host:port of the synchronizers.
        security: how connections are protected.
    """

    def __init__(self, address: str, security: Security = PLAINTEXT) -> None:
        self._client = StatusClient(address, security)
        self._stop = threading.Event()
        self._thread = threading.Thread(target=self._poll, name="status-poller", daemon=True)
        self._lock = threading.Lock()
        self._latest = Snapshot(status=None, away_s=0.0, layout=None)
        self._answered = time.monotonic()
        self._answering = True

    def __enter__(self) -> StatusPoller:
        self._thread.start()
        return self

    def __exit__(self, *_: object) -> None:
        self._stop.set()
        self._client.close()
        self._thread.join(timeout=2 * _DEADLINE_S)

    def snapshot(self) -> Snapshot:
        """Returns the latest results without blocking."""
        with self._lock:
            away_s = 0.0 if self._answering else time.monotonic() - self._answered
            return replace(self._latest, away_s=away_s)

    def _poll(self) -> None:
        while not self._stop.is_set():
            self._ask()
            self._stop.wait(INTERVAL_S)

    def _ask(self) -> None:
        seen: tuple[Seen, ...] = ()
        leading = None
        layout = self._latest.layout
        try:
            seen = self._client.look()
            leading = find_leader(seen)
            if leading is not None:
                layout = layout or self._client.layout()
        except (DilocoError, ValueError, grpc.FutureCancelledError):
            # A closed channel raises ValueError or cancels: the poller is being stopped.
            pass
        with self._lock:
            self._answering = leading is not None
            self._latest = replace(self._latest, synchronizers=seen)
            if leading is not None:
                self._latest = replace(self._latest, status=leading.status, layout=layout)
                self._answered = time.monotonic()
