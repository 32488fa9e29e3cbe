"""Chooses what a standby needs for a record, and turns it into messages.

A standby that has the record before gets the round's log entry from memory. One that catches up
gets each fragment in its shortest form: the entries that it lacks, or else the whole state.
"""

from __future__ import annotations

import dataclasses
import logging
from collections.abc import AsyncGenerator, Callable, Sequence
from functools import partial
from typing import NamedTuple, TypeVar

from decoupled_diloco.errors import DilocoError, Reason
from decoupled_diloco.fault_points import FaultPoint, reach
from decoupled_diloco.outer import FragmentState
from decoupled_diloco.rpc.claims import Claim
from decoupled_diloco.storage.fragment_files import LogEntry, read_entry
from decoupled_diloco.storage.range_files import Position, RangeFile
from decoupled_diloco.v1 import replication_pb2 as pb
from synchronizer_server.fragments.commits import Persisted
from synchronizer_server.replication.messages import (
    MAX_ENTRIES,
    TENSOR_NAMES,
    EncodedTensor,
    encode_entry,
    encode_tensor,
    record_message,
)
from synchronizer_server.replication.outbox import Shipment
from synchronizer_server.runner import Runner
from synchronizer_server.store.range_log import Held, state_bytes

logger = logging.getLogger(__name__)

T = TypeVar("T")

Messages = AsyncGenerator[pb.ReplicateResponse, None]


class _Plan(NamedTuple):
    """How a fragment is sent: as log entries, or as the named vectors of its state.

    ``held`` keeps the files of the entries in the store until the last one is sent.
    """

    entries: Sequence[LogEntry | RangeFile] = ()
    names: tuple[str, ...] = ()
    held: Held | None = None


class Shipper:
    """Sends records to one standby. Reading and hashing run off the event loop.

    Args:
        claim: the leader's claim.
        runner: encodes tensors.
        newest: returns the newest record with the states of all fragments.
        damaged: the fragments whose files could not be read in this term, shared by all streams.
            They are sent from memory.
    """

    def __init__(
        self,
        claim: Claim,
        runner: Runner,
        newest: Callable[[], Persisted],
        damaged: set[int],
    ) -> None:
        self._claim = claim
        self._runner = runner
        self._newest = newest
        self._damaged = damaged

    def messages(self, shipment: Shipment) -> Messages:
        """Yields a record and its tensors. Call it right after `Outbox.take`, without awaiting.

        Raises:
            DilocoError: UNAVAILABLE if a file cannot be read. The next stream sends that fragment
                from memory.
        """
        if shipment.held is None:
            return self._messages(shipment)
        newest = self._newest().fragments
        states = {p: newest[p] for p in self._damaged.intersection(shipment.fragments)}
        return self._messages(dataclasses.replace(shipment, states=states))

    async def _messages(self, shipment: Shipment) -> Messages:
        """Sends the shortest form of each fragment, and holds only one of them at a time."""
        plans = [await self._plan(shipment, fragment) for fragment in shipment.fragments]
        count = sum(len(plan.entries) + len(plan.names) for plan in plans)
        if shipment.held is not None:
            logger.debug(
                "a standby catches up to round %d with %d log entries and %d whole fragments",
                shipment.cut.record.global_step,
                sum(len(plan.entries) for plan in plans),
                sum(bool(plan.names) for plan in plans),
            )
        yield record_message(self._claim, shipment.cut.record, count)
        reach(FaultPoint.MID_REPLICATE)
        for fragment, plan in zip(shipment.fragments, plans, strict=True):
            for job in await self._jobs(shipment, fragment, plan):
                for message in (await self._read(fragment, job)).messages():
                    yield message

    async def _read(self, fragment: int, job: Callable[[], T]) -> T:
        """Runs a job that may read the files of a fragment."""
        try:
            return await self._runner.submit(job)
        except DilocoError as error:
            self._damaged.add(fragment)
            logger.error("fragment %d is sent to standbys from memory: %s", fragment, error)
            # The store's own error would tell the standby to repair a store that is intact.
            raise DilocoError(
                Reason.UNAVAILABLE,
                f"the leader cannot read the files of fragment {fragment}; it is sent again",
            ) from error

    async def _plan(self, shipment: Shipment, fragment: int) -> _Plan:
        if fragment in shipment.entries:
            return _Plan(entries=(shipment.entries[fragment],))
        held = (shipment.held or {}).get(fragment)
        if held is not None and fragment not in self._damaged:
            cut = shipment.cut
            most = state_bytes(self._newest().fragments[fragment])
            find = partial(cut.log.entries_since, cut.target(fragment), Position.of(held), most)
            entries = await self._read(fragment, find)
            if entries is not None and len(entries.files) <= MAX_ENTRIES:
                return _Plan(entries=entries.files, held=entries)
        state = self._in_memory(shipment, fragment)
        return _Plan(names=TENSOR_NAMES[:1] if state and state.is_fresh else TENSOR_NAMES)

    def _in_memory(self, shipment: Shipment, fragment: int) -> FragmentState | None:
        newest = self._newest()
        if newest.record.versions[fragment] == shipment.cut.record.versions[fragment]:
            return newest.fragments[fragment]
        return shipment.states.get(fragment)

    async def _jobs(
        self, shipment: Shipment, fragment: int, plan: _Plan
    ) -> list[Callable[[], EncodedTensor]]:
        def encode(entry: LogEntry | RangeFile) -> EncodedTensor:
            if isinstance(entry, LogEntry):
                return encode_entry(fragment, entry)
            with shipment.cut.log.reading(entry) as content:
                return encode_entry(fragment, read_entry(content))

        if plan.entries:
            return [partial(encode, entry) for entry in plan.entries]
        state = self._in_memory(shipment, fragment)
        if state is None:  # it has been merged again since the shipment began
            state = await self._read(fragment, partial(shipment.cut.state, fragment))
        vectors = state.all_named()
        is_fresh = plan.names != TENSOR_NAMES
        names = [*plan.names[:-1], *state.extra, plan.names[-1]]
        return [
            partial(encode_tensor, fragment, name, vectors[name], is_fresh=is_fresh)
            for name in names
        ]
