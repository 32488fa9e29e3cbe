"""The leader lease in memory, for synchronizers that share a process, as in simulation."""

from __future__ import annotations

from collections.abc import Collection

from decoupled_diloco.rpc.claims import Claim
from synchronizer_server.membership.lease_base import LeaseView
from synchronizer_server.membership.memory_server import HeldLease, MemoryLeaseServer


class MemoryLease:
    """A ``LeaseStore`` in memory. Each candidate has its own, connected to a shared server."""

    def __init__(self, server: MemoryLeaseServer) -> None:
        self.server = server

    async def read(self) -> LeaseView:
        """See ``LeaseStore.read``."""
        return _view(self.server)

    async def acquire(
        self, claim: Claim, *, address: str, timeout_s: float, standby_id: str
    ) -> LeaseView:
        """See ``LeaseStore.acquire``."""
        server = self.server
        held = server.held()
        if held is not None and held.claim == claim and server.term <= claim.term:
            _take(server, claim, address, timeout_s)
        elif held is None and server.term < claim.term and _may_follow(server, standby_id):
            _take(server, claim, address, timeout_s)
            named = (standby_id,) if server.in_sync is None else server.in_sync
            _write(server, claim, named, 0)
        return _view(server)

    async def renew(
        self, claim: Claim, *, address: str, timeout_s: float, in_sync: Collection[str],
        revision: int, deposes: bool = False,
    ) -> LeaseView:  # fmt: skip
        """See ``LeaseStore.renew``."""
        server = self.server
        if _is_free_for(server, claim, deposes=deposes) and server.term <= claim.term:
            _take(server, claim, address, timeout_s)
            if server.term < claim.term:
                _write(server, claim, in_sync, revision)
        return _view(server)

    async def set_in_sync(
        self, claim: Claim, standby_ids: Collection[str], *, revision: int
    ) -> bool:
        """See ``LeaseStore.set_in_sync``."""
        server = self.server
        is_new = server.in_sync is None and server.term < claim.term
        if not _is_free_for(server, claim) or (not is_new and server.term != claim.term):
            return False
        if server.in_sync_revision > revision:
            return False
        _write(server, claim, standby_ids, revision)
        return True

    async def release(self, claim: Claim, *, forget: bool = False) -> None:
        """See ``LeaseStore.release``."""
        server = self.server
        held = server.held()
        is_ours = held is not None and held.claim == claim
        is_last = held is None and server.term == claim.term
        if is_ours:
            server.lease = None
        if forget and (is_ours or is_last):
            server.term = claim.term + 1
            server.in_sync = None
            server.in_sync_revision = 0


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


def _may_follow(server: MemoryLeaseServer, standby_id: str) -> bool:
    return server.in_sync is None or standby_id in server.in_sync


def _view(server: MemoryLeaseServer) -> LeaseView:
    held = server.held()
    return LeaseView(
        holder=None if held is None else held.claim,
        address="" if held is None else held.address,
        remaining_s=0.0 if held is None else held.ends_at - server.clock(),
        term=server.term,
        in_sync=server.in_sync,
        uptime_s=0.0,
    )
