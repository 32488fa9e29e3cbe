"""What a synchronizer process needs that is not alone."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, field

from decoupled_diloco.rpc.claims import Claim
from synchronizer_server.election.leadership import Bidder, Leadership
from synchronizer_server.election.peers import PeerAsker
from synchronizer_server.membership.lease_base import LeaseStore
from synchronizer_server.node.assembly import Outside
from synchronizer_server.runner import Runner
from synchronizer_server.store.identity import StoreIdentity


@dataclass(frozen=True, slots=True, kw_only=True)
class Election:
    """What a process needs that is not alone.

    Attributes:
        leadership: its part in the election.
        keeper: keeps the lease.
        identity: of its store.
        key: signs what synchronizers of the run say to each other.
        address: where others reach this process.
        peers: addresses of the other synchronizers.
        runner: encodes tensors for standbys.
    """

    leadership: Leadership
    lease_store: LeaseStore
    identity: StoreIdentity
    address: str
    peers: Sequence[str]
    runner: Runner
    key: bytes = field(repr=False)


def new_election(
    bidder: Bidder,
    *,
    lease_store: LeaseStore,
    identity: StoreIdentity,
    peers: Sequence[str],
    outside: Outside,
    runner: Runner,
) -> Election:
    """Connects a candidate to the lease store and its peers; `Election` explains the arguments."""

    def heard(claim: Claim, address: str) -> bool:
        return leadership.heard(claim, address)

    def known() -> Claim | None:
        return leadership.known_claim()

    asker = PeerAsker(
        peers,
        run_id=bidder.run_id,
        key=bidder.key,
        heard=heard,
        security=outside.security,
        known=known,
        opener=outside.opener,
    )
    leadership = Leadership(
        bidder,
        lease_store=lease_store,
        ask_peers=asker.ask,
        clock=outside.clock,
        forced_term=identity.forced_term,
        persist_promotion=lambda term: outside.store_runner.submit(
            lambda: identity.set_forced_term(term)
        ),
        rng=outside.rng,
    )
    return Election(
        leadership=leadership,
        lease_store=lease_store,
        identity=identity,
        key=bidder.key,
        address=bidder.address,
        peers=peers,
        runner=runner,
    )
