"""Which run and history a saved state belongs to, and whether a peer's state should replace it."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass

from decoupled_diloco.values.versions import Version


@dataclass(frozen=True, slots=True, kw_only=True)
class Origin:
    """The identity and history of a run. All of it is empty for releases before 0.3.0.

    Attributes:
        run_uid: the run's unique id.
        restored_snapshot: name of the snapshot that was restored last, if any.
        restored_term: the term that began with that restore.
    """

    run_uid: str = ""
    restored_snapshot: str = ""
    restored_term: int = 0

    def is_foreign_to(self, run: Origin) -> bool:
        """Whether a state of this origin is known to belong to another run."""
        return self.run_uid not in ("", run.run_uid)

    def is_discarded_by(self, run: Origin) -> bool:
        """Whether the run was restored from a snapshot after a state of this origin was saved."""
        ours = (self.restored_snapshot, self.restored_term)
        return bool(run.restored_snapshot) and ours != (run.restored_snapshot, run.restored_term)


@dataclass(frozen=True, slots=True, kw_only=True)
class Fallback:
    """A restored checkpoint whose optimizer state a peer may still improve on.

    Attributes:
        versions: the checkpoint's version of each fragment.
        fresh_at: the global step at which its optimizer state was last fresh.
        is_own: False if another learner wrote it.
    """

    versions: Mapping[int, Version]
    fresh_at: int
    is_own: bool

    def is_current(self, published: Mapping[int, Version]) -> bool:
        """Whether this learner saved it less than one full synchronization ago."""
        return self.is_own and any(published.get(p) == x for p, x in self.versions.items())

    def is_better_than(self, *, fresh_at: int, global_step: int) -> bool:
        """Whether it was trained over more global steps than a peer's state.

        After a restart of the whole fleet, the first peer to train may have started fresh.
        """
        saved_at = max(version.global_step for version in self.versions.values())
        return saved_at - self.fresh_at > global_step - fresh_at
