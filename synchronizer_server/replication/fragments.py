"""The standby's interface to the tensors of its run, wherever they are held."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Sequence
from functools import partial
from typing import Protocol

from decoupled_diloco.layout import Layout
from synchronizer_server.core.records import RoundRecord
from synchronizer_server.runner import Runner
from synchronizer_server.store.base import RunDescription
from synchronizer_server.store.snapshots import DiskSnapshots


class Stored(Protocol):
    """The current content of a standby's store; None for what it lacks."""

    description: RunDescription | None
    layout: Layout | None
    record: RoundRecord | None


class StandbyFragments:
    """Holds a standby's fragments in its store. `ShardedStandbyFragments` holds them in shards.

    A record from the leader goes through `fetch`, is stored, and is acknowledged after `commit`.

    Attributes:
        num_shards: the number of shards, which must be the leader's; 0 for none.
    """

    num_shards = 0

    async def serve(self, stored: Stored, follow: Callable[[], Awaitable[None]]) -> None:
        """Runs ``follow`` whenever the fragments are in reach, as a store always is.

        The other methods may be called only from ``follow``.

        Raises:
            DilocoError: an error of ``follow`` that waiting does not cure.
        """
        await follow()

    def describe(self, description: RunDescription, layout: Layout, sources: Sequence[str]) -> None:
        """Sets the run, and the addresses of the leader's shards. A store needs neither."""

    async def rescue(self, snapshots: DiskSnapshots, record: RoundRecord, runner: Runner) -> None:
        """Completes the rescue of the standby's newest record, before `fetch` replaces it."""
        await runner.submit(partial(snapshots.end_rescue, record))

    async def fetch(self, record: RoundRecord, on_progress: Callable[[int], None]) -> None:
        """Gets the fragments that the replication stream does not carry, and reports their bytes.

        Raises:
            DilocoError: STALE_BASE if the leader has moved on; a shard has failed.
        """

    async def commit(self, record: RoundRecord) -> None:
        """Notes that the store has a record, so that shards may drop earlier versions."""
