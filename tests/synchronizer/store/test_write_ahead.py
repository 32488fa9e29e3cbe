"""A gradient is written during its outer step, which changes nothing about its commit."""

import errno
import os
import threading
from concurrent.futures import wait
from dataclasses import replace

import pytest

from decoupled_diloco.errors import DilocoError, Reason
from synchronizer_server.store import files
from synchronizer_server.store.disk import DiskStore
from tests.support.synchronizer.fake_learner import make_settings, serving
from tests.support.synchronizer.store_faults import open_disk
from tests.support.synchronizer.store_scenario import (
    assert_holds,
    begin,
    commit,
    entries_of,
    following,
    rounds,
)


@pytest.fixture
def store(tmp_path):
    opened = open_disk(tmp_path, "disk")
    yield opened
    opened.close()


def write_ahead(store, record, **changes):
    """Writes ahead of the round after ``record``, and returns that round."""
    record, _ = following(record)
    [(fragment, entry)] = entries_of(record).items()
    unknown = replace(entry.result, digest=bytes(32))
    store.write_ahead(fragment, replace(entry, result=unknown, **changes))
    wait(store._log.writer._drafts.values())
    return record


def no_room(_descriptor):
    raise OSError(errno.ENOSPC, "No space left on device")


@pytest.mark.parametrize("size", [0, 5, 4096, (1 << 22) + 1])
def test_finished_draft_holds_header_and_body(size, tmp_path):
    body = os.urandom(size)
    draft = files.Draft(tmp_path / "file", 6, body)
    assert not (tmp_path / "file").exists()
    draft.finish(b"header")
    assert [x.read_bytes() for x in tmp_path.iterdir()] == [b"header" + body]


@pytest.mark.parametrize(("changes", "is_used"), [({}, True), ({"checksum": "short"}, False)])
def test_commit_uses_a_draft_only_if_it_fits(changes, is_used, store, tmp_path):
    record = write_ahead(store, begin(store), **changes)
    [draft] = tmp_path.rglob("*.tmp")
    drafted = draft.read_bytes()
    commit(store, record)
    assert (len(draft.with_suffix("").read_bytes()) == len(drafted)) == is_used
    assert not draft.exists()
    assert_holds(store, record)


def test_full_disk_is_reported_by_the_commit_which_can_be_repeated(store, tmp_path, monkeypatch):
    seeded = begin(store)
    with monkeypatch.context() as patch:
        patch.setattr(os, "fsync", no_room)
        write_ahead(store, seeded)
    assert not list(tmp_path.rglob("*.tmp"))
    record = write_ahead(store, seeded)
    with monkeypatch.context() as patch:
        patch.setattr(os, "fsync", no_room)
        with pytest.raises(DilocoError) as caught:
            commit(store, record)
    assert caught.value.reason is Reason.DISK_FULL
    commit(store, record)
    assert_holds(store, record)


@pytest.mark.parametrize("fails", [False, True])
def test_record_is_synced_beside_its_entry_but_named_after_it(fails, store, tmp_path, monkeypatch):
    record = write_ahead(store, begin(store))
    records, is_awaited, seen = set(tmp_path.rglob("round-*")), threading.Event(), []
    finish, wait_for_entries = files.Draft.finish, store._log.writer.wait

    def late(draft, header):
        assert is_awaited.wait(30)
        seen.extend(x.suffix for x in set(tmp_path.rglob("round-*")) - records)
        if fails:
            raise DilocoError(Reason.DISK_FULL, "no room")
        finish(draft, header)

    def waiting():
        is_awaited.set()
        wait_for_entries()

    monkeypatch.setattr(files.Draft, "finish", late)
    monkeypatch.setattr(store._log.writer, "wait", waiting)
    if fails:
        with pytest.raises(DilocoError, match="no room"):
            commit(store, record)
        assert set(tmp_path.rglob("round-*")) == records
    commit(store, record)
    assert seen == [".tmp"]
    assert_holds(store, record)


@pytest.mark.parametrize("restarts", [False, True], ids=["new term", "crash"])
def test_draft_without_a_commit_never_counts_and_is_removed(restarts, store, tmp_path):
    record = rounds(store, begin(store), 2)
    write_ahead(store, record)
    if restarts:
        store.close()
        store = open_disk(tmp_path, "disk")
    assert_holds(store, record)
    begin(store)
    store.close()
    assert not list(tmp_path.rglob("*.tmp"))


@pytest.mark.asyncio
async def test_leader_writes_a_gradient_once_and_ahead_of_its_commit(tmp_path, monkeypatch):
    monkeypatch.setattr("synchronizer_server.leader.local_fragments._MIN_AHEAD_BYTES", 0)
    finished, finish = [], files.Draft.finish
    monkeypatch.setattr(files.Draft, "finish", lambda *x: finished.append(finish(*x)))
    settings = make_settings(num_learners=1)
    async with serving(settings=settings, store=DiskStore(tmp_path, settings.run_id)) as fleet:
        (a,) = await fleet.seeded("a")
        await a.turn()
        await fleet.committed_is(1)
        assert len(finished) == 1
        assert fleet.store.cut().state(1).published.tobytes() == fleet.published()[1][1]
