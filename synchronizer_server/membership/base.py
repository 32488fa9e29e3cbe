"""The interface between the synchronizer and its membership store."""

from collections.abc import Mapping
from dataclasses import dataclass, field

from decoupled_diloco.errors import DilocoError, Reason, invalid
from decoupled_diloco.values.versions import Incarnation


@dataclass(frozen=True, slots=True, kw_only=True)
class Member:
    """A learner that is alive, or was recently.

    Attributes:
        incarnation: its latest incarnation.
        age_s: seconds since its last heartbeat, by the membership's own clock.
    """

    learner_id: str
    incarnation: Incarnation
    age_s: float


@dataclass(frozen=True, slots=True, kw_only=True)
class MembershipState:
    """The state that a new leader reads before the first learner rejoins.

    Attributes:
        members: all members, oldest heartbeat first.
        quorum: K as an operator last set it; None if it was never set.
        seeded: whether the run was ever marked as seeded.
        drained: the newest mark of each learner that was ever drained; see `mark_drained`.
    """

    members: tuple[Member, ...]
    quorum: int | None
    seeded: bool
    drained: Mapping[str, Incarnation] = field(default_factory=dict)


class Membership:
    """Members, incarnations, quorum, drains and the seeded mark of one group of one run.

    The synchronizer forwards the learners' heartbeats; learners never connect to this store. Every
    call is one round trip and may raise ``DilocoError``: ``MEMBERSHIP_UNAVAILABLE`` if the store
    does not answer (retry later), or ``MALFORMED`` if it holds invalid data.

    Every write names its ``term``. If the lease store knows a higher term, the call writes nothing
    and raises ``STALE_TERM``. If it knows none, because there is no lease or it was emptied, any
    term may write.

    This class itself is the membership of a synchronizer without Redis, and keeps nothing. Such a
    process leads a single term, and its successor knows only what the round records hold.
    """

    async def grant_incarnation(self, learner_id: str, proposed: Incarnation) -> Incarnation:
        """Records the incarnation that the leader proposes, and counts it as a heartbeat.

        Only the proposed value is ever stored. A late or repeated call therefore cannot create an
        unused incarnation, which would make the next leader fence a healthy learner.

        Args:
            learner_id: the learner.
            proposed: the new incarnation, in the granting leader's term.

        Returns:
            ``proposed`` if it was recorded, now or earlier. Otherwise nothing is written, and the
            result is the stored incarnation with the same or a higher number. The caller then
            proposes a higher one.

        Raises:
            DilocoError: ``STALE_TERM``, also when a later term has granted one already.
        """
        return proposed

    async def heartbeat(self, batch: Mapping[str, Incarnation], term: int) -> None:
        """Marks learners as alive now.

        An unknown incarnation is recorded, which refills an emptied store. One older than the
        stored incarnation is ignored. An empty batch makes no call.
        """

    async def expire(self, older_than_s: float, term: int) -> list[Member]:
        """Removes the members whose last heartbeat is more than ``older_than_s`` seconds old.

        Their incarnations stay recorded, and a heartbeat makes them members again.

        Returns:
            The removed members, oldest heartbeat first.
        """
        return []

    async def remove(self, learner_id: str, incarnation: Incarnation, term: int) -> bool:
        """Removes a member if that incarnation is its latest; returns whether it did.

        The incarnation stays recorded, so its number is never granted again.
        """
        return False

    async def mark_drained(self, learner_id: str, number: int, term: int) -> None:
        """Records that this incarnation number was drained in this term, before a round does."""

    async def set_quorum(self, quorum: int, term: int) -> None:
        """Sets K.

        Raises:
            UsageError: ``CONFIG_INVALID`` when it is below 1.
        """
        check_quorum(quorum)

    async def mark_seeded(self, term: int) -> bool:
        """Marks the run as seeded; True for the first caller only."""
        return False

    async def is_seeded(self) -> bool:
        """Returns whether the run was ever marked as seeded."""
        return False

    async def read_back(self) -> MembershipState:
        """Returns, atomically, the state that a new leader needs."""
        return MembershipState(members=(), quorum=None, seeded=False)

    async def aclose(self) -> None:
        """Closes any connections. Calling it again does nothing."""


def check_quorum(quorum: int) -> None:
    """Refuses a K below 1.

    Raises:
        UsageError: ``CONFIG_INVALID``.
    """
    if quorum < 1:
        raise invalid(f"quorum is {quorum}; it must be at least 1")


def stale_term(subject: str, term: int, known: int) -> DilocoError:
    """Returns the error for a write by a leader whose term is over."""
    return DilocoError(
        Reason.STALE_TERM,
        f"{subject} of term {term}: term {known} has already begun; term {term} is over",
        term=term,
        known_term=known,
    )


def stale_grant(learner_id: str, term: int, known: Incarnation) -> DilocoError:
    """Returns the error for a grant by a leader whose term is over."""
    return DilocoError(
        Reason.STALE_TERM,
        f"learner {learner_id!r} has incarnation {known} of a later term; term {term} is over",
        learner=learner_id,
        term=term,
    )
