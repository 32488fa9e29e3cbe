"""A store keeps its promises if the process dies or the power fails before any of its syncs.

Unlike a real file system, the volume in memory may also lose or reorder names that are not synced.
"""

import contextlib
import itertools
import random
from pathlib import Path

import pytest

from decoupled_diloco import presence
from decoupled_diloco.storage.range_files import RangeFile
from decoupled_diloco.storage.snapshots import SnapshotName
from synchronizer_server.core.records import RoundRecord
from synchronizer_server.shards.store import ShardStore
from synchronizer_server.store.base import Manifest
from synchronizer_server.store.disk import DiskStore
from synchronizer_server.store.positions import Positions
from tests.simulation.harness.memory_volume import MemoryVolume
from tests.support.synchronizer.store_faults import Crash, at_once, open_disk
from tests.support.synchronizer.store_lineage import differing
from tests.support.synchronizer.store_scenario import (
    DESCRIPTION,
    RUN,
    assert_holds,
    begin,
    bits,
    entries_of,
    following,
    rounds,
    seed,
    seed_name,
    state_of,
    states_in,
    takeover,
)
from tests.support.tiers import for_release

KEEP_ROUNDS = 2


class DyingVolume(MemoryVolume):
    """Its process dies before the nth sync from now."""

    def __init__(self, nth: int = 0) -> None:
        super().__init__()
        self.nth = nth

    def sync(self, path: Path) -> None:
        self.nth -= 1
        if self.nth == 0:
            self.release_locks()
            raise Crash
        super().sync(path)


class Life:
    """A store that follows two leaders, leads, takes snapshots, and restores one.

    Attributes:
        begun: the records that it was asked to store, in order.
        num_done: how many of them it has confirmed.
        snapshot: the last snapshot that it has confirmed.
    """

    def __init__(self, root: Path, durability: str) -> None:
        self.begun: list[RoundRecord] = []
        self.num_done = 0
        self.snapshot: SnapshotName | None = None
        self._root, self._durability = root, durability

    def open(self) -> DiskStore:
        options = {"checkpoint_every": 2, "num_retained": 1, "keep_terms": 1}
        return open_disk(self._root, self._durability, KEEP_ROUNDS, **options)

    def live(self) -> None:
        with contextlib.closing(self.open()) as store:
            store.load()
            store.open_run(DESCRIPTION)
            self._install(store, following(following(seed()[0])[0])[0])
            for _ in range(5):
                self._install(store, following(self.begun[-1])[0])
            self._install(store, following(takeover(self.begun[-2], 2))[0])
            self._lead(store, self.begun[-1], term=3, num_rounds=5)
            self._take_snapshot(store)
            self._lead(store, self.begun[-1], term=4, num_rounds=2)
            self._take_snapshot(store)
            self._lead(store, self.begun[-1], term=5, num_rounds=9)
            self._lead(store, store.restore_snapshot(self.snapshot), term=6, num_rounds=5)

    @contextlib.contextmanager
    def _storing(self, record: RoundRecord):
        self.begun.append(record)
        yield record
        self.num_done += 1

    def _install(self, store: DiskStore, record: RoundRecord) -> None:
        changed = differing(record, self.begun[-1] if self.begun else None)
        with self._storing(record):
            store.install(record, changed, entries_of(record))

    def _lead(self, store: DiskStore, record: RoundRecord, *, term: int, num_rounds: int) -> None:
        with self._storing(takeover(record, term)) as first:
            store.begin_term(term, first)
        for _ in range(num_rounds):
            record = self.begun[-1]
            with self._storing(following(record)[0]):
                rounds(store, record, 1)

    def _take_snapshot(self, store: DiskStore) -> None:
        cut = store.cut()
        name = SnapshotName(cut.record.term, cut.record.global_step)
        store.pin(cut)
        fields = {"versions": (), "participants": {}, "left_out": {}}
        store.snapshots.keep(Manifest(name=name, run_id=RUN, group=0, **fields), keep=1)
        self.snapshot = name


