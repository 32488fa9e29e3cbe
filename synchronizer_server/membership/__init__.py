"""Membership (heartbeats, incarnations, quorum) in Redis or memory, and the leader lease."""

from synchronizer_server.membership.base import Member, Membership, MembershipState
from synchronizer_server.membership.lease_base import LeaseStore, LeaseView
from synchronizer_server.membership.memory import MemoryMembership
from synchronizer_server.membership.redis import RedisMembership
from synchronizer_server.membership.redis_client import RedisClient
from synchronizer_server.membership.redis_credentials import RedisFiles
from synchronizer_server.membership.redis_lease import RedisLease

__all__ = [
    "LeaseStore",
    "LeaseView",
    "Member",
    "Membership",
    "MembershipState",
    "MemoryMembership",
    "RedisClient",
    "RedisFiles",
    "RedisLease",
    "RedisMembership",
]
