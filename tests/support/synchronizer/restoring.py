"""Restores a store that is already open, such as one on a volume in memory."""

from synchronizer_server.node.restore import RestoreResult, _newest_in, _plan, _restore
from synchronizer_server.store.disk import DiskStore


def restore_snapshot(
    store: DiskStore, choice: str, *, term: int = 0, skip_data: str | None = None
) -> RestoreResult:
    """The steps of `restore_stores` for one store. ``term`` is a lower bound for the new term."""
    manifest, term = _plan(store.snapshots.complete(), choice, max(term - 1, store.highest_term()))
    newest = _newest_in(store, manifest)
    return _restore(store, manifest, term, skip_data, newest, own=newest.cut)
