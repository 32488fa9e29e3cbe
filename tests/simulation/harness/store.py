"""A simulated synchronizer's store: the shipped `DiskStore` on a simulated disk."""

import json
import random
import weakref
from collections.abc import Callable, Mapping
from functools import partial
from pathlib import Path

from decoupled_diloco.outer import FragmentState
from decoupled_diloco.storage.range_files import RangeFile
from decoupled_diloco.storage.snapshots import SnapshotName
from synchronizer_server.core.records import RoundRecord
from synchronizer_server.store.base import NO_ENTRIES, Entries, RunDescription
from synchronizer_server.store.cut import Cut
from synchronizer_server.store.disk import DiskStore
from synchronizer_server.store.envelope import decode_record
from synchronizer_server.store.identity import Copies, StoreIdentity
from synchronizer_server.store.lineage import load_lineage
from synchronizer_server.store.paths import StorePaths, listing
from tests.simulation.harness.lineages import Key
from tests.simulation.harness.machine import CHECKPOINT_EVERY, Disk, Machine, kind_of


class StoreDisk(Disk):
    """A disk with one store, which is empty at first.

    Args:
        machine: the synchronizer that it belongs to.
        store_id: the store's id, which the shipped code would draw at random.

    Attributes:
        paths: the names in the store.
        rng: draws the store's settings and the times of its checkpoints.
        on_record: called with the path of each new record, as soon as a restart would find it.
    """

    def __init__(self, machine: Machine, store_id: str) -> None:
        super().__init__(machine)
        self.store_id = store_id
        self.paths = StorePaths(self.root, 0)
        self.rng = random.Random(machine.environment.rng.random())
        self._lost_in_power_cuts: set[Path] = set()
        self.on_record: Callable[[Path], None] | None = None
        identity = {"store_id": store_id}
        self.plant(self.root / "identity.json", json.dumps(identity).encode())

    def read(self, path: Path) -> bytes:
        """Fails the simulation at a file that was pruned, which the shipped code would survive."""
        is_pruned = not self.exists(path) and path not in self._lost_in_power_cuts
        if is_pruned and kind_of(path) in {"entry", "checkpoint"} and self.is_in_use:
            self.machine.scheduler.fail(AssertionError(f"{path} is read after it was removed"))
        return super().read(path)

    def on_changed(self, path: Path) -> None:
        """See `Disk`."""
        is_round = kind_of(path) == "record" and self.paths.snapshots.name not in path.parts
        if self.on_record is not None and is_round and self.exists(path):
            self.on_record(path)

    def cut_power(self, rng: random.Random) -> None:
        """Shows the oracle the record that a restart will load."""
        before = self._fragment_files()
        super().cut_power(rng)
        self._lost_in_power_cuts |= before - self._fragment_files()
        self.check(self._check_survivors)

    def _fragment_files(self) -> set[Path]:
        return set(listing(self.paths.log))

    def _check_survivors(self) -> None:
        environment = self.machine.environment
        run_id = environment.settings.run_id
        kept, _ = load_lineage(self.paths, run_id, in_memory=False, on_fragment=lambda: None)
        environment.oracle.on_power_cut(self.store_id, _key_of(kept[-1].record) if kept else None)


