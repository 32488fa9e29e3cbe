"""An in-memory stand-in for Redis."""

from __future__ import annotations

import time
from collections.abc import Callable
from dataclasses import dataclass, field

from decoupled_diloco.rpc.claims import Claim
from decoupled_diloco.values.versions import Incarnation
from synchronizer_server.membership.base import stale_term


@dataclass(frozen=True, slots=True, kw_only=True)
class HeldLease:
    """An acquired lease.

    Attributes:
        claim: the holder's claim.
        address: the holder's address.
        ends_at: expiry time, by the server's clock.
    """

    claim: Claim
    address: str
    ends_at: float


@dataclass(slots=True)
class MemoryLeaseServer:
    """The state that the ``MemoryLease`` and ``MemoryMembership`` clients of one run share.

    Attributes:
        clock: monotonic seconds.
        lease: the last acquired lease, which may have expired.
        term: highest term; 0 if none is known.
        in_sync: the in-sync set; None if there is no state for the run.
        in_sync_revision: revision of that set in this term.
        incarnations: the latest incarnation of every learner.
        last_seen: time of each member's last heartbeat.
        drained: term and incarnation number of each learner's last drain.
        quorum: K as last set.
        seeded_term: term that seeded the run.
    """

    clock: Callable[[], float] = time.monotonic
    lease: HeldLease | None = None
    term: int = 0
    in_sync: frozenset[str] | None = None
    in_sync_revision: int = 0
    incarnations: dict[str, Incarnation] = field(default_factory=dict)
    last_seen: dict[str, float] = field(default_factory=dict)
    drained: dict[str, Incarnation] = field(default_factory=dict)
    quorum: int | None = None
    seeded_term: int | None = None

    def empty(self) -> None:
        """Drops all state, like a Redis that restarts without its data."""
        self.lease = self.in_sync = self.quorum = self.seeded_term = None
        self.term = self.in_sync_revision = 0
        self.incarnations.clear()
        self.last_seen.clear()
        self.drained.clear()

    def held(self) -> HeldLease | None:
        """Returns the lease unless it has expired."""
        if self.lease is not None and self.clock() >= self.lease.ends_at:
            self.lease = None
        return self.lease

    def check_term(self, subject: str, term: int) -> None:
        """Refuses a write for a term that is over.

        Raises:
            DilocoError: ``STALE_TERM``.
        """
        if term < self.term:
            raise stale_term(subject, term, self.term)
