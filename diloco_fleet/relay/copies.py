"""Keeps what a relay has fetched of one range, so that each update crosses the link only once."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Awaitable, Callable
from functools import partial

import numpy as np

from decoupled_diloco import memory
from decoupled_diloco.errors import DilocoError, Reason
from decoupled_diloco.kernels import Floats, Sum
from decoupled_diloco.values.versions import Version, digest_of_slabs
from synchronizer_server.fragments.updates import Update, saves_bytes
from synchronizer_server.runner import Runner

logger = logging.getLogger(__name__)

Fetch = Callable[[Version | None, Version], Awaitable[list[Update]]]
"""Gets from the hub what leads from one version, or from nothing, to another."""


class RangeCopy:
    """The recent deltas of one range, and its values once a learner has needed those.

    A relay that starts beside running learners thus fetches only what each of them would have.

    Args:
        num_retained: the most deltas to keep, as at the hub.
        num_fragments: the fragments of the run, which is the global steps between two deltas.
        runner: runs tensor work.
    """

    def __init__(self, num_retained: int, num_fragments: int, runner: Runner) -> None:
        self._num_retained = num_retained
        self._num_fragments = num_fragments
        self._runner = runner
        self._deltas: dict[Version, Update] = {}  # by result
        self._whole: Update | None = None
        self._applying: asyncio.Future[Update | None] | None = None
        # The first fetch of the values is long, and must not hold back the deltas.
        self._fetching = asyncio.Lock(), asyncio.Lock()

    async def updates(self, held: Version | None, result: Version, fetch: Fetch) -> list[Update]:
        """Returns the deltas from one version to another, or else the values of the latter.

        Raises:
            DilocoError: as ``fetch``; UNAVAILABLE if what that returns does not lead there.
        """
        if plan := self._plan(held, result):
            return plan
        async with self._fetching[(held is None or held.is_guess) and self._whole is None]:
            for _ in range(2):  # The first attempt may show that the values here are damaged.
                if plan := await self._await_plan(held, result):
                    break
                self._keep(await fetch(self._start(held, result), result))
            plan = plan or await self._await_plan(held, result)
            self._prune()
        if not plan:
            raise DilocoError(Reason.UNAVAILABLE, f"the relay could not get version {result}")
        return plan

    def _plan(self, held: Version | None, result: Version) -> list[Update]:
        chain: list[Update] = []
        wanted: Version | None = result
        while held is not None and wanted in self._deltas and len(chain) < len(self._deltas):
            chain.insert(0, self._deltas[wanted])
            if (wanted := chain[0].base) is not None and wanted.digest == held.digest:
                return chain
        return [self._whole] if self._whole is not None and self._whole.result == result else []

    async def _await_plan(self, held: Version | None, result: Version) -> list[Update]:
        """Like `_plan`, but waits for values that the deltas here will bring to that version."""
        while not (plan := self._plan(held, result)) and self._applying and result in self._ahead():
            await asyncio.wait([self._applying])
        return plan

    def _ahead(self) -> list[Version]:
        """Returns the version of the values, and those to which the deltas here lead from it."""
        return [] if self._whole is None else self._reached_from(self._whole.result)

    def _reached_from(self, version: Version) -> list[Version]:
        versions = [version]
        while delta := self._after(versions[-1]):
            versions.append(delta.result)
        return versions

    def _start(self, held: Version | None, result: Version) -> Version | None:
        """Returns the version to fetch from. Values that deltas can no longer update are freed."""
        if ahead := self._ahead():
            behind = result.global_step - ahead[-1].global_step
            if held is None or behind <= self._num_retained * self._num_fragments:
                return ahead[-1]
            self._whole = None
        return None if held is None else self._reached_from(held)[-1]

    def _keep(self, updates: list[Update]) -> None:
        for update in updates:
            if update.base is None:
                self._whole = update
            else:
                self._deltas[update.result] = update
        self._apply_next()

    def _apply_next(self) -> None:
        """Updates the values in the background, so that no delta waits for the worker thread."""
        whole = self._whole
        if self._applying is None and whole is not None and (delta := self._after(whole.result)):
            self._applying = self._runner.submit(partial(_applied, whole, delta))
            self._applying.add_done_callback(partial(self._on_applied, whole))

    def _on_applied(self, before: Update, applied: asyncio.Future[Update | None]) -> None:
        self._applying = None
        if self._whole is before:
            self._whole = None  # If the job has failed, the next join fetches the values again.
            self._whole = None if applied.cancelled() else applied.result()
        self._apply_next()

    def _after(self, version: Version) -> Update | None:
        later = (x for x in self._deltas.values() if _position(x.result) > _position(version))
        return next((x for x in later if x.base and x.base.digest == version.digest), None)

    def _prune(self) -> None:
        kept = sorted(self._deltas.values(), key=lambda x: _position(x.result))[
            -self._num_retained :
        ]
        while len(kept) > 1 and not saves_bytes(kept):
            del kept[0]
        self._deltas = {x.result: x for x in kept}


def _position(version: Version) -> tuple[int, int]:
    return version.term, version.global_step


def _applied(whole: Update, delta: Update) -> Update | None:
    """Returns the values after a delta, as a learner computes them; None if they are not those."""
    before: Floats = np.require(np.frombuffer(whole.payload, np.float32), requirements="A")
    after = memory.empty(len(before), np.float32)
    if digest_of_slabs([Sum(before, delta.vector()).write_to(after)]) != delta.range_digest:
        text = "the copy of fragment %d is damaged, and is dropped; check this machine's memory"
        logger.error(text, whole.fragment)
        return None
    return Update.full(whole.fragment, delta.result, after)
