"""Writes the records of merged rounds, and publishes them."""

import asyncio
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field

from decoupled_diloco.errors import DilocoError, Reason
from decoupled_diloco.layout import Layout
from decoupled_diloco.outer import FragmentState
from decoupled_diloco.values.versions import Version
from synchronizer_server.core.effects import RoundSummary
from synchronizer_server.core.records import RoundRecord
from synchronizer_server.fragments.merger import Merged, Merger
from synchronizer_server.fragments.updates import UpdateHistory
from synchronizer_server.runner import Runner
from synchronizer_server.store.base import NO_ENTRIES, Entries
from synchronizer_server.store.cut import Cut
from synchronizer_server.store.disk import DiskStore

RecordMaker = Callable[[int, tuple[Version, ...], RoundSummary | None], RoundRecord]
"""(global step, version vector after it, round) -> its record."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Persisted:
    """A record and its tensors, after they were made durable.

    Attributes:
        cut: the record and its files.
        fragments: state of the fragments that the record changes; empty with shards.
        entries: the steps that led to those states, where they were logged.
    """

    cut: Cut
    fragments: Mapping[int, FragmentState]
    entries: Entries = field(default_factory=dict)

    @property
    def record(self) -> RoundRecord:
        """The round record."""
        return self.cut.record


@dataclass(slots=True)
class Committer:
    """Persists a round's merged result, and then publishes its update.

    Attributes:
        store: durable records and fragments.
        tensors_runner: runs tensor work, in order.
        store_runner: runs the store, in order.
        snapshot_runner: runs the store's work on snapshots, which may take long.
        digest_runner: hashes fragments for watchers, which must not wait for a merge.
        updates: the published versions and their retained updates.
        term: term of leadership.
        make_record: builds a round record.
        published: the event that watchers wait on; set and replaced at every publication.
        cut: the newest record that was persisted in this term; None before the seed.
    """

    store: DiskStore
    tensors_runner: Runner
    store_runner: Runner
    snapshot_runner: Runner
    digest_runner: Runner
    updates: UpdateHistory
    term: int
    make_record: RecordMaker
    published: asyncio.Event = field(default_factory=asyncio.Event)
    cut: Cut | None = None
    _merger: Merger | None = None
    _merged: dict[int, Merged] = field(default_factory=dict)
    _seed: dict[int, FragmentState] = field(default_factory=dict)

    @property
    def merger(self) -> Merger:
        """The merger of the run's layout.

        Raises:
            DilocoError: STARTING until the first learner has fixed the layout.
        """
        if self._merger is None:
            raise DilocoError(Reason.STARTING, "no learner has joined with a model yet; try again")
        return self._merger

    def begin(self, merger: Merger) -> None:
        """Sets the merger, once the layout is known."""
        self._merger = merger

    def num_elements(self, fragment: int) -> int:
        """Returns the length of a fragment. Raises as `merger`."""
        return self.merger.num_elements(fragment)

    def hold(self, global_step: int, merged: Merged) -> None:
        """Keeps the result of a round for `persist` and `publish`."""
        self._merged[global_step] = merged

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
        entries = NO_ENTRIES if merged.entry is None else {summary.fragment: merged.entry}
        return await self._commit(record, {summary.fragment: merged.state}, entries, first)

    async def _commit(
        self,
        record: RoundRecord,
        states: Mapping[int, FragmentState],
        entries: Entries = NO_ENTRIES,
        first: Callable[[], object] | None = None,
    ) -> Persisted:
        states = states if self.store.holds_fragments else {}

        def commit() -> Cut:
            if first is not None:
                first()
            self.store.commit(record, states, entries)
            return self.store.cut()

        self.cut = await self.store_runner.submit(commit)
        return Persisted(cut=self.cut, fragments=states, entries=entries)

    def publish(self, summary: RoundSummary) -> None:
        """Publishes a persisted round to the watchers."""
        merged = self._merged.pop(summary.global_step)
        self.updates.publish(merged.update, merged.state)
        self.wake_watchers()

    def stage_seed(self, fragment: int, state: FragmentState) -> None:
        """Holds a fragment's initial weights until all fragments have arrived."""
        self._seed[fragment] = state

    async def persist_seed(self) -> Persisted:
        """Makes the seed durable.

        Raises:
            DilocoError: DISK_FULL or STORAGE_FAILED; it may be tried again.
        """
        states = dict(sorted(self._seed.items()))
        versions = await self.tensors_runner.submit(
            lambda: tuple(Version(self.term, 0, state.digest()) for state in states.values())
        )
        persisted = await self._commit(self.make_record(0, versions, None), states)
        self.updates.start(versions, list(states.values()))
        return persisted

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