def number_loaded(life: Life, store: DiskStore) -> int:
    """Returns how many of the records lie up to the one that the store loads, which is checked."""
    if (loaded := store.load()) is None:
        return 0
    assert bits(loaded[1]) == bits(state_of(loaded[0]))
    return life.begun.index(loaded[0]) + 1


@pytest.mark.each_value
@pytest.mark.parametrize("durability", ["disk", "async"])
@pytest.mark.parametrize("restarts_first", [False, True])
@pytest.mark.parametrize("stride", [23, *for_release(1)])
def test_a_power_cut_before_any_sync_takes_no_more_than_the_durability_allows(
    durability: str, restarts_first: bool, stride: int
) -> None:
    for nth in itertools.count(1, stride):
        volume = DyingVolume(nth)
        life = Life(volume.root / "store", durability)
        with contextlib.suppress(Crash):
            life.live()
            break
        promised = life.num_done
        if restarts_first:  # The process then acknowledges or publishes what it has loaded.
            promised = number_loaded(life, life.open())
            assert promised >= life.num_done, "a dead process loses nothing"
        volume.cut_power(random.Random(nth))
        with contextlib.closing(life.open()) as store:
            may_lose = 0 if durability == "disk" else 2 * KEEP_ROUNDS
            assert number_loaded(life, store) >= promised - may_lose, f"at sync {nth}"
            names = [manifest.name for manifest in store.snapshots.complete()]
            assert life.snapshot is None or max(names) >= life.snapshot
            assert_holds(store, rounds(store, begin(store), 5))
            for name in names:
                record = store.restore_snapshot(name)
                assert bits(states_in(store)) == bits(state_of(record))
    assert nth > 100


def test_a_restart_syncs_the_record_that_its_predecessor_had_only_named() -> None:
    """A standby acknowledges the record that it has loaded, without writing it again."""
    volume = DyingVolume()
    store = open_disk(volume.root)
    record = begin(store)
    volume.nth = 4  # the entry, its name, the record, its name
    with pytest.raises(Crash):
        rounds(store, record, 1)
    path = volume.root / "group-000/term-00000001/round-0000000001.json"
    assert volume.exists(path)
    assert not volume.is_durable(path)
    assert open_disk(volume.root).load()[0].global_step == 1
    assert volume.is_durable(path)


def test_a_restart_syncs_the_positions_that_its_predecessor_had_only_named() -> None:
    volume = DyingVolume()
    store = open_disk(volume.root)
    volume.nth = 2
    with pytest.raises(Crash):
        store.keep_positions(Positions(1, {}))
    assert open_disk(volume.root).read_positions() == Positions(1, {})
    assert volume.is_durable(volume.root / "group-000/positions.json")


def test_a_restarted_shard_syncs_the_file_that_its_predecessor_had_only_named() -> None:
    volume = DyingVolume()
    store = ShardStore(volume.root / "shard", at_once, 2)
    file = RangeFile.parse(seed_name(0))
    volume.nth = 2
    with pytest.raises(Crash):
        store.write(file, b"weights", None)
    assert list(ShardStore(volume.root / "shard", at_once, 2).log.paths()) == [file]
    assert volume.is_durable(volume.root / "shard" / file.name)


def test_a_store_writes_the_same_files_in_memory_as_on_a_disk(tmp_path: Path) -> None:
    def contents(folder: Path) -> dict[str, object]:
        paths = (path for path in folder.iterdir() if path.name != "lock")
        return {x.name: contents(x) if presence.is_dir(x) else x.read_bytes() for x in paths}

    roots = tmp_path, MemoryVolume().root
    for root in roots:
        Life(root, "disk").live()
    on_disk, in_memory = map(contents, roots)
    assert on_disk == in_memory
    assert set(on_disk) == {"run.json", "group-000", "snapshots"}
