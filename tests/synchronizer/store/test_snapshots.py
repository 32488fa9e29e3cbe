"""Snapshots in the stores: one conformance suite, and what the disk alone must do."""

import contextlib
import dataclasses
import errno
import os
from collections.abc import Iterator
from pathlib import Path

import pytest

from decoupled_diloco import machine
from decoupled_diloco.errors import DilocoError, Reason
from decoupled_diloco.storage.cuts import StoredCut
from decoupled_diloco.storage.snapshots import MANIFEST, SnapshotName
from decoupled_diloco.values.versions import Incarnation
from synchronizer_server.core.records import RoundRecord
from synchronizer_server.core.snapshot_series import MOST_KEPT
from synchronizer_server.store.base import Manifest
from synchronizer_server.store.disk import DiskStore
from tests.support.synchronizer.store_faults import Crash, failing, open_disk
from tests.support.synchronizer.store_reopen import Reopen, reopening
from tests.support.synchronizer.store_scenario import (
    RUN,
    assert_holds,
    begin,
    bits,
    commit,
    following,
    name_of,
    rounds,
    state_of,
    states_in,
    takeover,
)


@pytest.fixture(params=["memory", "disk", "async"])
def reopen(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[Reopen]:
    with reopening(request.param, tmp_path, checkpoint_every=3) as restart:
        yield restart


def manifest_of(record: RoundRecord) -> Manifest:
    return Manifest(
        name=name_of(record),
        run_id=RUN,
        group=0,
        versions=tuple(str(version) for version in record.versions),
        participants={"a": Incarnation(1, 1), "b": Incarnation(1, 2)},
        left_out={"c": "gone"},
    )


def snapshot(store: DiskStore, record: RoundRecord, keep: int = 2) -> SnapshotName:
    assert store.cut().record == record
    store.pin(store.cut())
    store.snapshots.keep(manifest_of(record), keep)
    return name_of(record)


def names(store: DiskStore) -> list[SnapshotName]:
    return [manifest.name for manifest in store.snapshots.complete()]


def restore_snapshot(store: DiskStore, name: SnapshotName) -> RoundRecord:
    """Restores a snapshot under a new term, as a resume does."""
    record = store.restore_snapshot(name)
    assert bits(states_in(store)) == bits(state_of(record))
    taken_over = takeover(record, 1 + store.highest_term())
    store.begin_term(taken_over.term, taken_over)
    return taken_over


def test_a_snapshot_brings_its_round_back_long_after_the_store_has_removed_it(
    reopen: Reopen,
) -> None:
    store = reopen()
    cut = rounds(store, begin(store), 5)
    name = snapshot(store, cut)
    newest = rounds(store, cut, 30)
    store = reopen()
    assert_holds(store, newest)
    assert store.snapshots.complete() == [manifest_of(cut)]
    record = restore_snapshot(store, name)
    assert record == takeover(cut, 2)
    assert_holds(reopen(), record)


def test_run_continues_from_a_snapshot_and_can_restore_again(reopen: Reopen) -> None:
    store = reopen()
    cut = rounds(store, begin(store), 5)
    name = snapshot(store, cut)
    rounds(store, cut, 9)
    for term in (2, 4, 6, 8):
        record = restore_snapshot(store := reopen(), name)
        assert record.term == term
        record = rounds(store, record, 7)
        assert_holds(store := reopen(), record)
        assert begin(store) == takeover(record, term + 1), "an ordinary restart in between"
        record = rounds(store, takeover(record, term + 1), 2)
        assert_holds(reopen(), record)


def test_the_same_step_on_another_lineage_is_another_snapshot(reopen: Reopen) -> None:
    store = reopen()
    first = rounds(store, begin(store), 4)
    snapshot(store, first)
    second = rounds(store, first, 3)
    snapshot(store, second)
    store = reopen()
    again = rounds(store, restore_snapshot(store, name_of(first)), 3)
    assert again.global_step == second.global_step
    snapshot(store, again, keep=3)
    assert names(store) == [name_of(first), name_of(second), name_of(again)]
    store = reopen()
    assert restore_snapshot(store, name_of(second)).versions == second.versions


def test_only_the_newest_complete_ones_are_kept(reopen: Reopen) -> None:
    record = begin(store := reopen())
    for _ in range(5):
        record = rounds(store, record, 2)
        snapshot(store, record, keep=2)
    assert [name.global_step for name in names(store)] == [8, 10]
    snapshot(store, record := rounds(store, record, 2), keep=1)
    assert names(store) == [name_of(record)]


def test_a_series_spans_the_run_and_spares_permanent_ones(reopen: Reopen) -> None:
    record = rounds(store := reopen(), begin(store), 1)
    store.pin(store.cut())
    store.snapshots.keep(dataclasses.replace(manifest_of(record), is_permanent=True), 0)
    for _ in range(20):
        snapshot(store, record := rounds(store, record, 1), keep=0)
    first, *series = (name.global_step for name in names(store))
    assert (first, len(series), series[-2:]) == (1, MOST_KEPT, [20, 21])
    assert series[0] < 10


def test_a_series_takes_a_quarter_of_the_disk(tmp_path: Path, monkeypatch) -> None:
    record = begin(store := open_disk(tmp_path))
    folder = tmp_path / "snapshots"

    def used() -> int:
        return sum(path.stat().st_size for path in folder.glob("*/*"))

    snapshot(store, record := rounds(store, record, 4), keep=0)
    disk = 20 * used()
    monkeypatch.setattr(machine, "free_disk", lambda _: disk - used())
    for _ in range(8):
        snapshot(store, record := rounds(store, record, 1), keep=0)
        assert used() <= disk / 4
    assert len(names(store)) > 1


def test_an_incomplete_one_replaces_nothing_and_is_gone_after_a_restart(reopen: Reopen) -> None:
    store = reopen()
    complete = rounds(store, begin(store), 3)
    snapshot(store, complete)
    pending = rounds(store, complete, 3)
    store.pin(store.cut())
    assert names(store) == [name_of(complete)]
    with pytest.raises(DilocoError, match=r"there are: 1\.3") as caught:
        store.restore_snapshot(name_of(pending))
    assert caught.value.reason is Reason.SNAPSHOT_NOT_FOUND
    begin(store := reopen())
    assert names(store) == [name_of(complete)]
    restore_snapshot(reopen(), name_of(complete))


def test_a_dropped_one_is_gone_and_dropping_it_again_is_fine(reopen: Reopen) -> None:
    store = reopen()
    record = rounds(store, begin(store), 3)
    store.pin(store.cut())
    store.snapshots.drop(name_of(record))
    store.snapshots.drop(name_of(record))
    assert store.snapshots.complete() == []
    assert_holds(store, record)


def test_restore_changes_nothing_until_the_term_begins(reopen: Reopen) -> None:
    store = reopen()
    cut = rounds(store, begin(store), 3)
    snapshot(store, cut)
    newest = rounds(store, cut, 4)
    store = reopen()
    store.restore_snapshot(name_of(cut))
    assert_holds(reopen(), newest)


# -- the disk alone ------------------------------------------------------------------------------


def test_rounds_given_up_stay_on_the_disk(tmp_path: Path) -> None:
    store = open_disk(tmp_path)
    cut = rounds(store, begin(store), 3)
    snapshot(store, cut)
    newest = rounds(store, cut, 4)
    rounds(store, restore_snapshot(store, name_of(cut)), 5)
    store.close()
    (tmp_path / "group-000" / "term-00000002").rename(tmp_path / "elsewhere")
    assert_holds(store := open_disk(tmp_path), newest)
    store.close()


def refuse_links(monkeypatch: pytest.MonkeyPatch, code: int = errno.EXDEV) -> None:
    def refuse(*_: object) -> None:
        raise OSError(code, os.strerror(code))

    monkeypatch.setattr(os, "link", refuse)


def test_a_snapshot_consists_of_links_if_the_disk_is_short(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    with contextlib.closing(open_disk(tmp_path)) as store:
        cut = rounds(store, begin(store), 3)
        monkeypatch.setattr(machine, "free_disk", lambda _: 1000)
        folder = tmp_path / "snapshots" / str(snapshot(store, cut))
    assert {path.stat().st_nlink for path in folder.glob("shard-*")} == {2}


@pytest.mark.parametrize("code", [None, errno.EPERM, errno.EXDEV])
def test_checkpoints_and_logs_are_copied(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, code: int | None
) -> None:
    """With an error code, the disk is short, but it has no hard links."""
    store = open_disk(tmp_path, checkpoint_every=4)
    cut = rounds(store, begin(store), 11)
    if code is not None:
        monkeypatch.setattr(machine, "free_disk", lambda _: 1000)
        refuse_links(monkeypatch, code)
    name = snapshot(store, cut)
    copies = list((tmp_path / "snapshots" / str(name)).iterdir())
    assert {path.suffix for path in copies} == {"", ".json", ".checkpoint", ".entry"}
    assert {path.stat().st_nlink for path in copies} == {1}
    rounds(store, cut, 40)
    assert_holds(store, rounds(store, restore_snapshot(store, name), 40))
    assert not (tmp_path / "group-000/term-00000001").exists()
    store.close()


def test_full_disk_while_a_snapshot_is_copied_back_keeps_the_newest_round(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The snapshot and the newest record build on the same versions."""
    store = open_disk(tmp_path)
    cut = rounds(store, begin(store), 2)
    name = snapshot(store, cut)
    newest = rounds(store, cut, 2)
    for at in range(1, 1 + len(cut.versions)):
        with (
            failing(monkeypatch, "replace", at, OSError(errno.ENOSPC, "full"), after=False),
            pytest.raises(DilocoError, match="DISK_FULL"),
        ):
            store.restore_snapshot(name)
        assert_holds(store, newest)
    store.close()


def test_a_restore_does_not_replay_a_store_that_has_just_been_checked(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    with contextlib.closing(open_disk(tmp_path)) as store:
        cut = rounds(store, begin(store), 2)
        name = snapshot(store, cut)
        rounds(store, cut, 5)
    replayed = set()
    read = StoredCut.read

    def note_and_read(stored: StoredCut, fragment: int) -> object:
        replayed.add(stored._stored.record.global_step)
        return read(stored, fragment)

    with contextlib.closing(open_disk(tmp_path)) as store:
        store.check()
        monkeypatch.setattr(StoredCut, "read", note_and_read)
        assert restore_snapshot(store, name) == takeover(cut, 2)
    assert replayed == {cut.global_step}


def test_cut_is_pinned_long_after_its_round(reopen: Reopen) -> None:
    """The thread that writes snapshots may lag behind the commits."""
    store = reopen()
    record = rounds(store, begin(store), 5)
    cut = store.cut()
    rounds(store, record, 60)
    store.pin(cut)
    store.snapshots.keep(manifest_of(record), 1)
    assert restore_snapshot(reopen(), name_of(record)) == takeover(record, 2)


@pytest.mark.parametrize("damage", ["flip", "cut", "lose"])
@pytest.mark.parametrize("kind", ["round", "checkpoint", "entry", MANIFEST])
def test_damaged_snapshot_is_refused_and_the_store_continues(
    tmp_path: Path, kind: str, damage: str
) -> None:
    store = open_disk(tmp_path)
    cut = rounds(store, begin(store), 5)
    name = snapshot(store, cut)
    newest = rounds(store, cut, 9)
    directory = tmp_path / "snapshots" / str(name)
    path = next(p for p in sorted(directory.iterdir()) if kind in p.name)
    content = bytearray(path.read_bytes())
    path.unlink()
    if damage == "flip":
        content[len(content) // 2] ^= 1
    if damage != "lose":
        path.write_bytes(content if damage == "flip" else content[:-1])
    store.close()
    store = open_disk(tmp_path)
    with pytest.raises(DilocoError) as caught:
        store.restore_snapshot(name)
    expected = {
        "round": {Reason.STORE_CORRUPT},
        "checkpoint": {Reason.STORE_CORRUPT, Reason.STORE_LOST},
        "entry": {Reason.STORE_CORRUPT, Reason.STORE_LOST},
        MANIFEST: {Reason.SNAPSHOT_NOT_FOUND},
    }
    assert caught.value.reason in expected[kind]
    assert_holds(store, newest)
    store.close()


def test_snapshot_restores_a_store_with_damaged_newer_rounds(tmp_path: Path) -> None:
    store = open_disk(tmp_path)
    cut = rounds(store, begin(store), 5)
    name = snapshot(store, cut)
    newest = rounds(store, cut, 9)
    for path in (tmp_path / "group-000").rglob(f"*-{newest.global_step:010d}.*"):
        path.write_bytes(b"")
    store.close()
    store = open_disk(tmp_path)
    with pytest.raises(DilocoError):
        store.load()
    record = restore_snapshot(store, name)
    store.close()
    assert_holds(store := open_disk(tmp_path), record)
    store.close()


OPERATIONS = ["replace", "fsync", "unlink", "link", "mkdir", "rmdir"]


@pytest.mark.release
@pytest.mark.parametrize("after_effect", [False, True], ids=["before", "after"])
@pytest.mark.parametrize("operation", OPERATIONS)
def test_a_crash_at_any_file_operation_leaves_the_complete_ones_before_or_after(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, operation: str, after_effect: bool
) -> None:
    crashes = 0
    if operation == "link":  # Only a disk that is short gets links.
        monkeypatch.setattr(machine, "free_disk", lambda _: 1000)
    for at in range(1, 1000):
        path = tmp_path / str(at)
        store = open_disk(path)
        first = rounds(store, begin(store), 2)
        snapshot(store, first)
        second = rounds(store, first, 6)
        with failing(monkeypatch, operation, at, Crash(), after=after_effect) as calls:
            try:
                snapshot(store, second, keep=1)
            except Crash:
                crashes += 1
        store.close()
        store = open_disk(path)
        assert_holds(store, second)
        there = names(store)
        if calls[0] < at:
            assert there == [name_of(second)]
            store.close()
            break
        assert there in (
            [name_of(first)],
            [name_of(first), name_of(second)],
            [name_of(second)],
        )
        record = begin(store)
        store.snapshots.clean(record.term)
        left = {p.name for p in (path / "snapshots").iterdir()}
        assert left == {str(name) for name in there}, "leftovers are cleaned at the start"
        for name in there:
            assert store.restore_snapshot(name).global_step == name.global_step
        store.load()
        begin(store)
        assert record.global_step == second.global_step
        store.close()
    assert crashes == at - 1
    assert crashes > 0


@pytest.mark.parametrize("operation", ["replace", "fsync", "link"])
def test_a_full_disk_fails_the_snapshot_and_nothing_else(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, operation: str
) -> None:
    failures = 0
    if operation == "link":  # Only a disk that is short gets links.
        monkeypatch.setattr(machine, "free_disk", lambda _: 1000)
    for at in range(1, 1000):
        store = open_disk(tmp_path / str(at))
        first = rounds(store, begin(store), 2)
        snapshot(store, first)
        second = rounds(store, first, 2)
        error = OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))
        with failing(monkeypatch, operation, at, error, after=False) as calls:
            try:
                snapshot(store, second)
            except DilocoError as refused:
                assert refused.reason is Reason.DISK_FULL  # noqa: PT017 - it may go through
                failures += 1
        if calls[0] < at:
            store.close()
            break
        if name_of(second) not in names(store):
            store.snapshots.drop(name_of(second))
            assert names(store) == [name_of(first)]
        assert_holds(store, second)
        begin(store)
        commit(store, following(takeover(second, 2))[0])
        store.close()
    assert failures > 0


@pytest.mark.parametrize("operation", ["replace", "fsync", "unlink", "mkdir"])
def test_crash_during_restore_leaves_the_newest_round_or_the_snapshot(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, operation: str
) -> None:
    for at in range(1, 1000):
        path = tmp_path / str(at)
        store = open_disk(path, checkpoint_every=2, num_retained=0)  # removes the cut's files
        cut = rounds(store, begin(store), 2)
        snapshot(store, cut)
        newest = rounds(store, cut, 9)
        store.close()
        store = open_disk(path)
        crash = failing(monkeypatch, operation, at, Crash(), after=False)
        with contextlib.suppress(Crash), crash as calls:
            restore_snapshot(store, name_of(cut))
        store.close()
        store = open_disk(path)
        loaded = store.load()
        assert loaded is not None
        assert loaded[0] in (newest, takeover(cut, 2))
        assert_holds(store, loaded[0])
        going_on = restore_snapshot(store, name_of(cut))
        assert_holds(store, going_on)
        store.close()
        if calls[0] < at:
            break
    assert at > 1


@pytest.mark.parametrize("text", ["", "1", "1.", "01.2", "1.2.3", "-1.2", "1.2 ", "../1.2", "a.b"])
def test_invalid_snapshot_name_is_refused(text: str) -> None:
    with pytest.raises(DilocoError, match=r"^CONFIG_INVALID.*TERM\.GLOBAL_STEP"):
        SnapshotName.parse(text)


def test_a_name_reads_as_it_is_written() -> None:
    assert SnapshotName.parse("12.3400") == SnapshotName(12, 3400)
    assert str(SnapshotName(12, 3400)) == "12.3400"
    assert SnapshotName(2, 5) > SnapshotName(1, 900), "a later term has gone back"
