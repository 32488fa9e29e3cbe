"""Sets up leader election for a synchronizer that has peers."""

from collections.abc import Sequence

from synchronizer_server.core.election import Candidate
from synchronizer_server.election.leadership import Election, Leadership
from synchronizer_server.election.peers import PeerClient
from synchronizer_server.leader.dependencies import Resources
from synchronizer_server.membership.redis_lease import RedisLease
from synchronizer_server.runner import Runner
from synchronizer_server.store.identity import StoreIdentity


def new_election(
    candidate: Candidate,
    *,
    lease_store: RedisLease,
    identity: StoreIdentity,
    peers: Sequence[str],
    resources: Resources,
    runner: Runner,
) -> Election:
    """Connects a candidate to the lease store and its peers."""
    leadership = Leadership(
        candidate,
        lease_store=lease_store,
        peers=peers,
        ask_peers=lambda: client.ask(),  # noqa: PLW0108 - the two refer to each other
        clock=resources.clock,
        forced_term=identity.forced_term,
        persist_promotion=lambda term: resources.store_runner.submit(
            lambda: identity.set_forced_term(term)
        ),
        rng=resources.rng,
    )
    client: PeerClient = PeerClient(
        peers,
        run_id=candidate.run_id,
        key=candidate.key,
        on_claim=leadership.on_claim,
        security=resources.security,
        known=leadership.known_claim,
        opener=resources.opener,
    )
    return Election(leadership, identity, runner)
