"""Tracks which snapshot a learner must capture, from vector clocks alone (paper appendix E.2)."""

from __future__ import annotations

from decoupled_diloco.values.versions import Version


class SnapshotMarks:
    """The snapshot markers that a learner has received, captured and written. Not thread-safe.

    A cut is a global step of the current term. The first clock that carries a newer cut is the
    marker. The learner captures its checkpoint at the next step boundary, before it applies any
    update after the cut.
    """

    def __init__(self) -> None:
        self._term = 0
        self._last_seen = 0
        self._due = 0
        self._recorded = 0

    @property
    def due(self) -> int:
        """The cut to record at the next boundary; 0 for none."""
        return self._due

    @property
    def recorded(self) -> int:
        """The newest cut whose checkpoint is written. The learner's clocks carry it."""
        return self._recorded

    @property
    def term(self) -> int:
        """Term of the cuts."""
        return self._term

    def joined(self, term: int, cut: int) -> None:
        """Handles a join. A snapshot that started earlier does not wait for this learner.

        A new term abandons any pending snapshot of the previous term.
        """
        if term != self._term:
            self._term, self._last_seen, self._due, self._recorded = term, 0, 0, 0
        self._last_seen = max(self._last_seen, cut)

    def observe(self, term: int, cut: int) -> None:
        """Records a cut from the synchronizer's clock or from a snapshot notice."""
        if term == self._term and cut > self._last_seen:
            self._last_seen = self._due = cut

    def over(self, cut: int) -> None:
        """Ends a snapshot. A checkpoint that has not been captured is no longer needed."""
        self._last_seen = max(self._last_seen, cut)
        if self._due <= cut:
            self._due = 0

    def is_beyond(self, version: Version) -> bool:
        """Whether an update of this version is above the cut that is due."""
        return self._due > 0 and (version.term, version.global_step) > (self._term, self._due)

    def applied(self, version: Version) -> None:
        """Abandons the due cut if an update beyond it was written into the model."""
        if self.is_beyond(version):
            self._due = 0

    def captured(self) -> None:
        """Records that the due checkpoint was captured or abandoned."""
        self._due = 0

    def written(self, term: int, cut: int) -> None:
        """Records that a checkpoint is on disk."""
        if term == self._term:
            self._recorded = max(self._recorded, cut)
