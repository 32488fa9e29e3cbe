"""Applies the ``durability`` setting to a synchronizer with shards.

With ``disk``, every file is synced as it is written. Otherwise the record and the shards' log
entries are synced together, every few rounds. Shards remove old files only then, so a power cut
always leaves a recent record whose versions all of them hold.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from dataclasses import dataclass

from synchronizer_server.store.range_log import MAX_UNSYNCED_ROUNDS


@dataclass(frozen=True, slots=True, kw_only=True)
class DeferredSync:
    """A durability other than ``disk``.

    Attributes:
        needs_standby: whether a round is synced unless a standby has acknowledged it.
        sync_record: syncs the newest record of the synchronizer's store, or raises DilocoError.
    """

    needs_standby: bool
    sync_record: Callable[[], Awaitable[None]]

    def is_due(self, num_unsynced: int, *, lacks_standby: bool) -> bool:
        """Whether to sync the round that follows ``num_unsynced`` rounds without a sync."""
        return num_unsynced >= MAX_UNSYNCED_ROUNDS or (self.needs_standby and lacks_standby)
