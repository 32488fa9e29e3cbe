"""A membership and lease store for tests, in memory or in a real Redis, with many clients."""

import contextlib
import functools
import itertools
from collections.abc import AsyncIterator, Awaitable, Callable
from dataclasses import dataclass, field

import redis as redis_client

from decoupled_diloco.rpc.claims import Claim
from decoupled_diloco.values.versions import Incarnation
from synchronizer_server.membership.base import Member, Membership
from synchronizer_server.membership.redis import RedisMembership
from synchronizer_server.membership.redis_client import RedisClient
from synchronizer_server.membership.redis_lease import LeaseView, RedisLease
from tests.simulation.harness.memory_lease import MemoryLease, MemoryLeaseServer
from tests.simulation.harness.memory_membership import MemoryMembership
from tests.support.synchronizer.redis_server import RedisServer

RUNS = itertools.count()
LONG_S = 3600.0


@dataclass
class InMemoryBackend:
    """A lease store in memory."""

    run_id: str = "run"
    server: MemoryLeaseServer = field(default_factory=MemoryLeaseServer)

    def membership(self) -> Membership:
        return MemoryMembership(server=self.server)

    def lease(self) -> RedisLease:
        return MemoryLease(self.server)

    def empty(self) -> None:
        self.server.empty()

    def run_out(self) -> None:
        """Expires the lease now."""
        self.server.lease = None

    async def aclose(self) -> None:
        pass


@dataclass
class RedisBackend:
    """A separate run in a Redis server. Every client has its own connections."""

    address: str
    timeout_s: float = 10.0
    run_id: str = field(default_factory=lambda: f"run-{next(RUNS)}")
    clients: list[RedisClient] = field(default_factory=list)

    def client(self) -> RedisClient:
        made = RedisClient(self.address, self.run_id, timeout_s=self.timeout_s)
        self.clients.append(made)
        return made

    def membership(self) -> RedisMembership:
        return RedisMembership(self.client())

    def lease(self) -> RedisLease:
        return RedisLease(self.client())

    @contextlib.contextmanager
    def raw(self):
        host, port = self.address.split(":")
        with redis_client.Redis(host=host, port=int(port)) as made:
            yield made

    def key(self, name: str) -> str:
        return f"diloco:{{{self.run_id}}}:g0:{name}"

    def empty(self) -> None:
        with self.raw() as raw:
            for key in raw.keys(self.key("*")):
                raw.delete(key)

    def run_out(self) -> None:
        with self.raw() as raw:
            raw.delete(self.key("lease"))

    async def aclose(self) -> None:
        for client in self.clients:
            await client.aclose()


LeaseStoreFixture = InMemoryBackend | RedisBackend


@contextlib.asynccontextmanager
async def lease_store_in(server: RedisServer | None) -> AsyncIterator[LeaseStoreFixture]:
    """Yields a lease store in that server, or in memory for None."""
    made: LeaseStoreFixture = InMemoryBackend() if server is None else RedisBackend(server.address)
    try:
        yield made
    finally:
        await made.aclose()


def claim_of(lease_store: LeaseStoreFixture, term: int, leader_id: str = "a") -> Claim:
    return Claim(run_id=lease_store.run_id, term=term, leader_id=leader_id).signed_with(b"key")


async def take(
    lease: RedisLease, claim: Claim, *, timeout_s: float = LONG_S, standby_id: str = ""
) -> LeaseView:
    """Acquires the lease, by default with the leader's id as the standby id.

    If the lease store has no state for the run, the candidate wins a survey.
    """
    acquire = functools.partial(
        lease.acquire,
        claim,
        address=f"{claim.leader_id}:1",
        timeout_s=timeout_s,
        standby_id=standby_id or claim.leader_id,
    )
    view = await acquire()
    return view if view.in_sync is not None else await acquire(surveyed_term=view.term)


async def prolong(
    lease: RedisLease, claim: Claim, *, timeout_s: float = LONG_S, in_sync: tuple[str, ...] = (),
    revision: int = 0,
) -> LeaseView:  # fmt: skip
    return await lease.renew(
        claim,
        address=f"{claim.leader_id}:1",
        timeout_s=timeout_s,
        in_sync=in_sync,
        revision=revision,
    )


@dataclass
class Process:
    """One synchronizer's Redis client, with the membership and lease that use it."""

    client: RedisClient
    membership: RedisMembership
    lease: RedisLease

    def claim(self, term: int = 1, leader_id: str = "a") -> Claim:
        return Claim(run_id=self.client.run_id, term=term, leader_id=leader_id).signed_with(b"key")


@contextlib.asynccontextmanager
async def process_at(
    address: str, run_id: str | None = None, timeout_s: float = 10.0, **options
) -> AsyncIterator[Process]:
    client = RedisClient(address, run_id or f"run-{next(RUNS)}", timeout_s=timeout_s, **options)
    made = Process(client, RedisMembership(client), RedisLease(client))
    try:
        yield made
    finally:
        await made.membership.aclose()


async def members_of(membership: Membership) -> list[Member]:
    return list((await membership.read_back()).members)


ONE = Incarnation(1, 1)
MEMBERSHIP_CALLS: dict[str, Callable[[Process], Awaitable[object]]] = {
    "grant_incarnation": lambda p: p.membership.grant_incarnation("a", ONE),
    "heartbeat": lambda p: p.membership.heartbeat({"a": ONE}, 1),
    "expire": lambda p: p.membership.expire(1.0, 1),
    "remove": lambda p: p.membership.remove("a", ONE, 1),
    "set_quorum": lambda p: p.membership.set_quorum(2, 1),
    "mark_drained": lambda p: p.membership.mark_drained("a", 1, 1),
    "mark_seeded": lambda p: p.membership.mark_seeded(1),
    "is_seeded": lambda p: p.membership.is_seeded(),
    "read_back": lambda p: p.membership.read_back(),
}
LEASE_CALLS: dict[str, Callable[[Process], Awaitable[object]]] = {
    "read": lambda p: p.lease.read(),
    "acquire": lambda p: take(p.lease, p.claim()),
    "renew": lambda p: prolong(p.lease, p.claim()),
    "set_in_sync": lambda p: p.lease.set_in_sync(p.claim(), ["b"], revision=1),
    "release": lambda p: p.lease.release(p.claim()),
}
CALLS = MEMBERSHIP_CALLS | LEASE_CALLS
