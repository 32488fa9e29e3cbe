"""Resolves the targets that a scenario names to processes.

===========================  ===================================================
``learner-1``                the process of that name
``random learner``           one of a role, chosen by the seed
``every learner``            all of a role
``every site``               all learners and all relays
``the leader``               the current leader
``the follower``             a synchronizer other than the leader
``a shard of the leader``    one of the current leader's shards, chosen by the seed
``a shard of the follower``  a shard of another synchronizer
``the donor``                the learner that sends its inner state in a recovery
===========================  ===================================================

Roles are ``learner``, ``synchronizer``, ``shard`` and ``relay``.
"""

import difflib
import re
from collections.abc import Collection, Sequence
from typing import Final

from decoupled_diloco.errors import Reason, UsageError, invalid
from diloco_fleet.run_files import SYNCHRONIZER, is_synchronizer

LEARNER: Final = "learner"
SHARD: Final = "shard"
RELAY: Final = "relay"
LEADER: Final = "the leader"
FOLLOWER: Final = "the follower"
LEADER_SHARD: Final = f"a shard of {LEADER}"
FOLLOWER_SHARD: Final = f"a shard of {FOLLOWER}"
SITES: Final = "every site"
DONOR: Final = "the donor"
REDIS: Final = "redis"
REST: Final = "rest"
"""In a partition, all processes that are not in the other group."""

_ROLES: Final = (LEARNER, SYNCHRONIZER, SHARD, RELAY)
_SHARD_NAME: Final = re.compile(r"shard-\d+(?:-replica-(\d+))?")
_NAMED: Final = re.compile(rf"(learner|relay)-\d+|synchronizer(-\d+)?|redis|{_SHARD_NAME.pattern}")
_KNOWN_TARGETS: Final = (
    LEADER, FOLLOWER, LEADER_SHARD, FOLLOWER_SHARD, SITES, DONOR, REDIS,
    "learner-0", "synchronizer-0", "shard-0", "relay-0",
    *(f"{how} {role}" for how in ("random", "every") for role in _ROLES),
)  # fmt: skip
_OPTIONAL_ROLES: Final = {
    SHARD: "`diloco run --shards 2`, compose/shards.yaml or the chart's synchronizer.shards; "
    "for a new fleet, set shards = 2 in the scenario's [fleet]",
    RELAY: "`diloco run --sites 2`, or as docs/sites.md describes; for a new fleet, set sites = 2 "
    "in the scenario's [fleet]",
}
"""The roles that a fleet may lack, and how to add them."""


def check_target(target: str, where: str) -> None:
    """Rejects a target that is not valid in any fleet.

    Raises:
        UsageError: CONFIG_INVALID with the closest valid target.
    """
    if target in _KNOWN_TARGETS or _NAMED.fullmatch(target):
        return
    near = difflib.get_close_matches(target, _KNOWN_TARGETS, n=1, cutoff=0.5)
    hint = f"did you mean {near[0]!r}?" if near else f"one of {', '.join(_KNOWN_TARGETS)}"
    raise invalid(f"{where}: unknown target {target!r}; {hint}")


def role_of(target: str) -> str:
    """Returns the role of the processes that a target or a name stands for."""
    if target in {LEADER_SHARD, FOLLOWER_SHARD}:
        return SHARD
    if target in {LEADER, FOLLOWER}:
        return SYNCHRONIZER
    return LEARNER if target == DONOR else target.rpartition(" ")[2].partition("-")[0]


def is_learner(name: str) -> bool:
    """Whether a process of this name is a learner."""
    return name.startswith(f"{LEARNER}-")


def is_relay(name: str) -> bool:
    """Whether a process of this name is a relay, or a target can only resolve to relays."""
    return role_of(name) == RELAY


def is_shard(name: str) -> bool:
    """Whether a process of this name is a shard."""
    return _SHARD_NAME.fullmatch(name) is not None


def is_shard_of(name: str, synchronizer: str | None) -> bool:
    """Whether a process is a shard of the given synchronizer."""
    found = _SHARD_NAME.fullmatch(name)
    if found is None or synchronizer is None:
        return False
    return int(found[1] or 0) == _number(synchronizer)


