"""The standby's interface to the tensors of its run, wherever they are held."""

import asyncio
import logging
from collections.abc import Awaitable, Callable, Sequence
from functools import partial
from typing import Final, Protocol

from decoupled_diloco.errors import DilocoError, Reason
from decoupled_diloco.layout import Layout
from decoupled_diloco.settings import RunSettings
from decoupled_diloco.tasks import first_of, shield
from decoupled_diloco.telemetry.logs import ChangeLogger
from synchronizer_server.core.records import RoundRecord
from synchronizer_server.runner import Runner
from synchronizer_server.shards.group import LOST, RETRY_S, Group, Shards
from synchronizer_server.shards.lateness import shard_warnings
from synchronizer_server.shards.snapshots import finish_rescue
from synchronizer_server.store.base import RunDescription
from synchronizer_server.store.run_layout import with_settled_values
from synchronizer_server.store.snapshots import DiskSnapshots

logger = logging.getLogger(__name__)

_CONNECTING: Final = "connecting to the shards"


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


class ShardedStandbyFragments(StandbyFragments):
    """The `StandbyFragments` of a synchronizer with shards.

    The shards store a version before the standby stores its record. They drop earlier versions only
    afterwards, so they can always serve the standby's newest record.

    Args:
        shards: the standby's own shards.
        on_problem: called with the reason why the shards cannot serve that record; empty if they
            can. The first call comes at once, because they are not connected yet.
    """

    _group: Group

    def __init__(
        self, shards: Shards, settings: RunSettings, on_problem: Callable[[str], None]
    ) -> None:
        self._shards = shards
        self._settings = settings
        self._on_problem = on_problem
        self.num_shards = len(shards)
        self._sources: Sequence[str] = ()
        self._changes = ChangeLogger(logger)
        self._late: set[tuple[Reason, str]] = set()
        on_problem(_CONNECTING)

    async def serve(self, stored: Stored, follow: Callable[[], Awaitable[None]]) -> None:
        """Runs ``follow`` only while all shards are connected, since a failover needs them all."""
        while True:
            try:
                async with self._shards.connect() as group:
                    self._group = group
                    group.on_lost = lambda error: self._on_problem(error.message)
                    group.lateness.on_change = self._log_laggards
                    await self._verify(stored)
                    self._changes.log("shards", "connected")
                    await first_of(follow(), shield(group.lost))
                    error = group.lost.result()
            except DilocoError as caught:
                if caught.reason is Reason.STORE_REMOVED and "shard" not in caught.details:
                    raise
                error = caught
            self._on_problem(error.message)
            self._changes.log("shards", str(error.reason), error.message)
            await asyncio.sleep(RETRY_S)

    def _log_laggards(self) -> None:
        """Logs the shards that have become slow or stalled. Only a leader has run warnings."""
        found = shard_warnings(self._shards.views)
        for reason, subject in sorted(found.keys() - self._late):
            logger.warning("%s: %s", reason, found[reason, subject])
        self._late = set(found)

    async def _verify(self, stored: Stored) -> None:
        """Loads the standby's own record. A shard that has lost it can still be refilled."""
        try:
            if stored.description is not None and stored.record is not None:
                assert stored.layout is not None, "it was loaded with the record"
                self.describe(stored.description, stored.layout, ())
                await self.commit(stored.record)
            else:
                self._group.check_unused()
                self._on_problem("")
        except DilocoError as error:
            if error.reason not in LOST:
                raise
            logger.error("this synchronizer cannot lead: %s", error)
            self._on_problem(str(error))

    def describe(self, description: RunDescription, layout: Layout, sources: Sequence[str]) -> None:
        """See `StandbyFragments`."""
        settings = with_settled_values(description, self._settings)
        self._group.describe(description, layout, settings, term=0)
        self._sources = sources

    async def rescue(self, snapshots: DiskSnapshots, record: RoundRecord, runner: Runner) -> None:
        """See `StandbyFragments`."""
        await finish_rescue(self._group, snapshots, record, runner)

    async def fetch(self, record: RoundRecord, on_progress: Callable[[int], None]) -> None:
        """Has the shards copy a record's versions from the leader's shards.

        While one of the leader's shards is unreachable, this keeps trying instead of ending the
        replication stream. The standby then stays in sync, and can take over when the leader
        notices the loss too.
        """
        self._group.on_copied = on_progress
        while True:
            try:
                await self._group.load(record.versions, self._sources)
            except DilocoError as error:
                if error.reason is not Reason.UNAVAILABLE or self._group.lost.done():
                    raise
                self._changes.log("the leader's shards", str(error.reason), error.message)
                await asyncio.sleep(RETRY_S)
            else:
                self._changes.forget("the leader's shards")
                return

    async def commit(self, record: RoundRecord) -> None:
        """See `StandbyFragments`."""
        await self._group.commit(record.versions)
        self._group.lateness.on_round(0.0)
        self._on_problem("")
