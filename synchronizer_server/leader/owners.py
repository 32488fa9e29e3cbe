"""Assigns fragments to owners (fragment servers), and tracks where each round is summed.

An owner holds no durable state. If it is lost, the leader pulls the pushes of its rounds again. No
learner is answered "accepted" before the leader has the sum.
"""

from __future__ import annotations

import asyncio
import itertools
import logging
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Final, TypeVar

from decoupled_diloco.codecs import Payload, get_codec
from decoupled_diloco.errors import DilocoError, Reason
from decoupled_diloco.kernels import Floats
from decoupled_diloco.rpc.wire import incarnation_to
from decoupled_diloco.v1 import admin_pb2, types_pb2
from decoupled_diloco.v1 import owner_pb2 as pb
from synchronizer_server.core import events as ev
from synchronizer_server.fragments.commits import MakeShift
from synchronizer_server.fragments.pending_pushes import PendingPush
from synchronizer_server.fragments.updates import FULL_CODEC, Update, saves_bytes
from synchronizer_server.leader.dependencies import Dependencies
from synchronizer_server.owners.pipe import Outbox

logger = logging.getLogger(__name__)

T = TypeVar("T")

MAX_OWNERS: Final = 32


class Owner:
    """The leader's view of an owner, for the duration of one stream.

    Attributes:
        address: where learners reach it.
        outbox: messages to the owner.
        pushes: the pushes that it expects, by number.
        keeping: by fragment, a future that completes when the owner confirms an update.
        kept: by fragment, the digest of the update that it serves.
        num_rounds: rounds that it has merged.
        num_relayed: pushes whose payload went through the leader.
    """

    def __init__(self, address: str) -> None:
        self.address = address
        self.outbox = Outbox(pb.OwnResponse)
        self.pushes: dict[int, PendingPush] = {}
        self.keeping: dict[int, asyncio.Future[None]] = {}
        self.kept: dict[int, bytes] = {}
        self.num_rounds = self.num_relayed = 0
        self._numbers = itertools.count(1)

    def expect(self, transfer: PendingPush) -> None:
        """Announces a push to the owner, at most once."""
        if transfer.number:
            return
        key, transfer.number = transfer.key, next(self._numbers)
        self.pushes[transfer.number] = transfer
        expect = pb.ExpectPush(
            number=transfer.number,
            learner_id=key.learner_id,
            incarnation=incarnation_to(key.incarnation),
            global_step=key.global_step,
            fragment=key.fragment,
            encoding=transfer.encoding,
        )
        self.outbox.send(pb.OwnResponse(expect=expect))

    def relay(self, transfer: PendingPush, payload: Payload) -> None:
        """Forwards the payload of a learner that cannot reach the owner, at most once."""
        if not transfer.is_whole:
            transfer.is_whole = True
            self.num_relayed += 1
            self.outbox.send(pb.OwnResponse(relay=transfer.number), lambda: payload)

    def add(self, transfer: PendingPush, weight: float, shift: MakeShift | None) -> None:
        """Orders an accepted push to be summed, after it is rebased by ``shift`` if given."""
        del self.pushes[transfer.number]

        def attach() -> Payload:
            vector = shift() if shift else None
            return b"" if vector is None else get_codec(FULL_CODEC).encode(vector)

        order = pb.OwnResponse(add=pb.AddPush(number=transfer.number, weight=weight))
        self.outbox.send(order, attach if shift else None)

    def forget(self, transfer: PendingPush) -> bool:
        """Frees a push that will not be summed, and returns whether it was expected."""
        if was_expected := self.pushes.pop(transfer.number, None) is not None:
            self.outbox.send(pb.OwnResponse(forget=transfer.number))
        return was_expected


@dataclass(slots=True, eq=False)
class RemoteSum:
    """The sum of a round that an owner computes.

    Attributes:
        owner: the owner.
        fragment: the round's fragment.
        is_full: whether the round is closed and the leader has requested the sum.
        has_missed: whether a push that the owner never confirmed was dropped.
        result: the merged outer gradient, fp32 [n]; None where it was lost.
    """

    owner: Owner
    fragment: int
    is_full: bool = False
    has_missed: bool = False
    result: asyncio.Future[Floats | None] = field(default_factory=asyncio.Future)


