"""The standby's interface to the tensors of its run, wherever they are held."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Sequence
from typing import Protocol

from decoupled_diloco.layout import Layout
from decoupled_diloco.outer import FragmentState
from synchronizer_server.core.records import RoundRecord
from synchronizer_server.replication.staging import Transfer
from synchronizer_server.replication.warm_states import WarmStates
from synchronizer_server.store.base import RunDescription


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

        The other methods, except `hand_over`, may be called only from ``follow``.

        Raises:
            DilocoError: an error of ``follow`` that waiting does not cure.
        """
        await follow()

    def describe(self, description: RunDescription, layout: Layout, sources: Sequence[str]) -> None:
        """Sets the run, and the addresses of the leader's shards. A store needs neither."""

    async def fetch(self, transfer: Transfer, on_progress: Callable[[int], None]) -> Transfer:
        """Adds the fragments that the replication stream does not carry, and reports their bytes.

        Raises:
            DilocoError: STALE_BASE if the leader has moved on; a shard has failed.
        """
        return transfer

    async def commit(self, record: RoundRecord) -> None:
        """Notes that the store has a record, so that shards may drop earlier versions."""

    def hand_over(self, record: RoundRecord, warm: WarmStates) -> dict[int, FragmentState]:
        """Returns the states of the newest record, with which a term begins."""
        return warm.take_all(record.versions)
