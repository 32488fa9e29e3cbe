"""The leader's side: who owns which fragment, and where each round in flight is summed.

An owner holds nothing but sums under way. What it takes with it is asked for again, and no learner
hears "accepted" before the sum is here.
"""

from __future__ import annotations

import asyncio
import itertools
import logging
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Final, TypeVar

import torch

from decoupled_diloco.codecs import Payload, get_codec
from decoupled_diloco.errors import DilocoError, Reason
from decoupled_diloco.rpc.wire import incarnation_to
from decoupled_diloco.v1 import admin_pb2, types_pb2
from decoupled_diloco.v1 import owner_pb2 as pb
from synchronizer_server.core import events as ev
from synchronizer_server.fragments.pending_pushes import PendingPush
from synchronizer_server.fragments.updates import FULL_CODEC, MakeCopy, Update, saves_bytes
from synchronizer_server.leader.dependencies import Dependencies
from synchronizer_server.owners.pipe import Outbox

logger = logging.getLogger(__name__)

T = TypeVar("T")

MAX_OWNERS: Final = 32


class Owner:
    """An owner as its leader sees it, for the life of one stream.

    Attributes:
        address: where learners reach it.
        outbox: what it is told.
        pushes: those that it expects, by number.
        keeping: by fragment, done once it has the update that is on its way there.
        kept: by fragment, digest of the update that it hands out.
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
        """Lets it stage a push, once."""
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
        """Passes on, once, the payload of a learner that does not reach the owner."""
        if not transfer.is_whole:
            transfer.is_whole = True
            self.num_relayed += 1
            self.outbox.send(pb.OwnResponse(relay=transfer.number), lambda: payload)

    def add(
        self, transfer: PendingPush, weight: float, now: torch.Tensor, older: MakeCopy | None
    ) -> None:
        """Has an accepted push summed; from an ``older`` base it is carried over to ``now``."""
        del self.pushes[transfer.number]
        shift = None if older is None else lambda: get_codec(FULL_CODEC).encode(now - older())
        self.outbox.send(
            pb.OwnResponse(add=pb.AddPush(number=transfer.number, weight=weight)), shift
        )

    def forget(self, transfer: PendingPush) -> bool:
        """Frees what is staged of a push that is left out; returns whether it was expected."""
        if was_expected := self.pushes.pop(transfer.number, None) is not None:
            self.outbox.send(pb.OwnResponse(forget=transfer.number))
        return was_expected


@dataclass(slots=True, eq=False)
class RemoteSum:
    """The sum of a round, while an owner has it.

    Attributes:
        owner: who.
        fragment: the round's fragment.
        is_full: whether it was asked for.
        has_missed: whether a push was given up that the owner never confirmed.
        result: the merged outer gradient, fp32 [n]; None where it was lost.
    """

    owner: Owner
    fragment: int
    is_full: bool = False
    has_missed: bool = False
    result: asyncio.Future[torch.Tensor | None] = field(default_factory=asyncio.Future)


class OwnerPool:
    """The owners of one term. Of n processes, the leader first, number p mod n owns fragment p.

    Neighbours in the schedule, which are in flight together, so lie in different processes.

    Args:
        parts: what the engine is made of.
        handle: feeds the core.

    Attributes:
        num_sums_lost: rounds that had to collect again.
    """

    def __init__(self, deps: Dependencies, handle: Callable[[ev.Event], object]) -> None:
        self._deps = deps
        self._handle = handle
        self._owners: list[Owner] = []
        self._rounds: dict[int, RemoteSum | None] = {}
        self.num_sums_lost = 0

    # -- who is there ----------------------------------------------------------------------------

    def admit(self, address: str) -> Owner:
        """Takes an owner on; fragments move with their next round.

        Raises:
            DilocoError: TOO_MANY_STREAMS.
        """
        if any(x.address == address for x in self._owners):
            why = f"an owner at {address} is here already; give each its own --advertise"
            raise DilocoError(Reason.TOO_MANY_STREAMS, why)
        if len(self._owners) >= MAX_OWNERS:
            raise DilocoError(Reason.TOO_MANY_STREAMS, f"{MAX_OWNERS} owners are here, no more fit")
        owner = Owner(address)
        self._owners.append(owner)
        self._tell(owner, "joined", logging.INFO)
        return owner

    def lose(self, owner: Owner, error: DilocoError) -> None:
        """Lets an owner go, if it is still here; the rounds that it summed collect again."""
        if owner not in self._owners:
            return
        self._dismiss(owner, error)
        self._tell(owner, f"is lost ({error.message})", logging.WARNING)
        for global_step in sorted(self._rounds):
            remote = self._rounds.get(global_step)
            if remote is not None and remote.owner is owner:
                # Here from now on: an owner that keeps coming back to fail cannot hold it up.
                self._rounds[global_step] = None
                self.num_sums_lost += 1
                remote.result.set_result(None)
                self._handle(ev.SumLost(global_step=global_step))

    def close(self, farewell: DilocoError) -> None:
        """The term is over."""
        for owner in list(self._owners):
            self._dismiss(owner, farewell)
        for remote in self._rounds.values():
            if remote is not None and not remote.result.done():
                remote.result.set_result(None)

    def status(self) -> list[admin_pb2.OwnerStatus]:
        """Every owner, with its fragments."""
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

    def _tell(self, owner: Owner, what: str, level: int) -> None:
        groups = 1 + len(self._owners)
        logger.log(level, "owner %s %s; groups of fragments: %d", owner.address, what, groups)
        self._deps.journal.write("owner", address=owner.address, what=what, groups=groups)
        if self._deps.tape is not None:
            self._deps.tape.note("owner", f"{owner.address} {what}", groups=groups)

    # -- a round ---------------------------------------------------------------------------------

    def place(self, global_step: int, fragment: int) -> str:
        """Where the pushes of a round go; empty for this process.

        That is fixed at its first pull, unless it asks again because no push got through.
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
        """A push will not be summed: refused for what it is, or dropped for not arriving."""
        remote = self._rounds.get(transfer.key.global_step)
        if remote is not None and remote.owner.forget(transfer) and is_dropped:
            remote.has_missed = True

    def sum_of(self, global_step: int) -> RemoteSum | None:
        """The sum of a round, where an owner has it."""
        return self._rounds.get(global_step)

    def finish(self, global_step: int, *, is_merged: bool) -> RemoteSum | None:
        """A round takes no more pushes: asks its owner for the sum, where one is needed."""
        remote = self._rounds.get(global_step)
        if remote is None or not is_merged:
            self._rounds.pop(global_step, None)
            return None
        remote.is_full = True
        remote.owner.outbox.send(pb.OwnResponse(finish=global_step))
        return remote

    def arrived(self, global_step: int, remote: RemoteSum, gradient: torch.Tensor) -> None:
        """The sum is here, unless it was given up meanwhile: its owner's death costs no more."""
        if not remote.result.done():
            del self._rounds[global_step]
            remote.owner.num_rounds += 1
            remote.result.set_result(gradient)

    async def hand_over(self, owner: Owner, update: Update) -> None:
        """Gives an owner an update to hand out. Nobody can name it before it is published."""
        if owner not in self._owners or not saves_bytes([update]):
            return
        kept = owner.keeping[update.fragment] = asyncio.Future()
        owner.kept[update.fragment] = update.digest
        name = types_pb2.UpdateName(fragment=update.fragment, digest=update.digest)
        owner.outbox.send(pb.OwnResponse(keep=name), update.payload)
        await self.answer_of(owner, kept)

    async def answer_of(self, owner: Owner, answer: asyncio.Future[T]) -> T:
        """Waits as long as a push may take; then the owner is lost, which settles the future."""
        limit_s = self._deps.settings.push_timeout_s
        if not (await asyncio.wait([answer], timeout=limit_s))[0]:
            late = f"no answer within push_timeout_s, {limit_s:g} s"
            self.lose(owner, DilocoError(Reason.NO_PROGRESS, late))
        return answer.result()

    def source_of(self, update: Update) -> str:
        """Address of the owner that hands an update out; empty where none does."""
        holders = (x for x in self._owners if x.kept.get(update.fragment) == update.digest)
        return next((x.address for x in holders), "")
