"""Keeps each rank's part of a fragment's copy on that rank until a push needs it.

Every step copies the fragments that may be pulled next, but most copies are replaced unread. A copy
therefore stays in its rank's host memory, where a thread serves it to rank 0's background thread.
"""

from __future__ import annotations

import atexit
import contextlib
import threading
import weakref
from collections.abc import Collection, Sequence
from dataclasses import dataclass
from datetime import timedelta
from typing import Final

import torch
from torch import Tensor

from learner_client.island.blocks import Block
from learner_client.island.ranks import ROOT_RANK, Ranks, reaching_ranks
from learner_client.island.transfers import Local, copy_to_host, room_for, unpack
from learner_client.model.side_stream import HostCopy, SideStream, slabs_of

_REQUEST, _SLAB, _NEVER_SENT = range(3)
"""Tags of the messages."""

_FOREVER: Final = timedelta(days=3650)
"""A run may go without pulls for any length of time."""


@dataclass(frozen=True, slots=True, weakref_slot=True, eq=False)
class ShardedCopy:
    """Rank 0's reference to a copy. The ranks keep their parts while it exists.

    Attributes:
        number: counts the island's copies, from 0.
        blocks: the blocks of each rank.
    """

    number: int
    blocks: Sequence[Sequence[Block]]


class ShardCopies:
    """This rank's parts of the copies.

    Args:
        ranks: the island's ranks.
        local: returns the tensors to read from.
        side: the transfers of this rank's GPU, if it has one.
    """

    def __init__(self, ranks: Ranks, local: Local, side: SideStream | None) -> None:
        self._ranks = ranks
        self._local = local
        self._side = side
        self._parts: dict[int, HostCopy] = {}
        self._num_copies = 0
        self._referenced: weakref.WeakValueDictionary[int, ShardedCopy] = (
            weakref.WeakValueDictionary()
        )
        self._changed = threading.Condition()
        self._gathering = threading.Lock()
        self._server: threading.Thread | None = None
        self._is_closed = False

    @property
    def in_use(self) -> list[int]:
        """The numbers of the copies that rank 0 may still gather."""
        return list(self._referenced)

    def copy(self, blocks: Sequence[Sequence[Block]], in_use: Collection[int]) -> ShardedCopy:
        """Copies this rank's blocks and drops earlier parts not ``in_use``. All ranks call it."""
        read = [[x for x in own if not x.is_replica] for own in blocks]
        with self._changed:
            self._parts = {number: self._parts[number] for number in in_use}
        part = copy_to_host(read[self._ranks.rank], self._local, self._side)
        copy = self._referenced[self._num_copies] = ShardedCopy(self._num_copies, read)
        with self._changed:
            self._parts[copy.number] = part
            self._num_copies += 1
            self._changed.notify()
        if self._server is None and not self._ranks.is_root:
            self._server = threading.Thread(target=self._serve, name="island-shards", daemon=True)
            self._server.start()
            # The process aborts if gloo wakes a thread while the interpreter shuts down.
            atexit.register(self.close)
        return copy

    def gather(self, copy: ShardedCopy, vector: Tensor) -> None:
        """Fills the fragment's vector (fp32, CPU) from all ranks. For any thread of rank 0.

        Raises:
            DilocoError: ``UNAVAILABLE`` if a rank has died or does not respond.
        """
        group = self._ranks.pulls
        request = torch.tensor([copy.number], device="cpu")
        flats = {rank: room_for(own, torch.float32) for rank, own in enumerate(copy.blocks) if own}
        with self._gathering, reaching_ranks():
            works = []
            for rank in sorted(flats.keys() - {ROOT_RANK}):
                works += [group.recv([slab], rank, _SLAB) for slab in slabs_of(flats[rank])]
                works.append(group.send([request], rank, _REQUEST))
            for work in works:
                work.wait()
        if ROOT_RANK in flats:
            self._parts[copy.number].read_into(flats[ROOT_RANK])
        for rank, flat in flats.items():
            unpack(flat, [x.within(vector) for x in copy.blocks[rank]])

    def wait_for_root(self) -> None:
        """Keeps serving until rank 0 has closed, because it may be finishing a push."""
        if self._server is not None:
            self._server.join(self._ranks.timeout_s)

    def close(self) -> None:
        """Disconnects this rank and ends its thread, without waiting for another. Idempotent."""
        with self._changed:
            was_closed, self._is_closed = self._is_closed, True
            self._changed.notify()
        if was_closed or not self._num_copies or self._ranks.world_size == 1:
            return
        atexit.unregister(self.close)
        # gloo cannot cancel a receive. When one times out, it closes all connections of the group,
        # which fails the pending calls at both ends.
        for peer in range(1, self._ranks.world_size) if self._ranks.is_root else [ROOT_RANK]:
            with contextlib.suppress(RuntimeError):
                work = self._ranks.pulls.recv([torch.empty(1, device="cpu")], peer, _NEVER_SENT)
                work.wait(timedelta(milliseconds=1))
        if self._server is not None:
            self._server.join(self._ranks.timeout_s)

    def _serve(self) -> None:
        group, request = self._ranks.pulls, torch.empty(1, dtype=torch.int64, device="cpu")
        with contextlib.suppress(RuntimeError):  # Either end has closed or died.
            while True:
                group.recv([request], ROOT_RANK, _REQUEST).wait(_FOREVER)
                if not self._send(int(request)):
                    return

    def _send(self, number: int) -> bool:
        with self._changed:
            # The request may overtake the command to make that copy.
            self._changed.wait_for(lambda: number < self._num_copies or self._is_closed)
            if self._is_closed:
                return False
            part = self._parts[number]
        part.wait()
        for slab in part.slabs:
            self._ranks.pulls.send([slab], ROOT_RANK, _SLAB).wait()
        return True
