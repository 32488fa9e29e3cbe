"""The manifest of a fleet snapshot."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass

from decoupled_diloco.storage.snapshots import SnapshotName
from decoupled_diloco.values.versions import Incarnation


@dataclass(frozen=True, slots=True, kw_only=True)
class Manifest:
    """Describes a snapshot. It is written last, and marks the snapshot as complete.

    Attributes:
        name: its cut.
        run_id: the run.
        group: group of fragments.
        versions: the cut's versions, abbreviated for display. The record has them in full.
        participants: incarnation of every learner whose checkpoint it includes.
        left_out: why the other learners that were live at the cut are not in it.
        discarded_by: the lines of the run (see `line_of`) in which a restore has discarded this
            snapshot. The manifest's file never changes, so marker files next to it store this.
    """

    name: SnapshotName
    run_id: str
    group: int
    versions: tuple[str, ...]
    participants: Mapping[str, Incarnation]
    left_out: Mapping[str, str]
    discarded_by: frozenset[int] = frozenset()

    def is_discarded(self, line: int | None = None) -> bool:
        """Whether a restore in ``line`` or an earlier line discarded it; None means any line."""
        return any(line is None or other <= line for other in self.discarded_by)

    @property
    def is_final(self) -> bool:
        """Whether no learner was training at the cut, as at the end of a run."""
        return not (self.participants or self.left_out)
