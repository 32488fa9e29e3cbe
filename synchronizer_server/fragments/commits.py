"""Merges, persists and publishes rounds, using the tensor and store runners."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field

import torch

from decoupled_diloco.errors import DilocoError, Reason
from decoupled_diloco.layout import Layout
from decoupled_diloco.values.versions import Version
from synchronizer_server.core.effects import RoundSummary
from synchronizer_server.core.records import RoundRecord
from synchronizer_server.fragments.tensors import FragmentStates, Merged
from synchronizer_server.fragments.updates import Update, UpdateHistory
from synchronizer_server.merge.fragment_state import FragmentState
from synchronizer_server.runner import Runner
from synchronizer_server.store.base import RoundStore

logger = logging.getLogger(__name__)

RecordMaker = Callable[[int, tuple[Version, ...], RoundSummary | None], RoundRecord]
"""(global step, version vector after it, round) -> its record."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Persisted:
    """A record and its tensors, after they were made durable.

    Attributes:
        record: the round record.
        fragments: state of the fragments that the record changes.
    """

    record: RoundRecord
    fragments: Mapping[int, FragmentState]


@dataclass(slots=True)
class Committer:
    """Takes a round from its complete sum to its published update.

    Attributes:
        store: durable records and fragments.
        tensors_runner: runs tensor work, in order.
        store_runner: runs the store, in order.
        updates: the published versions and their retained updates.
        term: term of leadership.
        make_record: builds a round record.
        published: the event that watchers wait on; set and replaced at every publication.
    """

    store: RoundStore
    tensors_runner: Runner
    store_runner: Runner
    updates: UpdateHistory
    term: int
    make_record: RecordMaker
    published: asyncio.Event = field(default_factory=asyncio.Event)
    _tensors: FragmentStates | None = None
    _merged: dict[int, Merged] = field(default_factory=dict)
    _oldest: dict[int, torch.Tensor] = field(default_factory=dict)
    _seed: dict[int, torch.Tensor] = field(default_factory=dict)

    @property
    def tensors(self) -> FragmentStates:
        """The tensors of the run.

        Raises:
            DilocoError: STARTING until the first learner has fixed the layout.
        """
        if self._tensors is None:
            raise DilocoError(Reason.STARTING, "no learner has joined with a model yet; try again")
        return self._tensors

    def begin(self, tensors: FragmentStates) -> None:
        """Sets the tensors, once the layout is known."""
        self._tensors = tensors

    def start(self, versions: tuple[Version, ...], states: list[FragmentState]) -> None:
        """Initializes from seeded or restored states."""
        self.tensors.start(states)
        self.updates.start(versions, [s.published for s in states])

    async def merge(
        self, global_step: int, fragment: int, chosen: str, gradient: torch.Tensor | None
    ) -> Update:
        """Computes a round's outer step (`FragmentStates.merge`) and returns its update."""
        base = self.updates.version(fragment)
        oldest = self.updates.next_oldest(fragment)
        merged, self._oldest[global_step] = await self.tensors_runner.submit(
            lambda: (self.tensors.merge(global_step, fragment, base, chosen, gradient), oldest())
        )
        self._merged[global_step] = merged
        return merged.update

    async def roll_back(self, global_step: int, fragment: int, target: Version) -> Version:
        """Makes the content of a retained version the result of a round; returns its version."""
        copy = self.updates.copy_at(fragment, target)
        job = self.tensors_runner.submit(
            lambda: self.tensors.roll_back(global_step, fragment, copy())
        )
        merged = await job
        self._merged[global_step] = merged
        return merged.update.result

    async def persist(
        self, summary: RoundSummary, first: Callable[[], object] | None = None
    ) -> Persisted:
        """Makes a merged round durable; ``first`` runs before that, in the same job.

        Raises:
            DilocoError: DISK_FULL or STORAGE_FAILED; it may be tried again.
        """
        merged = self._merged[summary.global_step]
        versions = list(self.updates.versions())
        versions[summary.fragment] = merged.update.result
        record = self.make_record(summary.global_step, tuple(versions), summary)
        tensors = {summary.fragment: merged.state}

        def commit() -> None:
            if first is not None:
                first()
            self.store.commit(record, tensors)

        await self.store_runner.submit(commit)
        return Persisted(record=record, fragments=tensors)

    async def flush(self) -> None:
        """Syncs the newest record to disk, for when no standby has acknowledged it.

        A failure is only logged: the record is written, and survives a crash of the process.
        """
        try:
            await self.store_runner.submit(self.store.flush)
        except DilocoError as error:
            logger.warning("the newest rounds would not survive a power cut: %s", error)

    def publish(self, summary: RoundSummary) -> None:
        """Publishes a persisted round to the watchers."""
        merged = self._merged.pop(summary.global_step)
        self.tensors.publish(merged)
        oldest = self._oldest.pop(summary.global_step, None)
        self.updates.publish(merged.update, merged.state.published, oldest)
        self.wake_watchers()

    def stage_seed(self, fragment: int, vector: torch.Tensor) -> None:
        """Holds a fragment's initial weights until all fragments have arrived."""
        self._seed[fragment] = vector

    async def persist_seed(self) -> Persisted:
        """Makes the seed durable.

        Raises:
            DilocoError: DISK_FULL or STORAGE_FAILED; it may be tried again.
        """
        vectors = dict(sorted(self._seed.items()))
        states, versions = await self.tensors_runner.submit(lambda: self._seed_states(vectors))
        record = self.make_record(0, versions, None)
        await self.store_runner.submit(lambda: self.store.commit(record, states))
        self.start(versions, list(states.values()))
        return Persisted(record=record, fragments=states)

    def _seed_states(
        self, vectors: dict[int, torch.Tensor]
    ) -> tuple[dict[int, FragmentState], tuple[Version, ...]]:
        states = {i: FragmentState.seeded(v) for i, v in vectors.items()}
        return states, tuple(Version(self.term, 0, s.digest()) for s in states.values())

    def publish_seed(self) -> None:
        """Publishes the seed to the watchers."""
        self._seed.clear()
        self.wake_watchers()

    def wake_watchers(self) -> None:
        """Wakes every watcher to check for new versions."""
        self.published.set()
        self.published = asyncio.Event()


def layout_description(layout: Layout) -> dict[str, object]:
    """Returns the layout as JSON values, for the store."""
    return {
        "strategy": str(layout.strategy),
        "num_fragments": layout.num_fragments,
        "fingerprint": layout.fingerprint,
        "tensors": [
            {
                "name": t.name,
                "shape": list(t.shape),
                "dtype": t.dtype,
                "role": str(t.role),
                "aliases": list(t.aliases),
            }
            for t in layout.tensors
        ],
    }
