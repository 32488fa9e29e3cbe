"""Which run and history a saved state belongs to."""

from dataclasses import dataclass


@dataclass(frozen=True, slots=True, kw_only=True)
class Origin:
    """The identity and history of a run. All of it is empty if the leader reports none.

    Attributes:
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
