"""Assigns data shards to learner ids, and passes on the shard of a learner that was drained."""

from typing import Final

from decoupled_diloco.errors import DilocoError, Reason
from synchronizer_server.core.roster import Learner, LearnerState, Roster
from synchronizer_server.core.synchronizer import SynchronizerCore

_MOST_NAMED: Final = 5


def assign_shard(core: SynchronizerCore, learner_id: str, claimed: int | None) -> int:
    """Returns a learner's shard. A new id gets an unused shard, or else a drained learner's.

    An id keeps its shard, because its checkpoints may hold a position in it. With leases, a learner
    for which no planned shard is left gets a further number.

    Args:
        core: the leader's core.
        learner_id: the learner that joins.
        claimed: the shard that it prefers.

    Raises:
        DilocoError: NO_SHARD_LEFT.
    """
    roster = core.state.roster
    known = roster.find(learner_id)
    shard = core.shard_for(learner_id, claimed)
    if known is not None and known.state is not LearnerState.DRAINED:
        return known.shard
    planned = range(core.state.settings.num_learners)
    holders = {x.shard: x for x in roster if x.state is not LearnerState.DRAINED}
    if shard in holders and core.state.has_leased:  # Its shard was only a number.
        return max(x.shard for x in roster) + 1
    if shard in holders:
        successor = holders[shard].learner_id
        raise DilocoError(
            Reason.NO_SHARD_LEFT,
            f"{learner_id} cannot join: it was drained, and {successor} has taken over its data "
            f"shard; drain {successor} first, or drain another learner and join under a new id",
        )
    drained = [x for x in planned if x not in holders]
    if shard is not None and (known is not None or shard in (*planned, claimed) or not drained):
        return shard
    if not drained:
        raise _all_taken(learner_id, list(holders.values()))
    return claimed if claimed in drained else drained[0]


def steps_on(shard: int, roster: Roster) -> int:
    """Returns the highest local step that any learner id has reached on a data shard."""
    return max((x.local_step for x in roster if x.shard == shard), default=0)


def _all_taken(learner_id: str, holders: list[Learner]) -> DilocoError:
    away = sorted(x.learner_id for x in holders if not x.live)[:_MOST_NAMED]
    reuse = f"; that also retires one that is away ({', '.join(away)})" if away else ""
    return DilocoError(
        Reason.NO_SHARD_LEFT,
        f"{learner_id} cannot join: all {len(holders)} data shards belong to other learner ids. "
        f"To replace a learner, run `diloco drain` on it first{reuse}. To add one, begin a branch "
        "(--branch-from) with more num_learners, or with data_mode = leases, which admits any "
        "number of learners",
    )
