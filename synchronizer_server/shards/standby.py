"""Keeps a standby's shards at the versions of its newest record."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable, Sequence

from decoupled_diloco.errors import DilocoError, Reason
from decoupled_diloco.settings import RunSettings
from decoupled_diloco.telemetry.logs import ChangeLogger
from synchronizer_server.core.records import RoundRecord
from synchronizer_server.shards.group import LOST, RETRY_S, Group
from synchronizer_server.store.base import RunDescription
from synchronizer_server.store.run_layout import layout_from

logger = logging.getLogger(__name__)


class StandbyShards:
    """A standby's connection to its shards.

    The shards store a version before the standby stores its record. They drop earlier versions only
    afterwards, so they can always serve the standby's newest record.

    Args:
        group: the connection.
        settings: settings of the run.
        on_problem: called with why the shards cannot serve that record, or with nothing.

    Attributes:
        sources: the addresses of the leader's shards.
    """

    def __init__(
        self, group: Group, settings: RunSettings, on_problem: Callable[[str], None]
    ) -> None:
        self.group = group
        self.sources: Sequence[str] = ()
        self._settings, self._on_problem = settings, on_problem
        self._changes = ChangeLogger(logger)

    def __len__(self) -> int:
        return len(self.group.links)

    def describe(self, description: RunDescription) -> None:
        """Describes the run to the shards."""
        layout = layout_from(description, self._settings)
        self.group.describe(description, layout, self._settings, term=0)

    async def verify(self, description: RunDescription | None, record: RoundRecord | None) -> None:
        """Loads the standby's own record. A shard that has lost it can still be refilled.

        Raises:
            DilocoError: a shard has failed in any other way.
        """
        try:
            if description is not None and record is not None:
                self.describe(description)
                await self.commit(record)
            else:
                self.group.check_unused()
                self._on_problem("")
        except DilocoError as error:
            if error.reason not in LOST:
                raise
            logger.error("this synchronizer cannot lead: %s", error)
            self._on_problem(str(error))

    async def copy(self, record: RoundRecord) -> None:
        """Has the shards copy a record's versions from the leader's shards.

        While one of those is unreachable, it keeps trying instead of ending the replication stream.
        The standby then stays in sync, and can take over when the leader notices the loss too.

        Raises:
            DilocoError: STALE_BASE if the leader has moved on; a shard has failed.
        """
        while True:
            try:
                await self.group.load(record.versions, self.sources)
            except DilocoError as error:
                if error.reason is not Reason.UNAVAILABLE or self.group.lost.done():
                    raise
                self._changes.log("shards", str(error.reason), error.message)
                await asyncio.sleep(RETRY_S)
            else:
                self._changes.forget("shards")
                return

    async def commit(self, record: RoundRecord) -> None:
        """Tells the shards that the standby has stored a record."""
        await self.group.commit(record.versions)
        self._on_problem("")
