"""Protocol version negotiation.

Every process supports its newest version and the one before, so a fleet can be upgraded one process
at a time, in any order. The caller sends its oldest and newest version. The responder replies with
the newest version that both support, or refuses the caller if there is none.

Changes by version:

- 1: release 0.1.0, which is no longer spoken to.
- 2: releases 0.2.0 to 0.8.0, of which only the last is spoken to; see `compat.wire`. Versions are
  negotiated (Join, GetRun, Replicate), and payloads are checked by XXH3-128.
- 3: no capability flag is read. A leader sends all settings to its standbys, and one of version 2
  ignores those that it does not know. It sends the departed learners only when they change.
"""

from dataclasses import dataclass
from typing import Final

from decoupled_diloco.errors import DilocoError, Reason

PROTOCOL_VERSION: Final = 3
"""The newest supported version. The one before it is also supported."""

FIRST_WITH_MEETINGS: Final = 3
"""The first protocol version whose leader lets a learner rest."""

FIRST_WITH_DEPARTED: Final = 3
"""The first protocol version whose standby takes a record's departed learners apart from it."""

TIMEOUTS_BETWEEN_PROBES: Final = 3
"""The most lease timeouts for which a learner without updates waits to look for another leader.

A new leader reserves the learners' data leases for longer than this.
"""


@dataclass(frozen=True, slots=True)
class ProtocolRange:
    """The contiguous range of protocol versions that a peer supports.

    Attributes:
        oldest: the oldest of them; on the wire `protocol_version`.
        newest: the newest of them; on the wire `newest_protocol_version`.
    """

    oldest: int
    newest: int

    def __str__(self) -> str:
        if self.oldest == self.newest:
            return f"protocol {self.newest}"
        return f"protocol {self.oldest} to {self.newest}"


def ours() -> ProtocolRange:
    """Returns the versions that this process supports."""
    return ProtocolRange(PROTOCOL_VERSION - 1, PROTOCOL_VERSION)


def protocol_range(oldest: int, newest: int) -> ProtocolRange:
    """Parses the version range that a peer sent.

    Args:
        oldest: its `protocol_version`.
        newest: its `newest_protocol_version`; 0 if it supports only one version.

    Raises:
        DilocoError: MALFORMED where the newest is below the oldest.
    """
    if newest and newest < oldest:
        raise DilocoError(
            Reason.MALFORMED,
            f"a peer speaks protocol {oldest} to {newest}: the newest is below the oldest",
        )
    return ProtocolRange(oldest, newest or oldest)


def agree(theirs: ProtocolRange, *, us: str, them: str) -> int:
    """Returns the newest version that both this process and a peer support.

    Args:
        theirs: the peer's versions.
        us: name of this process in error messages, such as "the synchronizer".
        them: name of the peer in error messages, such as "the learner".

    Raises:
        DilocoError: PROTOCOL_MISMATCH, with both ranges and which side to upgrade first.
    """
    mine = ours()
    version = min(mine.newest, theirs.newest)
    if version < max(mine.oldest, theirs.oldest):
        behind = them if theirs.newest < mine.newest else us
        raise DilocoError(
            Reason.PROTOCOL_MISMATCH,
            f"{them} speaks {theirs}, {us} {mine}: too far apart; upgrade {behind} first, one "
            "version at a time",
        )
    return version


def answered(version: int, *, us: str, them: str) -> int:
    """Returns the version that a peer has chosen. Raises as `agree` if it was not offered."""
    return agree(ProtocolRange(version, version), us=us, them=them)


MAX_LOADER_RECORD_BYTES: Final = 1 << 18
"""The largest record of a learner's data loaders that the leader keeps."""
