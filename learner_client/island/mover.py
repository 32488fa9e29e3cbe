"""Rank 0's side of `FragmentExchange`: it tells all ranks which fragment to move, and when."""

from __future__ import annotations

import contextlib
import threading
from collections.abc import Iterator
from dataclasses import astuple

from decoupled_diloco.layout import Fragment
from decoupled_diloco.layout.in_flight import MAX_STAGED
from learner_client.island.calls import Calls
from learner_client.island.exchange import FragmentExchange
from learner_client.island.parts import Part
from learner_client.island.ranks import Ranks
from learner_client.model.captures import Capture
from learner_client.model.handles import Handle, PublishedHandle


class FragmentMover:
    """Moves fragments out of the model and into it."""

    def __init__(self, ranks: Ranks, calls: Calls, exchange: FragmentExchange) -> None:
        self._ranks, self._calls, self._held, self._exchange = ranks, calls, calls.held, exchange
        self._planned: set[int] = set()
        self._planning = threading.Lock()
        self._staged: dict[int, tuple[PublishedHandle, Handle]] = {}
        ranks.orders |= {"copy": exchange.copy, "write": exchange.write}

    def is_planned(self, fragment: Fragment) -> bool:
        """Whether `plan` and `parts` return without waiting for the other ranks."""
        return fragment.index in self._planned

    def plan(self, fragment: Fragment) -> int:
        """Returns a fragment's index, after sending its pieces to all ranks on first use."""
        if not self.is_planned(fragment):
            with self._planning:
                if not self.is_planned(fragment):
                    self._calls.run("plan", fragment.index, list(map(astuple, fragment.pieces)))
                    self._planned.add(fragment.index)
        return fragment.index

    def parts(self, fragment: Fragment, num_shards: int = 0) -> tuple[Part, ...]:
        """Returns a fragment's parts in order. Without shards, each is a rank's whole range."""
        return self._exchange.parts(self.plan(fragment), num_shards)

    def copy(self, fragment: Fragment, copy: Capture | Handle) -> None:
        """Has all ranks copy a fragment from the model, as the value of a handle."""
        arguments = self.plan(fragment), self._held.number(copy), self._held.take_released()
        with self._ranks.order("copy", *arguments):
            self._exchange.copy(*arguments)

    @contextlib.contextmanager
    def staging(self, fragment: Fragment, published: PublishedHandle) -> Iterator[Handle | None]:
        """Yields the handle into which a job is to spread a published copy; None without room.

        `write` uses that value only if the block ends without an error.
        """
        self._staged.pop(fragment.index, None)
        blocks = self._held.add(Handle()) if len(self._staged) < MAX_STAGED else None
        yield blocks
        if blocks is not None:
            self._staged[fragment.index] = published, blocks

    def write(self, fragment: Fragment, published: PublishedHandle) -> None:
        """Has all ranks write a published copy. They exchange it first if it was not staged."""
        index, number = self.plan(fragment), self._held.number
        staged, blocks = self._staged.pop(index, (None, None))
        if staged is not published or blocks is None:
            blocks = self._held.add(Handle())
            self._calls.run("spread", index, number(published), number(blocks))
        with self._ranks.order("write", index, number(blocks)):
            self._exchange.write(index, number(blocks))