class SimulatedStore(DiskStore):
    """The store of one process run. Each call that uses the disk has fault points around it.

    A checkpoint is written after a drawn time, or in the middle of a commit, as a thread might.

    Args:
        disk: its disk.
        process_id: identifies the run.
        num_shards: see `DiskStore`.
    """

    def __init__(self, disk: StoreDisk, process_id: str, num_shards: int) -> None:
        self._disk = disk
        self._machine = disk.machine
        self._oracle = disk.machine.environment.oracle
        self._process_id = process_id
        self._rng = rng = disk.rng
        self._checkpoints: list[Callable[[], None]] = []
        self._cuts_in_use: weakref.WeakSet[Cut] = weakref.WeakSet()
        self._bases: dict[int, RangeFile] = {}
        self._incoming: Mapping[int, FragmentState] = {}
        environment = disk.machine.environment
        settings = environment.settings
        # Older records keep files alive, which would hide a mistake in pruning. But a store that
        # keeps only one syncs every round.
        fewest_rounds = 1 if environment.durability == "disk" else 2
        super().__init__(
            disk.root,
            settings.run_id,
            durability=environment.durability,
            keep_rounds=rng.choice((fewest_rounds, fewest_rounds, 4)),
            keep_terms=rng.choice((1, 3)),
            num_retained=settings.retained_updates,
            checkpoint_every=rng.choice(CHECKPOINT_EVERY),
            background=self._begin_checkpoint,
            num_shards=num_shards,
        )
        disk.on_record = self._on_record

    def load(self) -> tuple[RoundRecord, dict[int, FragmentState]] | None:
        """See `DiskStore`."""

        def load() -> tuple[RoundRecord, dict[int, FragmentState]] | None:
            loaded = DiskStore.load(self)
            if loaded is not None:
                self._oracle.on_loaded(self._disk.store_id, *loaded)
                self._check_kept()
            return loaded

        return self._machine.access_disk("load", load)

    def cut(self) -> Cut:
        """See `DiskStore`."""
        cut = super().cut()
        self._cuts_in_use.add(cut)
        return cut

    def restore_snapshot(self, name: SnapshotName) -> RoundRecord:
        """See `DiskStore`."""
        record = super().restore_snapshot(name)
        cut = self.cut()
        states = {fragment: cut.state(fragment) for fragment in range(len(cut.held))}
        self._oracle.on_snapshot_restored(self._disk.store_id, record, states)
        return record

    def open_run(self, description: RunDescription) -> RunDescription:
        """See `DiskStore`."""
        return self._machine.access_disk("open_run", partial(super().open_run, description))

    def begin_term(self, term: int, record: RoundRecord | None = None) -> None:
        """See `DiskStore`."""

        def begin() -> None:
            DiskStore.begin_term(self, term, record)
            if record is None:
                self._oracle.on_term_begun(self._disk.store_id, self._process_id, term, None)

        self._machine.access_disk("begin_term", begin)

    def commit(
        self,
        record: RoundRecord,
        fragments: Mapping[int, FragmentState],
        entries: Entries = NO_ENTRIES,
        *,
        force: bool = False,
    ) -> None:
        """See `DiskStore`."""
        commit = partial(super().commit, record, fragments, entries, force=force)
        if self._begins_term(record):
            self._store(commit, fragments)
        else:
            name = "commit" if record.global_step else "commit_seed"
            self._machine.access_disk(name, partial(self._store, commit, fragments))

    def install(
        self,
        record: RoundRecord,
        fragments: Mapping[int, FragmentState],
        entries: Entries = NO_ENTRIES,
    ) -> None:
        """See `DiskStore`."""
        install = partial(super().install, record, fragments, entries)
        self._machine.access_disk("install", partial(self._store, install, fragments))

    def flush(self) -> None:
        """See `DiskStore`."""
        super().flush()
        if self._durability == "standby":
            self._disk.check(partial(self._check_kept, is_flushed=True))

    def _begins_term(self, record: RoundRecord) -> bool:
        """Whether `begin_term` writes this record, which is neither a round nor the seed."""
        return record.fragment is None and self._tip is not None

    def _store(self, write: Callable[[], None], fragments: Mapping[int, FragmentState]) -> None:
        self._incoming = fragments
        write()
        self._check_kept()

    def _on_record(self, path: Path) -> None:
        oracle = self._oracle
        store_id = self._disk.store_id
        stored = decode_record(self._disk.read(path), self._disk.paths)
        record = stored.record
        cut = self._hold(stored)
        if self._term is None:
            self._check_rescued(oracle.must_rescue(store_id, record))
            oracle.on_installed(store_id, record, self._incoming)
        elif not self._begins_term(record):
            oracle.on_committed(store_id, cut, self._incoming)
        else:
            oracle.on_term_begun(store_id, self._process_id, record.term, record)
        for fragment, held in enumerate(cut.held):
            if self._bases.get(fragment, held.files[0]) != held.files[0]:
                oracle.on_checkpoint(cut, fragment)
            self._bases[fragment] = held.files[0]
        if self._checkpoints and self._rng.random() < 0.3:
            self._finish_checkpoint(self._checkpoints[0])

    def _check_rescued(self, key: Key | None) -> None:
        """Checks that a snapshot holds a record's rounds, and would survive a power cut."""
        if key is None:
            return
        name = SnapshotName(*key)
        complete = [manifest.name for manifest in self.snapshots.complete()]
        assert name in complete, f"the published rounds up to {name} are dropped without a snapshot"
        files = listing(self._disk.paths.snapshots / str(name))
        unsynced = [path for path in files if not self._disk.is_durable(path)]
        assert not unsynced, f"snapshot {name} relies on the unsynced {min(unsynced)}"
        envelope, stored = self.snapshots.read(name, self._run_id)
        versions = envelope.record.versions
        num_whole = len(versions) if envelope.num_shards == 1 else 0  # `read` has checked ranges.
        states = {fragment: stored.read(fragment) for fragment in range(num_whole)}
        self._oracle.lineages.check_states(versions, states)
        self._machine.environment.counts["rescues"] += 1

    def _check_kept(self, *, is_flushed: bool = False) -> None:
        """Checks the files that the caller relies on from now on, even if no power cut follows."""
        disk = self._disk
        if not disk.is_in_use or (tip := self._tip) is None:
            return
        files = [disk.paths.run, self._record_path(tip.record), *self._paths_of(tip)]
        in_use = {path for cut in self._cuts_in_use for path in self._paths_of(cut)}
        missing = [path for path in (*files, *in_use) if not disk.exists(path)]
        assert not missing, f"a record names the missing {min(missing)}"
        if self._durability == "disk" or tip.stored.forced or is_flushed:
            unsynced = [x for x in files if not disk.is_durable(x)]
            assert not unsynced, f"a durable record relies on the unsynced {min(unsynced)}"
            self._oracle.on_synced(disk.store_id)

    def _paths_of(self, cut: Cut) -> list[Path]:
        return [self._paths.log / file.name for held in cut.held for file in held.files]

    def _begin_checkpoint(self, job: Callable[[], None]) -> None:
        if self._rng.random() < 0.15:  # before the commit that began it has pruned
            job()
            return
        self._checkpoints.append(job)
        delay_s = self._rng.uniform(0.0, self._rng.choice((0.05, 0.5, 3.0)))
        delay_s += self._machine.disk_delay_s
        self._machine.loop.call_later(delay_s, self._finish_checkpoint, job)

    def _finish_checkpoint(self, job: Callable[[], None]) -> None:
        if self._machine.disk_hangs:
            self._machine.loop.call_later(0.1, self._finish_checkpoint, job)
        elif job in self._checkpoints:
            self._checkpoints.remove(job)
            job()


class SimulatedIdentity(StoreIdentity):
    """The identity of the store on a disk, with fault points around each change."""

    def __init__(self, disk: StoreDisk) -> None:
        self._disk = disk
        super().__init__(disk.root)

    def _write(self, forced_term: int, copies: Copies) -> None:
        name = "write_identity" if forced_term == self.forced_term else "write_promotion"
        if self._disk.is_in_use:
            self._disk.machine.access_disk(name, partial(super()._write, forced_term, copies))
        else:
            super()._write(forced_term, copies)


def _key_of(record: RoundRecord) -> Key:
    return record.term, record.global_step