def possible_targets(target: str, names: Collection[str]) -> list[str]:
    """Returns every process that a target may resolve to at some time, in order."""
    if _NAMED.fullmatch(target):
        return [target] if target in names else []
    roles = {LEARNER, RELAY} if target == SITES else {role_of(target)}
    return sorted((x for x in names if role_of(x) in roles), key=lambda x: (_number(x), x))


def missing_role(target: str, names: Collection[str]) -> str:
    """Returns a target's role if that is optional and no process has it; otherwise empty."""
    role = role_of(target)
    return role if role in _OPTIONAL_ROLES and role not in map(role_of, names) else ""


def check_exists(target: str, names: Collection[str], where: str) -> None:
    """Refuses a target that this fleet does not have.

    Raises:
        UsageError: TARGET_NOT_FOUND.
    """
    if role := missing_role(target, names):
        raise UsageError(
            Reason.TARGET_NOT_FOUND,
            f"{where}: this fleet has no {role}s; start it with {role}s: {_OPTIONAL_ROLES[role]}",
        )
    if target == FOLLOWER_SHARD:
        target = FOLLOWER
    if len(possible_targets(target, names)) < (2 if target in {FOLLOWER, DONOR} else 1):
        raise UsageError(
            Reason.TARGET_NOT_FOUND,
            f"{where}: this fleet has no {target}; it has {', '.join(sorted(names)) or 'none'}",
        )


def _number(name: str) -> int:
    """Returns the number at the end of a name; 0 if it has none."""
    number = name.rpartition("-")[2]
    return int(number) if number.isdigit() else 0


def resolve_target(
    target: str, names: Collection[str], leader: str | None, pick: float
) -> tuple[str, ...]:
    """Resolves a target to process names; empty if none matches now.

    Args:
        target: checked by `check_target`.
        names: the running processes.
        leader: the leader's name; None if there is no leader.
        pick: a number in [0, 1) that selects among several matches.
    """
    if target in {LEADER, FOLLOWER}:
        if leader is None or leader not in names:
            return ()
        others = [name for name in sorted(names) if is_synchronizer(name) and name != leader]
        return (leader,) if target == LEADER else _one_of(others, pick)
    if target in names:
        return (target,)
    found = possible_targets(target, names)
    if target in {LEADER_SHARD, FOLLOWER_SHARD} and leader is not None:
        of_leader = target == LEADER_SHARD
        return _one_of([x for x in found if is_shard_of(x, leader) == of_leader], pick)
    if target.startswith("every "):
        return tuple(found)
    return _one_of(found, pick) if target.startswith("random ") else ()


def resolve_groups(
    groups: Sequence[Sequence[str]], names: Collection[str], leader: str | None, pick: float
) -> tuple[tuple[str, ...], ...]:
    """Resolves a fault's groups to disjoint process names, leaving out ``rest``.

    If one target of a group has no match, the whole group is empty. A partial group would be a
    smaller fault than planned.

    See `resolve_target` for the other arguments.
    """
    found: list[dict[int, tuple[str, ...]]] = [{} for _ in groups]
    taken: set[str] = set()
    positions = [(g, i) for g, group in enumerate(groups) for i, x in enumerate(group) if x != REST]
    # Resolve named targets first, then random ones, then whole roles from the remaining processes.
    for g, i in sorted(positions, key=lambda position: _breadth(groups[position[0]][position[1]])):
        target = groups[g][i]
        free = set(names) - taken if _breadth(target) else names
        chosen = tuple(x for x in resolve_target(target, free, leader, pick) if x not in taken)
        found[g][i] = chosen
        taken.update(chosen)
    return tuple(
        tuple(name for i in sorted(members) for name in members[i]) if all(members.values()) else ()
        for members in found
    )


def is_random(target: str) -> bool:
    """Whether the seed chooses one of several processes for this target."""
    return target.startswith("random ") or target in {LEADER_SHARD, FOLLOWER_SHARD}


def _breadth(target: str) -> int:
    """Ranks a target: 0 for a named process, 1 for a random one, 2 for a whole role."""
    return 2 if target.startswith("every ") else int(is_random(target))


def _one_of(names: Sequence[str], pick: float) -> tuple[str, ...]:
    return (names[int(pick * len(names))],) if names else ()