class OwnerPool:
    """The owners of one term. Of n processes, the leader first, number p mod n owns fragment p.

    Consecutive fragments are in flight together, and so go to different processes.

    Args:
        deps: the engine's components.
        handle: feeds an event to the core.

    Attributes:
        num_sums_lost: rounds whose pushes had to be collected again.
    """

    def __init__(self, deps: Dependencies, handle: Callable[[ev.Event], object]) -> None:
        self._deps = deps
        self._handle = handle
        self._owners: list[Owner] = []
        self._rounds: dict[int, RemoteSum | None] = {}
        self.num_sums_lost = 0

    # -- membership ------------------------------------------------------------------------------

    def admit(self, address: str) -> Owner:
        """Adds an owner. Fragments move at their next round.

        Raises:
            DilocoError: TOO_MANY_STREAMS.
        """
        if any(x.address == address for x in self._owners):
            why = f"an owner at {address} is already connected; give each its own --advertise"
            raise DilocoError(Reason.TOO_MANY_STREAMS, why)
        if len(self._owners) >= MAX_OWNERS:
            raise DilocoError(
                Reason.TOO_MANY_STREAMS, f"{MAX_OWNERS} owners are connected, which is the limit"
            )
        owner = Owner(address)
        self._owners.append(owner)
        self._log_change(owner, "joined", logging.INFO)
        return owner

    def lose(self, owner: Owner, error: DilocoError) -> None:
        """Removes an owner if it is still present. Its rounds collect their pushes again."""
        if owner not in self._owners:
            return
        self._dismiss(owner, error)
        self._log_change(owner, f"is lost ({error.message})", logging.WARNING)
        for global_step in sorted(self._rounds):
            remote = self._rounds.get(global_step)
            if remote is not None and remote.owner is owner:
                # The leader sums this round, so an owner that fails repeatedly cannot stall it.
                self._rounds[global_step] = None
                self.num_sums_lost += 1
                remote.result.set_result(None)
                self._handle(ev.SumLost(global_step=global_step))

    def close(self, close_error: DilocoError) -> None:
        """Disconnects all owners at the end of the term."""
        for owner in list(self._owners):
            self._dismiss(owner, close_error)
        for remote in self._rounds.values():
            if remote is not None and not remote.result.done():
                remote.result.set_result(None)

    def status(self) -> list[admin_pb2.OwnerStatus]:
        """Returns the status of every owner."""
        fragments = range(self._deps.core.state.num_fragments)
        return [
            admin_pb2.OwnerStatus(
                address=x.address,
                fragments=[p for p in fragments if self._owner_of(p) is x],
                num_rounds=x.num_rounds,
                num_relayed=x.num_relayed,
            )
            for x in self._owners
        ]

    def _owner_of(self, fragment: int) -> Owner | None:
        group = fragment % (1 + len(self._owners))
        return self._owners[group - 1] if group else None

    def _dismiss(self, owner: Owner, error: DilocoError) -> None:
        self._owners.remove(owner)
        owner.outbox.close(error)
        owner.pushes.clear()
        while owner.keeping:
            owner.keeping.popitem()[1].set_result(None)

    def _log_change(self, owner: Owner, what: str, level: int) -> None:
        groups = 1 + len(self._owners)
        logger.log(level, "owner %s %s; groups of fragments: %d", owner.address, what, groups)
        self._deps.journal.write("owner", address=owner.address, what=what, groups=groups)
        if self._deps.tape is not None:
            self._deps.tape.note("owner", f"{owner.address} {what}", groups=groups)

    # -- a round ---------------------------------------------------------------------------------

    def place(self, global_step: int, fragment: int) -> str:
        """Returns the address for a round's pushes; empty for the leader.

        The address is fixed at the round's first pull. If no push reaches the owner, the leader
        takes the round over.
        """
        if global_step not in self._rounds:
            owner = self._owner_of(fragment)
            self._rounds[global_step] = None if owner is None else RemoteSum(owner, fragment)
        remote = self._rounds[global_step]
        if remote is not None and remote.has_missed and self._is_empty(global_step, remote):
            logger.warning(
                "owner %s confirmed no push of round %d, which the leader now sums itself",
                remote.owner.address,
                global_step,
            )
            remote.result.set_result(None)
            remote = self._rounds[global_step] = None
        return "" if remote is None else remote.owner.address

    def _is_empty(self, global_step: int, remote: RemoteSum) -> bool:
        round_ = self._deps.core.state.round(global_step)
        expected = (x.key.global_step for x in remote.owner.pushes.values())
        return round_ is not None and not round_.accepted and global_step not in expected

    def left_out(self, transfer: PendingPush, *, is_dropped: bool) -> None:
        """Notes that a push will not be summed, because it was refused or dropped."""
        remote = self._rounds.get(transfer.key.global_step)
        if remote is not None and remote.owner.forget(transfer) and is_dropped:
            remote.has_missed = True

    def sum_of(self, global_step: int) -> RemoteSum | None:
        """Returns the sum of a round if an owner computes it."""
        return self._rounds.get(global_step)

    def finish(self, global_step: int, *, is_merged: bool) -> RemoteSum | None:
        """Closes a round to pushes, and requests the sum from its owner if it is needed."""
        remote = self._rounds.get(global_step)
        if remote is None or not is_merged:
            self._rounds.pop(global_step, None)
            return None
        remote.is_full = True
        remote.owner.outbox.send(pb.OwnResponse(finish=global_step))
        return remote

    def arrived(self, global_step: int, remote: RemoteSum, gradient: Floats) -> None:
        """Takes a sum from its owner, unless the leader has already given it up."""
        if not remote.result.done():
            del self._rounds[global_step]
            remote.owner.num_rounds += 1
            remote.result.set_result(gradient)

    async def hand_over(self, owner: Owner, update: Update) -> None:
        """Gives an owner an update to serve. Learners cannot name it before it is published."""
        if owner not in self._owners or not saves_bytes([update]):
            return
        kept = owner.keeping[update.fragment] = asyncio.Future()
        owner.kept[update.fragment] = update.digest()
        name = types_pb2.UpdateName(fragment=update.fragment, digest=update.digest())
        owner.outbox.send(pb.OwnResponse(keep=name), lambda: update.payload)
        await self.answer_of(owner, kept)

    async def answer_of(self, owner: Owner, answer: asyncio.Future[T]) -> T:
        """Waits up to `push_timeout_s`, then drops the owner, which completes the future."""
        limit_s = self._deps.settings.push_timeout_s
        if not (await asyncio.wait([answer], timeout=limit_s))[0]:
            late = f"no answer within push_timeout_s, {limit_s:g} s"
            self.lose(owner, DilocoError(Reason.NO_PROGRESS, late))
        return answer.result()

    def source_of(self, update: Update) -> str:
        """Returns the address of the owner that serves an update; empty if none does."""
        if update.base is None:
            return ""
        holders = (x for x in self._owners if x.kept.get(update.fragment) == update.digest())
        return next((x.address for x in holders), "")
