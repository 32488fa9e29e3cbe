"""Membership (heartbeats, incarnations, quorum) and the leader lease, which Redis holds."""
