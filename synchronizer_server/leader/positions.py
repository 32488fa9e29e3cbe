"""Keeps the position of each data shard, for the next process that trains on it.

Positions arrive with every report. They are stored and replicated once per full sync, and when a
learner's stream ends. A stored position may therefore be older than the local step in the round
record, and the learner then skips the batches of the steps in between.
"""

import asyncio
import logging
from functools import partial

from decoupled_diloco.errors import DilocoError
from decoupled_diloco.protocol import MAX_LOADER_RECORD_BYTES
from decoupled_diloco.telemetry.logs import ChangeLogger
from decoupled_diloco.v1 import synchronizer_pb2 as pb
from synchronizer_server.leader.term import LeaderTerm
from synchronizer_server.store.positions import Positions, ShardPosition

logger = logging.getLogger(__name__)


class DataPositions:
    """The newest position by data shard."""

    def __init__(self, term: LeaderTerm) -> None:
        self._term = term
        self._shards: dict[int, ShardPosition] = {}
        self._has_changed = False
        self._is_due = False
        self._saving: asyncio.Task[object] | None = None
        self._log = ChangeLogger(logger)

    def load(self, restored_term: int) -> None:
        """Reads the store; blocks. Damage does not stop the run, since learners send theirs again.

        Args:
            restored_term: the term of the last restore. If the snapshot had no positions, the store
                still holds those of the discarded rounds.
        """
        try:
            stored = self._term.store.read_positions()
        except DilocoError as error:
            logger.error("%s; until then, data resumes from checkpoints or by count", error.message)
            return
        if stored is not None and stored.term >= restored_term:
            self._shards = dict(stored.shards)
            self._has_changed = True  # A new standby lacks them.

    def keep(self, learner_id: str, record: pb.LoaderRecord) -> None:
        """Keeps the position in a report. If it omits ``starts``, the previous value stays."""
        if (learner := self._term.state.roster.find(learner_id)) is None:
            return
        before = self._shards.pop(learner.shard, None)
        starts = record.starts or (before.starts if before else b"")
        if starts and len(starts) + len(record.places) <= MAX_LOADER_RECORD_BYTES:
            local_step = min(record.local_step, learner.local_step)
            self._shards[learner.shard] = ShardPosition(local_step, starts, record.places)
        self._has_changed = True

    def record_of(self, shard: int) -> pb.LoaderRecord | None:
        """Returns a shard's record for the response to a join, if it has one."""
        position = self._shards.get(shard)
        return None if position is None else pb.LoaderRecord(**position._asdict())

    def record_of_peer(self) -> pb.LoaderRecord | None:
        """Returns the newest record without its step, from which a new learner takes its rate."""
        newest = next(reversed(self._shards.values()), None)
        return newest and pb.LoaderRecord(starts=newest.starts, places=newest.places)

    def current(self) -> Positions:
        """Returns a copy of all positions."""
        return Positions(self._term.state.term, dict(self._shards))

    def save_soon(self) -> None:
        """Stores and replicates the positions in the background, if they have changed."""
        self._is_due = self._has_changed
        if self._is_due and (self._saving is None or self._saving.done()):
            self._saving = self._term.spawn(self._save())

    async def flush(self, timeout_s: float) -> None:
        """Like `save_soon`, but waits for the store."""
        self.save_soon()
        if self._saving is not None:
            await asyncio.wait([self._saving], timeout=timeout_s)

    async def _save(self) -> None:
        while self._is_due:
            self._is_due = self._has_changed = False
            positions = self.current()
            if self._term.replicas is not None:
                self._term.replicas.leader.send_file(positions)
            write = partial(self._term.store.keep_positions, positions)
            try:
                await self._term.store_runner.submit(write)
            except DilocoError as error:
                self._has_changed = True
                message = f"the data positions could not be stored yet: {error.message}"
                self._log.log("positions", str(error.reason), message, level=logging.WARNING)
            else:
                self._log.forget("positions")
