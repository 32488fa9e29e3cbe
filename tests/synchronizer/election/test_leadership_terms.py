"""A leader's state from one term does not leak into the next."""

import asyncio
from types import SimpleNamespace

from benchmarks.harness.polling import until
from synchronizer_server.core.election import Candidate, Role
from synchronizer_server.election.leadership import Leadership
from synchronizer_server.membership.redis_lease import LeaseView
from tests.simulation.harness.memory_lease import MemoryLease, MemoryLeaseServer
from tests.support.scripted.environment import virtual

KEY = b"a key of sixteen bytes"
TIMEOUT_S = 0.2


async def no_peers() -> tuple[()]:
    return ()


def contender(server: MemoryLeaseServer) -> Leadership:
    candidate = Candidate(
        run_id="run", leader_id="a", store_id="store-a", address="a:1", key=KEY,
        timeout_s=TIMEOUT_S,
    )  # fmt: skip
    leadership = Leadership(
        candidate, lease_store=MemoryLease(server), peers=(), ask_peers=no_peers, clock=server.clock
    )
    leadership.core.replica.is_loaded = True
    return leadership


@virtual
async def test_an_earlier_in_sync_set_is_not_written_to_an_emptied_lease_store() -> None:
    """A renewal of the next term, before its replication begins, names our own store alone."""
    server = MemoryLeaseServer(clock=asyncio.get_running_loop().time)
    leadership = contender(server)
    views: list[LeaseView | None] = []
    ticking = asyncio.ensure_future(leadership.run())
    await leadership.until(Role.LEADING)
    leadership.replication = SimpleNamespace(members={"store-b"}, revision=7)
    leadership.on_lease = views.append
    await until(lambda: views)
    await leadership.give_up("a test")
    views.clear()
    await leadership.until(Role.LEADING)
    server.empty()
    await until(lambda: server.lease is not None)
    assert leadership.core.role is Role.LEADING
    assert (server.in_sync, server.in_sync_revision) == (frozenset({"store-a"}), 0)
    assert views == []
    ticking.cancel()
