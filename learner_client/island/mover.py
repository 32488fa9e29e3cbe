"""Rank 0's side of `FragmentExchange`: it tells all ranks which fragment to move, and when.

Each rank owns a range of a fragment's published copy. Before that copy can be written into the
model, its blocks must be *spread* to the ranks that hold them. *Staging* spreads them in the
background, so that the step only copies. Staging costs memory, so at most `MAX_STAGED` fragments
are staged, and `write` spreads any other fragment itself.

Rank 0 refers to each published copy by a handle, and likewise to each *pushed* copy, which has the
weights that the learner last uploaded. The ranks know a value by ``held.number(handle)``, and free
it once its handle is gone.
"""

import contextlib
import threading
from collections.abc import Iterator
from typing import NamedTuple

from decoupled_diloco.layout import Fragment
from decoupled_diloco.layout.in_flight import MAX_STAGED
from learner_client.island.exchange import FragmentExchange
from learner_client.island.parts import Part
from learner_client.island.rpc.calls import Calls
from learner_client.island.rpc.ranks import Ranks
from learner_client.model.handles import Capture, Handle, PublishedHandle


class _Spread(NamedTuple):
    """A published copy, the handle of its blocks on the ranks, and the pushed copy beside them."""

    published: PublishedHandle
    blocks: Handle
    pushed: Capture | None = None


class FragmentMover:
    """Moves fragments out of the model and into it."""

    def __init__(self, ranks: Ranks, calls: Calls, exchange: FragmentExchange) -> None:
        self._ranks = ranks
        self._calls = calls
        self._held = calls.held
        self._exchange = exchange
        self._planned: set[int] = set()
        self._planning = threading.Lock()
        self._staged: dict[int, _Spread] = {}
        ranks.orders.add(exchange.copy, exchange.write)

    def is_planned(self, fragment: Fragment) -> bool:
        """Whether `plan` and `parts` return without waiting for the other ranks."""
        return fragment.index in self._planned

    def plan(self, fragment: Fragment) -> int:
        """Returns a fragment's index, after sending its pieces to all ranks on first use."""
        if not self.is_planned(fragment):
            with self._planning:
                if not self.is_planned(fragment):
                    self._calls.run(self._exchange.plan, fragment.index, fragment.pieces)
                    self._planned.add(fragment.index)
        return fragment.index

    def parts(self, fragment: Fragment, num_shards: int = 0) -> tuple[Part, ...]:
        """Returns a fragment's parts in order. Without shards, each is a rank's whole range."""
        return self._exchange.parts(self.plan(fragment), num_shards)

    def copy(self, fragment: Fragment, copy: Capture | Handle) -> None:
        """Has all ranks copy a fragment from the model, as the value of a handle."""
        index = self.plan(fragment)
        may_be_kept = isinstance(copy, Capture) and copy.may_be_kept
        # The order also frees the values whose handles are gone, before the new copy needs memory.
        released = self._held.take_released()
        self._ranks.run(self._exchange.copy, index, self._held.number(copy), released, may_be_kept)

    @contextlib.contextmanager
    def staging(self, fragment: Fragment, published: PublishedHandle) -> Iterator[Handle | None]:
        """Yields a handle for a job to spread a published copy into; None if too many are staged.

        `write` uses that value only if the block ends without an error.
        """
        self._staged.pop(fragment.index, None)
        blocks = self._held.add(Handle()) if len(self._staged) < MAX_STAGED else None
        yield blocks
        if blocks is not None:
            self._staged[fragment.index] = _Spread(published, blocks)

    def stage_pushed(self, fragment: Fragment, published: PublishedHandle, pushed: Capture) -> None:
        """Adds a pushed copy to the staged published copy, if that one was staged."""
        staged = self._staged.get(fragment.index)
        if staged is not None and staged.published is published:
            self._add_pushed(fragment.index, pushed, staged.blocks)
            self._staged[fragment.index] = staged._replace(pushed=pushed)

    def write(
        self,
        fragment: Fragment,
        published: PublishedHandle,
        since: Capture | PublishedHandle | None = None,
    ) -> None:
        """Has all ranks write ``published``, or ``(now - since) + published``, into the model.

        They first exchange whatever was not staged. Call it inside `Ranks.on_root`.
        """
        index = self.plan(fragment)
        number_of = self._held.number
        staged = self._staged.pop(index, None)
        if staged is None or staged.published is not published:
            staged = _Spread(published, self._held.add(Handle()))
            self._calls.run(
                self._exchange.spread, index, number_of(published), number_of(staged.blocks)
            )
        if isinstance(since, PublishedHandle):
            add_base = self._exchange.add_base
            self._calls.run(add_base, index, number_of(since), number_of(staged.blocks))
        elif since is not None and staged.pushed is not since:
            self._add_pushed(index, since, staged.blocks)
        self._ranks.run(
            self._exchange.write, index, number_of(staged.blocks), keeps_steps=since is not None
        )

    def _add_pushed(self, fragment: int, pushed: Capture, blocks: Handle) -> None:
        number_of = self._held.number
        self._calls.run(self._exchange.add_pushed, fragment, number_of(pushed), number_of(blocks))
