"""Keeps a learner's published copy up to date from the synchronizer's watch stream."""

from __future__ import annotations

import contextlib
import logging
from collections.abc import Mapping
from typing import Final

import torch

from decoupled_diloco.codecs import MAX_CHUNK_BYTES
from decoupled_diloco.errors import DilocoError, Reason
from decoupled_diloco.rpc.wire import held_to, incarnation_to
from decoupled_diloco.v1 import synchronizer_pb2
from decoupled_diloco.values.versions import Version
from learner_client.core.retry import Backoff
from learner_client.state.grants import Grant, Update
from learner_client.sync.link import Link
from learner_client.sync.updates import FRAGMENT_BROKEN, StagedUpdate, UpdateStager, apply_update

_LOG = logging.getLogger("learner_client")

_STREAM_BROKEN: Final = frozenset(
    {
        Reason.MALFORMED,
        Reason.TRUNCATED,
        Reason.OVERSIZED,
        Reason.CORRUPT,
        Reason.CODEC_MISMATCH,
        Reason.OFFSET_MISMATCH,
        Reason.UNKNOWN_FRAGMENT,
        Reason.CONFIG_INVALID,
    }
)
"""Errors for invalid stream contents, after which the watch restarts from the held versions."""

Held = dict[int, tuple[Version, torch.Tensor]]


class Watcher:
    """Holds the newest verified published copy of every fragment.

    Args:
        link: the learner's connection and shared state.
        held: published copies from a saved state. Training waits until the watch has confirmed or
            replaced them.
    """

    def __init__(self, link: Link, held: Mapping[int, tuple[Version, torch.Tensor]]) -> None:
        self._link = link
        self._held: Held = dict(held)
        self._is_current = not held
        self._backoff = Backoff()

    @property
    def versions(self) -> dict[int, Version]:
        """Version held of each fragment."""
        return {p: version for p, (version, _) in self._held.items()}

    def vector(self, fragment: int) -> torch.Tensor | None:
        """Published copy held of a fragment."""
        held = self._held.get(fragment)
        return None if held is None else held[1]

    async def run(self, grant: Grant) -> None:
        """Watches until the connection is lost.

        Raises:
            DilocoError: the stream failed, and restarting the watch would not help.
        """
        while True:
            try:
                try:
                    await self._stream(grant)
                finally:
                    self._link.exchange.is_caught_up = False
            except DilocoError as error:
                self._recover_from(error)
                await self._link.runtime.sleep(
                    self._backoff.failed(self._link.runtime.rng.random())
                )

    def _recover_from(self, error: DilocoError) -> None:
        """Prepares the next attempt after an error, or raises the error."""
        learner_id = self._link.identity.learner_id
        fragment = error.details.get("fragment", "")
        if error.reason in FRAGMENT_BROKEN and fragment.isdecimal():
            self._held.pop(int(fragment), None)
            if error.reason is Reason.DIGEST_MISMATCH:
                self._link.exchange.counts.num_digest_mismatches += 1
                _LOG.error("%s: %s", learner_id, error)
            else:
                _LOG.warning("%s: %s", learner_id, error)
        elif error.reason in _STREAM_BROKEN:
            _LOG.warning(
                "%s: the stream of updates is broken, watching again: %s", learner_id, error
            )
        else:
            raise error

    async def _stream(self, grant: Grant) -> None:
        link = self._link
        layout = link.exchange.layout
        assert layout is not None, "joined"
        stager = UpdateStager(layout)
        request = synchronizer_pb2.WatchRequest(
            run_id=grant.settings.run_id,
            watcher_id=link.identity.learner_id,
            incarnation=incarnation_to(grant.incarnation),
            held=held_to(self.versions),
            layout_fingerprint=layout.fingerprint,
            checks_xxh3=True,
            max_chunk_bytes=MAX_CHUNK_BYTES,
            wants_one_caught_up=True,
            clock=link.clock(),
        )
        self._report_missing(layout.num_fragments)
        async with contextlib.aclosing(
            link.routes.watch(request, stager.largest_bytes)
        ) as responses:
            async for response in responses:
                link.exchange.connected()
                kind = response.WhichOneof("kind")
                if kind == "header":
                    # Read the clock first, because it may be the marker of a cut before this
                    # update.
                    link.exchange.snapshots.observe(response.header.clock)
                    stager.header(response.header)
                elif kind == "chunk":
                    staged = stager.chunk(response.chunk)
                    if staged is not None:
                        await self._take(staged, layout.num_fragments)
                elif kind == "caught_up":
                    link.exchange.snapshots.observe(response.caught_up.clock)
                    self._is_current = link.exchange.is_caught_up = True
                    self._check_complete(layout.num_fragments)
        raise DilocoError(Reason.UNAVAILABLE, "the synchronizer ended the stream of updates")

    async def _take(self, staged: StagedUpdate, num_fragments: int) -> None:
        exchange = self._link.exchange
        held = self._held.get(staged.fragment)
        vector = await self._link.runtime.offload(lambda: self._prepare(staged, held))
        self._held[staged.fragment] = (staged.result, vector)
        exchange.counts.bytes_down += len(staged.payload)
        exchange.offer(Update(fragment=staged.fragment, version=staged.result, vector=vector))
        self._backoff.succeeded()
        self._check_complete(num_fragments)

    def _prepare(
        self, staged: StagedUpdate, held: tuple[Version, torch.Tensor] | None
    ) -> torch.Tensor:
        vector = apply_update(staged, held)
        self._link.stage(staged.fragment, vector)
        return vector

    def _check_complete(self, num_fragments: int) -> None:
        if self._is_current and len(self._held) == num_fragments:
            self._link.exchange.all_held()

    def _report_missing(self, num_fragments: int) -> None:
        if len(self._held) < num_fragments and not self._link.exchange.synced.done():
            self._link.exchange.waits(
                "first_parameters", "waiting for the published parameters of the run"
            )
