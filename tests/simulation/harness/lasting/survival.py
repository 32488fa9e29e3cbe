"""Decides from first principles whether a fleet with lasting faults could merge safely.

It knows the faults and what the stores hold, and nothing of the election or its timeouts.

- A party works unless it is frozen or keeps crashing, or its disk is full or hung. Slowness and
  lost packets excuse nothing.
- A call needs both ends working, and both directions of their link for packets of any size.
- A synchronizer needs its disk and all its shards, and calls from as many sites as the quorum has.
  Tensors can go through it, so it needs no relay, and no link from a shard to a site or a shard.
- It needs every published round, in its own store or from the other synchronizer.
- A successor needs Redis, or it could not fence the leader.
- The leader needs Redis too, or else its standby's word that it is not taking over.
"""

from collections.abc import Collection
from enum import StrEnum
from typing import Final

from tests.simulation.harness.lasting.cases import CUTTING, SITES, SLOWING, Case, Harm, Party

_SHARDS: Final = {
    Party.LEADER: (Party.LEADER_SHARD, Party.OTHER_SHARD),
    Party.STANDBY: (Party.STANDBY_SHARD,),
}


class Need(StrEnum):
    """Something without which a synchronizer cannot merge safely."""

    PROCESS = "its process"
    DISK = "its disk"
    SHARD = "a shard"
    QUORUM = "a quorum"
    ROUNDS = "a published round"
    REDIS = "Redis"


def works(case: Case, party: Party) -> bool:
    """Returns whether a party works, however slowly."""
    return all(x.harm in {*SLOWING, Harm.STARTING} for x in case.faults if x.parties == (party,))


def can_call(case: Case, a: Party, b: Party) -> bool:
    """Returns whether two parties can work together."""
    is_cut = any(x.harm in CUTTING and set(x.parties) == {a, b} for x in case.faults)
    return works(case, a) and works(case, b) and not is_cut


def unmet_needs(case: Case, up_to_date: Collection[Party]) -> dict[Party, set[Need]]:
    """Returns what each synchronizer lacks. The fleet could merge if one lacks nothing.

    Args:
        case: the fleet and its faults.
        up_to_date: the synchronizers whose stores hold every published round.
    """
    lacks = {x: _own_defects(case, x) for x in _SHARDS if x in case.hub.parties}
    are_paired = (
        case.hub.has_standby
        and not any(lacks.values())
        and can_call(case, Party.LEADER, Party.STANDBY)
    )
    for party, needs in lacks.items():
        if not works(case, party):
            continue
        if sum(can_call(case, party, x) for x in SITES) < case.num_sites:
            needs.add(Need.QUORUM)
        if party not in up_to_date and not are_paired:
            needs.add(Need.ROUNDS)
        if not can_call(case, party, Party.REDIS) and not (party is Party.LEADER and are_paired):
            needs.add(Need.REDIS)
    return lacks


def _own_defects(case: Case, party: Party) -> set[Need]:
    if not works(case, party):
        harms = {x.harm for x in case.faults if x.parties == (party,)}
        return {Need.PROCESS if harms & {Harm.FROZEN, Harm.CRASHING} else Need.DISK}
    return set() if all(can_call(case, party, x) for x in _SHARDS[party]) else {Need.SHARD}
