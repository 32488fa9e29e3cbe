"""Sets up leader election for a synchronizer that has peers."""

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
    """The election and replication resources of a synchronizer that has peers.

    Attributes:
        leadership: drives this process's side of the election.
        lease_store: holds the leader lease.
        identity: identity of this process's store.
        key: signs messages between the run's synchronizers.
        address: the address that this process advertises.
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

    def on_claim(claim: Claim, address: str) -> bool:
        return leadership.heard(claim, address)

    def known() -> Claim | None:
        return leadership.known_claim()

    asker = PeerAsker(
        peers,
        run_id=bidder.run_id,
        key=bidder.key,
        heard=on_claim,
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
