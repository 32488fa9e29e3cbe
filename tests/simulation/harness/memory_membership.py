"""Membership in memory, which stands in for Redis."""

import time
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field

from decoupled_diloco.values.versions import Incarnation
from synchronizer_server.membership.base import (
    Member,
    Membership,
    MembershipState,
    check_quorum,
    stale_grant,
    stale_term,
)


@dataclass(slots=True)
class MembershipData:
    """What Redis would hold of a run's membership.

    Attributes:
        clock: monotonic seconds.
        term: highest term that was granted a lease; 0 if none was.
        incarnations: the latest incarnation of every learner.
        last_seen: time of each member's last heartbeat.
        drained: term and incarnation number of each learner's last drain.
        quorum: K as last set.
        seeded_term: term that seeded the run.
    """

    clock: Callable[[], float] = time.monotonic
    term: int = 0
    incarnations: dict[str, Incarnation] = field(default_factory=dict)
    last_seen: dict[str, float] = field(default_factory=dict)
    drained: dict[str, Incarnation] = field(default_factory=dict)
    quorum: int | None = None
    seeded_term: int | None = None

    def check_term(self, subject: str, term: int) -> None:
        """Refuses a write for a term that is over.

        Raises:
            DilocoError: ``STALE_TERM``.
        """
        if term < self.term:
            raise stale_term(subject, term, self.term)


class MemoryMembership(Membership):
    """A ``Membership`` that answers as `RedisMembership` does.

    Args:
        clock: monotonic seconds.
        server: state shared by several synchronizers, with its own clock; None for a single one.
    """

    def __init__(
        self,
        clock: Callable[[], float] = time.monotonic,
        *,
        server: MembershipData | None = None,
    ) -> None:
        self.server = server or MembershipData(clock)

    async def grant_incarnation(self, learner_id: str, proposed: Incarnation) -> Incarnation:
        """See ``Membership.grant_incarnation``."""
        server = self.server
        server.check_term(f"an incarnation of {learner_id}", proposed.term)
        known = server.incarnations.get(learner_id, Incarnation(0, 0))
        if known.term > proposed.term:
            raise stale_grant(learner_id, proposed.term, known)
        if known.number >= proposed.number and known != proposed:
            return known
        server.incarnations[learner_id] = proposed
        server.last_seen[learner_id] = server.clock()
        return proposed

    async def heartbeat(self, batch: Mapping[str, Incarnation], term: int) -> None:
        """See ``Membership.heartbeat``."""
        if not batch:
            return
        server = self.server
        server.check_term(f"heartbeats of {len(batch)} learners", term)
        now = server.clock()
        for learner_id, incarnation in batch.items():
            if incarnation >= server.incarnations.get(learner_id, incarnation):
                server.incarnations[learner_id] = incarnation
                server.last_seen[learner_id] = now

    async def expire(self, older_than_s: float, term: int) -> list[Member]:
        """See ``Membership.expire``."""
        server = self.server
        server.check_term("an expiry", term)
        silent = _members(server, older_than_s)
        for member in silent:
            del server.last_seen[member.learner_id]
        return silent

    async def remove(self, learner_id: str, incarnation: Incarnation, term: int) -> bool:
        """See ``Membership.remove``."""
        server = self.server
        server.check_term(f"the removal of {learner_id}", term)
        if server.incarnations.get(learner_id) != incarnation:
            return False
        return server.last_seen.pop(learner_id, None) is not None

    async def mark_drained(self, learner_id: str, number: int, term: int) -> None:
        """See ``Membership.mark_drained``."""
        self.server.check_term(f"the drain of {learner_id}", term)
        mark = Incarnation(term, number)
        self.server.drained[learner_id] = max(mark, self.server.drained.get(learner_id, mark))

    async def set_quorum(self, quorum: int, term: int) -> None:
        """See ``Membership.set_quorum``."""
        check_quorum(quorum)
        self.server.check_term(f"quorum {quorum}", term)
        self.server.quorum = quorum

    async def mark_seeded(self, term: int) -> bool:
        """See ``Membership.mark_seeded``."""
        server = self.server
        server.check_term("the seed", term)
        if server.seeded_term is not None:
            return False
        server.seeded_term = term
        return True

    async def is_seeded(self) -> bool:
        """See ``Membership.is_seeded``."""
        return self.server.seeded_term is not None

    async def read_back(self) -> MembershipState:
        """See ``Membership.read_back``."""
        server = self.server
        return MembershipState(
            members=tuple(_members(server)),
            quorum=server.quorum,
            seeded=server.seeded_term is not None,
            drained=dict(server.drained),
        )

    async def aclose(self) -> None:
        """See ``Membership.aclose``."""


def _members(server: MembershipData, older_than_s: float = -1.0) -> list[Member]:
    now = server.clock()
    seen = [
        (name, at) for name, at in server.last_seen.items() if max(0.0, now - at) > older_than_s
    ]
    seen.sort(key=lambda item: (item[1], item[0].encode()))
    return [
        Member(
            learner_id=learner_id,
            incarnation=server.incarnations[learner_id],
            age_s=max(0.0, now - at),
        )
        for learner_id, at in seen
    ]
