"""Versions of the protocol: who speaks which, and which one two peers speak with each other.

Every process speaks the newest version it knows and the one before, so a fleet is upgraded process
by process, in any order. A peer says the oldest and the newest version it speaks; both sides take
the newest that both speak; who answers says which one that is. Peers further apart are refused.

Version 1 was spoken alone: a peer of it says one number, and accepts no other. That number is
always the oldest version of a range, so that it accepts a peer that speaks 1 to 2.

What came with each version:

- 1: the first that was released.
- 2: versions are negotiated (Join, GetRun, Replicate). A standby takes a leader's settings that it
  does not know for those of a newer version, and no longer for a conflict. The setting
  `error_feedback`; a learner of version 1 pushes without. Payloads may be checked by XXH3-128.
  Blockwise codecs and `auto`; a learner of version 1 refuses a run that uses them. The setting
  `outer_optimizer`; a standby of version 1 refuses a run that sets it.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import Final

from decoupled_diloco.errors import DilocoError, Reason

PROTOCOL_VERSION: Final = 2
"""The newest version that is spoken here; the one before is spoken, too."""

UNNEGOTIATED: Final = 1
"""The version of a peer that says none where versions are negotiated."""


@dataclass(frozen=True, slots=True)
class Spoken:
    """The versions that a peer speaks, without gaps.

    Attributes:
        oldest: the oldest of them; on the wire `protocol_version`.
        newest: the newest of them.
    """

    oldest: int
    newest: int

    @property
    def newest_on_wire(self) -> int:
        """`newest_protocol_version`: who speaks one version alone says no more than that one."""
        return self.newest if self.newest > self.oldest else 0

    def __str__(self) -> str:
        if self.oldest == self.newest:
            return f"protocol {self.newest}"
        return f"protocol {self.oldest} to {self.newest}"


def ours() -> Spoken:
    """What this process speaks."""
    return Spoken(max(PROTOCOL_VERSION - 1, 1), PROTOCOL_VERSION)


def spoken_from(oldest: int, newest: int, *, unsaid: int = 0) -> Spoken:
    """Reads what a peer says of itself.

    Args:
        oldest: its `protocol_version`.
        newest: its `newest_protocol_version`; 0 where it speaks one alone.
        unsaid: the version of a peer that says none; 0 where every peer says one.

    Raises:
        DilocoError: MALFORMED where the newest is below the oldest.
    """
    oldest = oldest or unsaid
    if newest and newest < oldest:
        raise DilocoError(
            Reason.MALFORMED,
            f"a peer speaks protocol {oldest} to {newest}: the newest is below the oldest",
        )
    return Spoken(oldest, newest or oldest)


def agreed(mine: Spoken, theirs: Spoken) -> int | None:
    """The newest version that both speak; None where there is none."""
    newest = min(mine.newest, theirs.newest)
    return newest if newest >= max(mine.oldest, theirs.oldest) else None


def agree(theirs: Spoken, *, us: str, them: str, mine: Spoken | None = None) -> int:
    """Returns the version to speak with a peer from now on.

    Args:
        theirs: what it speaks.
        us: who we are, for people: the synchronizer.
        them: who it is: the learner.
        mine: what is spoken here.

    Raises:
        DilocoError: PROTOCOL_MISMATCH, with both ranges and which side to upgrade first.
    """
    mine = mine or ours()
    version = agreed(mine, theirs)
    if version is None:
        behind = them if theirs.newest < mine.newest else us
        raise DilocoError(
            Reason.PROTOCOL_MISMATCH,
            f"{them} speaks {theirs}, {us} {mine}: too far apart; upgrade {behind} first, one "
            "version after the other",
        )
    return version


def answered(version: int, *, us: str, them: str) -> int:
    """Returns the version that a peer has chosen.

    Args:
        version: as it says it; 0 from one that negotiates none.
        us: who we are, for people.
        them: who it is.

    Raises:
        DilocoError: PROTOCOL_MISMATCH where it is none that is spoken here.
    """
    chosen = version or UNNEGOTIATED
    return agree(Spoken(chosen, chosen), us=us, them=them)
