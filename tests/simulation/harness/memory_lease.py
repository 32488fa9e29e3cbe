"""The leader lease in memory. It behaves as the Lua scripts do, which a test compares."""

import math
from collections.abc import Collection
from dataclasses import dataclass

from decoupled_diloco.rpc.claims import Claim
from synchronizer_server.membership.redis_lease import LeaseView
from tests.simulation.harness.memory_membership import MembershipData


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
class MemoryLeaseServer(MembershipData):
    """The state that the `MemoryLease` and `MemoryMembership` clients of one run share.

    Attributes:
        lease: the last acquired lease, which may have expired.
        in_sync: the in-sync set; None if there is no state for the run.
        in_sync_revision: revision of that set in this term.
        started_at: when the server last started, by its clock.
    """

    lease: HeldLease | None = None
    in_sync: frozenset[str] | None = None
    in_sync_revision: int = 0
    started_at: float = -math.inf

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


class MemoryLease:
    """A ``RedisLease`` in memory. Each candidate has its own, connected to a shared server."""

    def __init__(self, server: MemoryLeaseServer) -> None:
        self.server = server

    async def read(self) -> LeaseView:
        """See ``RedisLease.read``."""
        return _view(self.server)

    async def acquire(
        self, claim: Claim, *, address: str, timeout_s: float, standby_id: str,
        surveyed_term: int | None = None,
    ) -> LeaseView:  # fmt: skip
        """See ``RedisLease.acquire``."""
        server = self.server
        held = server.held()
        if held is not None and held.claim == claim and server.term <= claim.term:
            _take(server, claim, address, timeout_s)
        elif held is None and server.term < claim.term:
            if surveyed_term == server.term:
                _take(server, claim, address, timeout_s)
                _write(server, claim, (standby_id,), 0)
            elif surveyed_term is None and _is_listed(server, standby_id):
                _take(server, claim, address, timeout_s)
                _write(server, claim, server.in_sync or (), 0)
        return _view(server)

    async def renew(
        self, claim: Claim, *, address: str, timeout_s: float, in_sync: Collection[str],
        revision: int, deposes: bool = False,
    ) -> LeaseView:  # fmt: skip
        """See ``RedisLease.renew``."""
        server = self.server
        if _is_free_for(server, claim, deposes=deposes) and server.term <= claim.term:
            _take(server, claim, address, timeout_s)
            if server.term < claim.term or server.in_sync_revision < revision:
                _write(server, claim, in_sync, revision)
        return _view(server)

    async def set_in_sync(
        self, claim: Claim, standby_ids: Collection[str], *, revision: int
    ) -> bool:
        """See ``RedisLease.set_in_sync``."""
        server = self.server
        is_new = server.in_sync is None and server.term < claim.term
        if not _is_free_for(server, claim) or (not is_new and server.term != claim.term):
            return False
        if server.in_sync_revision > revision:
            return False
        _write(server, claim, standby_ids, revision)
        return True

    async def release(self, claim: Claim) -> None:
        """See ``RedisLease.release``."""
        server = self.server
        held = server.held()
        if held is not None and held.claim == claim:
            server.lease = None


def _take(server: MemoryLeaseServer, claim: Claim, address: str, timeout_s: float) -> None:
    server.lease = HeldLease(claim=claim, address=address, ends_at=server.clock() + timeout_s)


def _write(
    server: MemoryLeaseServer, claim: Claim, in_sync: Collection[str], revision: int
) -> None:
    server.term = claim.term
    server.in_sync = frozenset(in_sync)
    server.in_sync_revision = revision


def _is_free_for(server: MemoryLeaseServer, claim: Claim, *, deposes: bool = False) -> bool:
    held = server.held()
    if held is None or held.claim == claim:
        return True
    return deposes and held.claim.term < claim.term


def _is_listed(server: MemoryLeaseServer, standby_id: str) -> bool:
    return standby_id in (server.in_sync or ())


def _view(server: MemoryLeaseServer) -> LeaseView:
    held = server.held()
    return LeaseView(
        holder=None if held is None else held.claim,
        address="" if held is None else held.address,
        remaining_s=0.0 if held is None else held.ends_at - server.clock(),
        term=server.term,
        in_sync=server.in_sync,
        uptime_s=server.clock() - server.started_at,
    )
