"""Keeps one consistent cut for each reader of the whole model, while the run goes on."""

import asyncio
import contextlib
import logging
from dataclasses import dataclass
from typing import Final

from decoupled_diloco.errors import DilocoError
from decoupled_diloco.rpc.wire import held_from, held_to
from decoupled_diloco.v1 import synchronizer_pb2 as pb
from decoupled_diloco.v1.types_pb2 import Clock
from decoupled_diloco.values.versions import Version
from synchronizer_server.fragments.updates import FULL_CODEC
from synchronizer_server.leader.term import LeaderTerm
from synchronizer_server.leader.yielding import Yielder

logger = logging.getLogger(__name__)

MAX_CUTS: Final = 2
"""Each costs at most 4 bytes per parameter. With two, one slow reader delays no other."""

SILENCE_S: Final = 120.0
"""Seconds without a request after which a reader loses its cut."""

_MAX_READERS: Final = 1024
_TICK_S: Final = 1.0


@dataclass(slots=True, kw_only=True)
class _Reader:
    name: str
    cut: pb.Cut
    lacking: dict[int, Version]
    yielder: Yielder
    asked_at: float


class Cuts:
    """The readers of one term. Each renews its cut before a fragment, and during a long fetch."""

    def __init__(self, term: LeaderTerm) -> None:
        self._term = term
        self._readers: dict[int, _Reader] = {}
        self._is_ticking = False

    async def lend(self, loan: pb.LendCutRequest, clock: Clock) -> pb.Cut:
        """Returns the reader's cut; it has no versions if the reader is done or must ask again."""
        held = held_from(loan.held, self._term.updates.num_fragments)
        if (reader := self._readers.get(loan.reader_id)) is None:
            return pb.Cut() if loan.ends_cut else await self._begin(loan, held, clock)
        reader.asked_at = self._term.clock()
        arrived = [p for p, version in reader.lacking.items() if held.get(p) == version]
        for fragment in arrived:
            del reader.lacking[fragment]
            num_bytes = 4 * self._term.merger.num_elements(fragment)
            self._term.totals.record_update(None, num_bytes, FULL_CODEC)
        if loan.ends_cut:
            del self._readers[loan.reader_id]
            return pb.Cut()
        if arrived:
            await reader.yielder.wait(self._term.settings.retained_updates - 1)
        return reader.cut

    async def _begin(
        self, loan: pb.LendCutRequest, held: dict[int, Version], clock: Clock
    ) -> pb.Cut:
        # No round replaces the final cut, so it costs nothing.
        others = {x.cut.clock.own_step for x in self._readers.values()} - {clock.own_step}
        if (len(others) >= MAX_CUTS and not clock.is_final) or len(self._readers) >= _MAX_READERS:
            return pb.Cut(num_readers_ahead=len(self._readers))
        self._term.fragments.check_serving()
        versions = dict(enumerate(self._term.updates.versions()))
        addresses = self._term.fragments.addresses
        reader = self._readers[loan.reader_id] = _Reader(
            name=loan.watcher_id,
            cut=pb.Cut(versions=held_to(versions), clock=clock, shard_addresses=addresses),
            lacking={p: version for p, version in versions.items() if held.get(p) != version},
            yielder=Yielder(self._term.state, self._term.clock),
            asked_at=self._term.clock(),
        )
        if not self._is_ticking:
            self._is_ticking = True
            self._term.spawn(self._tick())
        await self._keep()
        return reader.cut

    async def _tick(self) -> None:
        while self._readers:
            await asyncio.sleep(_TICK_S)
            for key, reader in list(self._readers.items()):
                if self._term.clock() > reader.asked_at + SILENCE_S:
                    logger.warning("reader %s has fallen silent, and loses its cut", reader.name)
                    del self._readers[key]
            await self._keep()
        self._is_ticking = False
        await self._keep()  # The last reader may have ended during the call before.

    async def _keep(self) -> None:
        # A shard cannot keep a version if it is lost, or already one round ahead. The reader
        # fetches that round's fragment first, so it notices at once and asks for a new cut.
        with contextlib.suppress(DilocoError):
            await self._term.fragments.keep_only(
                {item for reader in self._readers.values() for item in reader.lacking.items()}
            )
