"""Tracks which snapshot a learner must capture, from vector clocks alone (paper appendix E.2)."""

from collections.abc import Mapping

from decoupled_diloco.values.versions import Version


class SnapshotMarks:
    """The snapshot markers that a learner has received, captured and written. Not thread-safe.

    A cut is a global step of the current term. The first clock that carries a newer cut is the
    marker. The learner captures its checkpoint at the next step boundary, before it applies any
    update after the cut.

    A restore or a failover may have discarded rounds that the model still holds. The capture
    therefore waits until the leader has confirmed or replaced every version of an earlier term, or
    until an update after the cut arrives.

    Attributes:
        term: the term of the cuts.
        due: the cut to record at the next boundary; 0 for none.
        recorded: the newest cut whose checkpoint is written. The learner's clocks carry it.
    """

    def __init__(self) -> None:
        self.term = self.due = self.recorded = self._last_seen = 0
        self._confirmed: set[tuple[int, Version]] = set()

    def joined(self, term: int, cut: int) -> None:
        """Handles a join. A snapshot that started earlier does not wait for this learner.

        A new term abandons any pending snapshot of the previous term.
        """
        if term != self.term:
            self.term = term
            self._last_seen = 0
            self.due = 0
            self.recorded = 0
            self._confirmed.clear()
        self._last_seen = max(self._last_seen, cut)

    def observe(self, term: int, cut: int) -> None:
        """Records a cut from the synchronizer's clock or from a snapshot notice."""
        if term == self.term and cut > self._last_seen:
            self._last_seen = self.due = cut

    def over(self, cut: int) -> None:
        """Ends a snapshot. A checkpoint that has not been captured is no longer needed."""
        self._last_seen = max(self._last_seen, cut)
        if self.due <= cut:
            self.due = 0

    def confirm(self, versions: Mapping[int, Version]) -> None:
        """Records versions, by fragment, that this term's leader has sent or found up to date."""
        self._confirmed |= self._of_other_terms(versions)

    def are_confirmed(self, versions: Mapping[int, Version]) -> bool:
        """Whether all these versions, by fragment, are known to be in this term's history."""
        return self._of_other_terms(versions) <= self._confirmed

    def _of_other_terms(self, versions: Mapping[int, Version]) -> set[tuple[int, Version]]:
        return {(p, version) for p, version in versions.items() if version.term != self.term}

    def is_beyond(self, version: Version) -> bool:
        """Whether an update of this version is above the cut that is due."""
        return self.due > 0 and (version.term, version.global_step) > (self.term, self.due)

    def applied(self, version: Version) -> None:
        """Abandons the due cut if an update beyond it was written into the model."""
        if self.is_beyond(version):
            self.due = 0

    def captured(self) -> None:
        """Records that the due checkpoint was captured or abandoned."""
        self.due = 0

    def written(self, term: int, cut: int) -> None:
        """Records that a checkpoint is on disk."""
        if term == self.term:
            self.recorded = max(self.recorded, cut)
