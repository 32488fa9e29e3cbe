"""Decides which learners may resume their data leases after a snapshot restore."""

from __future__ import annotations

from collections.abc import Mapping

from decoupled_diloco.values.versions import Incarnation
from synchronizer_server.core.data.records import WentBack


class Returning:
    """Tracks the learners of a restored snapshot until each has rejoined.

    A restore abandons all later history. A process that kept running past the cut has trained on
    samples that are now leased again, so it must not claim them.

    Args:
        went_back: the most recent restore; None if there was none.
    """

    def __init__(self, went_back: WentBack | None) -> None:
        self._went_back = went_back
        self._awaited = dict(went_back.awaited) if went_back is not None else {}

    @property
    def awaited(self) -> tuple[str, ...]:
        """Ids of the snapshot's learners that have not rejoined yet."""
        return tuple(self._awaited)

    @property
    def record(self) -> WentBack | None:
        """The current state, for a round record."""
        if self._went_back is None:
            return None
        before = self._went_back
        return WentBack(snapshot=before.snapshot, term=before.term, awaited=dict(self._awaited))

    def begin(self, snapshot: str, term: int, participants: Mapping[str, Incarnation]) -> None:
        """Starts awaiting the learners of a restored snapshot."""
        self._awaited = dict(participants)
        self._went_back = WentBack(snapshot=snapshot, term=term, awaited={})

    def settled(self, learner_id: str) -> None:
        """Stops awaiting a learner that has rejoined or lost its leases."""
        self._awaited.pop(learner_id, None)

    def over(self) -> None:
        """Stops awaiting all learners, at the end of the claim period."""
        self._awaited.clear()

    def why_not(self, learner_id: str, previous: Incarnation, snapshot: str) -> str | None:
        """Returns why a restore prevents a process from keeping its leases, or None.

        Args:
            learner_id: its id.
            previous: the incarnation in which it held them.
            snapshot: the snapshot that it resumes from; empty for none.
        """
        went_back = self._went_back
        if not snapshot:
            if went_back is None or previous.term >= went_back.term:
                return None
            return f"the run was restored to snapshot {went_back.snapshot}"
        if went_back is None or went_back.snapshot != snapshot:
            return f"the run was not restored to snapshot {snapshot}"
        if self._awaited.get(learner_id) != previous:
            return f"its checkpoint of snapshot {snapshot} is too late or was already used"
        return None
