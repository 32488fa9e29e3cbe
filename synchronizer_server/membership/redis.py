"""Membership in Redis, which outlives the synchronizer and is readable by a standby."""

from collections.abc import Mapping, Sequence

from decoupled_diloco.values.versions import Incarnation
from synchronizer_server.membership import scripts
from synchronizer_server.membership.base import (
    Member,
    Membership,
    MembershipState,
    check_quorum,
    stale_grant,
    stale_term,
)
from synchronizer_server.membership.redis_client import RedisClient


class RedisMembership(Membership):
    """A ``Membership`` in Redis.

    Args:
        client: the process's shared Redis client; ``aclose`` closes it.
    """

    def __init__(self, client: RedisClient) -> None:
        self._client = client
        names = ("incarnations", "heartbeats", "term", "quorum", "seeded", "drained")
        self._keys = [client.key(name) for name in names]

    async def grant_incarnation(self, learner_id: str, proposed: Incarnation) -> Incarnation:
        """See ``Membership.grant_incarnation``."""
        subject = f"an incarnation of {learner_id}"
        answer = await self._fenced(
            scripts.GRANT, proposed.term, [learner_id, proposed.number], subject
        )
        known = self._client.incarnation(answer)
        if known.term > proposed.term:
            raise stale_grant(learner_id, proposed.term, known)
        return known

    async def heartbeat(self, batch: Mapping[str, Incarnation], term: int) -> None:
        """See ``Membership.heartbeat``."""
        if not batch:
            return
        args = [arg for name, x in batch.items() for arg in (name, x.term, x.number)]
        await self._fenced(scripts.HEARTBEAT, term, args, f"heartbeats of {len(batch)} learners")

    async def expire(self, older_than_s: float, term: int) -> list[Member]:
        """See ``Membership.expire``."""
        age_us = round(older_than_s * 1e6)
        return self._listed(await self._fenced(scripts.EXPIRE, term, [age_us], "an expiry"))

    async def remove(self, learner_id: str, incarnation: Incarnation, term: int) -> bool:
        """See ``Membership.remove``."""
        args = [learner_id, str(incarnation)]
        return bool(await self._fenced(scripts.REMOVE, term, args, f"the removal of {learner_id}"))

    async def mark_drained(self, learner_id: str, number: int, term: int) -> None:
        """See ``Membership.mark_drained``."""
        subject = f"the drain of {learner_id}"
        await self._fenced(scripts.MARK_DRAINED, term, [learner_id, number], subject)

    async def set_quorum(self, quorum: int, term: int) -> None:
        """See ``Membership.set_quorum``."""
        check_quorum(quorum)
        await self._fenced(scripts.SET_QUORUM, term, [quorum], f"quorum {quorum}")

    async def mark_seeded(self, term: int) -> bool:
        """See ``Membership.mark_seeded``."""
        return bool(await self._fenced(scripts.MARK_SEEDED, term, [], "the seed"))

    async def is_seeded(self) -> bool:
        """See ``Membership.is_seeded``."""
        return self._seeded(await self._client.get("seeded"))

    async def read_back(self) -> MembershipState:
        """See ``Membership.read_back``."""
        answer = await self._client.run(scripts.READ_BACK, self._keys)
        if not isinstance(answer, list) or len(answer) != 4:
            raise self._client.malformed("heartbeats", answer)
        quorum, seeded, members, drains = answer
        return MembershipState(
            members=tuple(self._listed(members)),
            quorum=None if quorum is None else self._client.number("quorum", quorum, at_least=1),
            seeded=self._seeded(seeded),
            drained=self._drained(drains),
        )

    async def aclose(self) -> None:
        """See ``Membership.aclose``."""
        await self._client.aclose()

    async def _fenced(
        self, script: str, term: int, args: Sequence[str | int], subject: str
    ) -> object:
        """Runs a script that writes on behalf of ``term``, and returns its result.

        Raises:
            DilocoError: ``STALE_TERM``.
        """
        replicated = script in {scripts.SET_QUORUM, scripts.MARK_DRAINED}
        answer = await self._client.run(script, self._keys, term, *args, replicated=replicated)
        if not isinstance(answer, list) or len(answer) != 2:
            raise self._client.malformed("value", answer)
        if answer[0] != 1:
            raise stale_term(subject, term, self._client.term("term", answer[1]))
        return answer[1]

    def _seeded(self, value: object) -> bool:
        return value is not None and self._client.term("seeded", value) > 0

    def _drained(self, answer: object) -> dict[str, Incarnation]:
        client = self._client
        if not isinstance(answer, list) or not all(isinstance(x, bytes) for x in answer):
            raise client.malformed("drained", answer)
        parts = (x.partition(b" ") for x in answer)
        marks = ((client.text("drained", name), client.incarnation(x)) for x, _, name in parts)
        return dict(sorted(marks))

    def _listed(self, answer: object) -> list[Member]:
        client = self._client
        if not isinstance(answer, list) or len(answer) % 3:
            raise client.malformed("heartbeats", answer)
        return [
            Member(
                learner_id=client.text("heartbeats", answer[i]),
                incarnation=client.incarnation(answer[i + 1]),
                age_s=client.number("heartbeats", answer[i + 2]) / 1e6,
            )
            for i in range(0, len(answer), 3)
        ]
