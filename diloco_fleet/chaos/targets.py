"""Resolves the targets that a scenario names to processes.

=======================  ===================================================
``learner-1``            the process of that name
``random learner``       one of a role, chosen by the seed
``every learner``        all of a role
``the leader``           the current leader
``the follower``         a synchronizer other than the leader
``the donor``            the learner that sends its inner state in a recovery
=======================  ===================================================

Roles are ``learner`` and ``synchronizer``.
"""

from __future__ import annotations

import difflib
import re
from collections.abc import Collection, Sequence
from typing import Final

from decoupled_diloco.errors import Reason, UsageError
from diloco_fleet.run_files import is_synchronizer

LEARNER: Final = "learner"
LEADER: Final = "the leader"
FOLLOWER: Final = "the follower"
DONOR: Final = "the donor"
REDIS: Final = "redis"
REST: Final = "rest"
"""In a partition, all processes that are not in the other group."""

_ROLES: Final = (LEARNER, "synchronizer")
_HOWS: Final = ("random", "every")
_NAMED: Final = re.compile(r"(learner-\d+|synchronizer(-\d+)?|redis)")
_KNOWN_TARGETS: Final = (
    LEADER, FOLLOWER, DONOR, REDIS, "learner-0", "synchronizer-0",
    *(f"{how} {role}" for how in _HOWS for role in _ROLES),
)  # fmt: skip


def check_target(target: str, where: str) -> None:
    """Rejects a target that is not valid in any fleet.

    Raises:
        UsageError: CONFIG_INVALID with the closest valid target.
    """
    if target in _KNOWN_TARGETS or _NAMED.fullmatch(target):
        return
    near = difflib.get_close_matches(target, _KNOWN_TARGETS, n=1, cutoff=0.5)
    hint = f"did you mean {near[0]!r}?" if near else f"one of {', '.join(_KNOWN_TARGETS)}"
    raise UsageError(Reason.CONFIG_INVALID, f"{where}: unknown target {target!r}; {hint}")


def targets_synchronizers(target: str) -> bool:
    """Returns whether a target can only resolve to synchronizers."""
    role = target.rpartition(" ")[2]
    return target in {LEADER, FOLLOWER} or is_synchronizer(role)


def is_learner(name: str) -> bool:
    """Whether a process of this name is a learner."""
    return name.startswith(f"{LEARNER}-")


def check_exists(target: str, names: Collection[str], where: str) -> None:
    """Refuses a target that this fleet does not have.

    Raises:
        UsageError: TARGET_NOT_FOUND.
    """
    if target == FOLLOWER:
        found = sum(is_synchronizer(name) for name in names) > 1
    elif target == LEADER:
        found = any(is_synchronizer(name) for name in names)
    elif target == DONOR:
        found = sum(is_learner(name) for name in names) > 1
    else:
        found = bool(_of_role(target, names)) or target in names
    if not found:
        raise UsageError(
            Reason.TARGET_NOT_FOUND,
            f"{where}: this fleet has no {target}; it has {', '.join(sorted(names)) or 'none'}",
        )


def _of_role(target: str, names: Collection[str]) -> list[str]:
    """Returns all processes of the target's role, in order; empty if it names no role."""
    role = target.rpartition(" ")[2]
    if role == LEARNER:
        return sorted(filter(is_learner, names), key=_by_number)
    return sorted(filter(is_synchronizer, names)) if role == "synchronizer" else []


def _by_number(name: str) -> tuple[int, str]:
    number = name.rpartition("-")[2]
    return (int(number) if number.isdigit() else 0, name)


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
    if target.startswith("every "):
        return tuple(_of_role(target, names))
    return _one_of(_of_role(target, names), pick) if target.startswith("random ") else ()


def resolve_groups(
    groups: Sequence[Sequence[str]], names: Collection[str], leader: str | None, pick: float
) -> tuple[tuple[str, ...], ...]:
    """Resolves a fault's groups to disjoint process names, leaving out ``rest``.

    If one target of a group has no match, the whole group is empty. A partial group would be a
    smaller fault than planned.

    Args:
        groups: targets, each checked by `check_target`.
        names: see `resolve_target`.
        leader: see `resolve_target`.
        pick: see `resolve_target`.
    """
    found: list[dict[int, tuple[str, ...]]] = [{} for _ in groups]
    taken: set[str] = set()
    places = [(g, i) for g, group in enumerate(groups) for i, x in enumerate(group) if x != REST]
    # Resolve named targets first, then random ones, then whole roles from the remaining processes.
    for g, i in sorted(places, key=lambda place: _breadth(groups[place[0]][place[1]])):
        target = groups[g][i]
        free = set(names) - taken if _breadth(target) else names
        chosen = tuple(x for x in resolve_target(target, free, leader, pick) if x not in taken)
        found[g][i] = chosen
        taken.update(chosen)
    return tuple(
        tuple(name for i in sorted(members) for name in members[i]) if all(members.values()) else ()
        for members in found
    )


def _breadth(target: str) -> int:
    """Ranks a target: 0 for a named process, 1 for a random one, 2 for a whole role."""
    how = target.partition(" ")[0]
    return _HOWS.index(how) + 1 if how in _HOWS else 0


def _one_of(names: Sequence[str], pick: float) -> tuple[str, ...]:
    return (names[int(pick * len(names))],) if names else ()
