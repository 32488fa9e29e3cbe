"""Names the standbys and shards that hold the rounds back, in warnings and in waits."""

from dataclasses import replace

from decoupled_diloco.errors import Reason, reason_of
from synchronizer_server.core.effects import Waiting
from synchronizer_server.core.health.verdict import describe_store_failure
from synchronizer_server.core.replication import ReplicationCore
from synchronizer_server.leader.term import LeaderTerm
from synchronizer_server.replication.messages import own_node
from synchronizer_server.shards.lateness import shard_warnings


def warn_of_laggards(term: LeaderTerm) -> None:
    """Raises a warning for each process that has become slow or stalled, and resolves the rest."""
    found = shard_warnings(term.shards.views, term.shards.lateness) if term.shards else {}
    if term.replicas is not None:
        found |= _standby_warnings(term.replicas.core)
    reasons = Reason.SHARD_STALLED, Reason.SHARD_SLOW, Reason.STANDBY_SLOW, Reason.STANDBY_DROPPED
    term.warnings.keep_open(reasons, found)


def warn_of_standbys(term: LeaderTerm) -> None:
    """Warns of standbys that cannot write, and of a node whose loss would take them all."""
    if term.replicas is None:
        return
    hellos = term.replicas.leader.hellos.values()
    members = term.replicas.core.members
    found = {}
    for hello in hellos:
        if hello.store_failure and hello.standby_id not in members:
            text = f"it cannot take over, because {describe_store_failure(hello.store_failure)}"
            found[reason_of(hello.store_failure), f"standby {hello.address}"] = text
    if (node := own_node()) and {x.node for x in hellos if x.standby_id in members} == {node}:
        found[Reason.SHARED_NODE, "hub"] = (
            f"the leader and its standby both run on node {node}, whose loss would stop the "
            "merging. Delete the standby's pod once another node is free"
        )
    term.warnings.keep_open((Reason.DISK_FULL, Reason.STORAGE_FAILED, Reason.SHARED_NODE), found)


def name_shards(term: LeaderTerm, wait: Waiting) -> Waiting:
    """Adds the shards that owe a result to the wait of a round that is merging or committing."""
    lateness = term.shards.lateness if term.shards else None
    if lateness is None or wait.reason not in {"merging", "persist"}:
        return wait
    names = lateness.describe_awaited()
    return replace(wait, detail=f"{wait.detail}; waiting for {names}") if names else wait


def _standby_warnings(core: ReplicationCore) -> dict[tuple[Reason, str], str]:
    warnings = {}
    for standby in (x for x in core.standbys.values() if x.connected):
        subject = f"standby {standby.standby_id}"
        if (slowdown := standby.pace.dropped_for) is not None:
            warnings[Reason.STANDBY_DROPPED, subject] = (
                f"{subject} cannot take over, because slow_standby = drop keeps it out of the "
                f"in-sync set: with it, {slowdown}. Check its link, its disk and its shards; it "
                "returns once it keeps up"
            )
        elif (slowdown := standby.pace.meter.slowdown) is not None:
            warnings[Reason.STANDBY_SLOW, subject] = (
                f"{subject} is slow: {slowdown}. Check its link, its disk and its shards. To merge "
                "without it, stop it, or give the synchronizers --slow-standby drop"
            )
    return warnings
