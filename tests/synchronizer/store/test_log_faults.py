"""Crashes, I/O errors and power cuts during commits and checkpoints lose no published round."""

import contextlib
import errno
import itertools
import os
import resource
import shutil

import pytest

from decoupled_diloco.errors import DilocoError, Reason
from tests.support.synchronizer.store_faults import Crash, failing, open_disk, refused
from tests.support.synchronizer.store_scenario import (
    assert_holds,
    begin,
    commit,
    entry_name,
    following,
    logs_of,
    rounds,
    seed_name,
)

OPTIONS = {"keep_rounds": 1, "checkpoint_every": 2, "num_retained": 0}
NUM_ROUNDS = 6
"""With `OPTIONS`, enough rounds to write a checkpoint, adopt it and remove the files before it."""


def assert_continues(path, durability, allowed):
    """A restart finds one of the allowed records, and later removes all that the fault left."""
    store = open_disk(path, durability, **OPTIONS)
    record, _ = store.load()
    assert record in allowed
    assert_holds(store, record)
    record = rounds(store, begin(store), 3, logged=False)
    assert_holds(store, record)
    store.close()
    assert not [*path.glob("*/term-00000001/*"), *path.glob("*/log/*.term-00000001.*")]


@pytest.mark.each_value
@pytest.mark.parametrize("after_effect", [False, True], ids=["before", "after"])
@pytest.mark.parametrize("operation", ["replace", "fsync", "unlink"])
@pytest.mark.parametrize("durability", ["disk", "async"])
def test_crash_at_any_file_operation_keeps_every_published_round(
    tmp_path, monkeypatch, durability, operation, after_effect
):
    for at in itertools.count(1):
        store = open_disk(tmp_path / str(at), durability, **OPTIONS)
        published = pending = begin(store)
        crash = failing(monkeypatch, operation, at, Crash(), after=after_effect)
        with contextlib.suppress(Crash), crash as calls:
            for _ in range(NUM_ROUNDS):
                commit(store, pending := following(published)[0])
                published = pending
        store.close()
        if calls[0] < at:
            break
        assert_continues(tmp_path / str(at), durability, (published, pending))
    assert at > NUM_ROUNDS
    assert not list((tmp_path / str(at)).rglob(seed_name(2))), "it was replaced"


@pytest.mark.each_value
@pytest.mark.parametrize("code", [errno.ENOSPC, errno.EIO], ids=["full", "broken"])
@pytest.mark.parametrize("operation", ["replace", "fsync", "unlink"])
@pytest.mark.parametrize("durability", ["disk", "async"])
def test_error_at_any_file_operation_fails_at_most_one_attempt(
    tmp_path, monkeypatch, durability, operation, code
):
    expected = Reason.DISK_FULL if code == errno.ENOSPC else Reason.STORAGE_FAILED
    for at in itertools.count(1):
        store = open_disk(tmp_path / str(at), durability, **OPTIONS)
        record, reasons = begin(store), []
        with failing(monkeypatch, operation, at, OSError(code, "fault"), after=False) as calls:
            while record.global_step < NUM_ROUNDS and len(reasons) < 2:
                try:
                    record = rounds(store, record, 1)
                except DilocoError as error:
                    reasons.append(error.reason)
                    assert store.cut().record == record
        assert reasons in ([], [expected])
        assert_holds(store, record)
        store.close()
        assert not list(tmp_path.glob(f"{at}/**/*.tmp"))
        if calls[0] < at:
            break
    assert at > NUM_ROUNDS


def test_disk_too_full_for_checkpoints_still_commits_and_catches_up(tmp_path, caplog):
    """The kernel refuses the checkpoints, because only they are written under the size limit."""
    jobs = []
    store = open_disk(tmp_path, **OPTIONS, background=jobs.append)
    record, limits = begin(store), resource.getrlimit(resource.RLIMIT_FSIZE)
    for size in [100] * 12 + [limits[0]] * 4:
        record = rounds(store, record, 1)
        resource.setrlimit(resource.RLIMIT_FSIZE, (size, limits[1]))
        try:
            while jobs:
                jobs.pop()()
        finally:
            resource.setrlimit(resource.RLIMIT_FSIZE, limits)
        assert not list(tmp_path.rglob("*.tmp"))
    assert "so its log grows: DISK_FULL" in caplog.text
    assert [log[0] for log in logs_of(store)] == [15, 16, 14]
    assert_holds(store, record)
    store.close()


@pytest.mark.parametrize("damage", ["torn", "missing"])
@pytest.mark.parametrize("durability", ["disk", "standby", "async"])
def test_log_tail_is_passed_over_only_where_it_was_not_forced(tmp_path, durability, damage):
    store = open_disk(tmp_path, durability, keep_rounds=4)
    before = rounds(store, begin(store), 4)
    rounds(store, before, 1)
    (file,) = tmp_path.rglob(entry_name(5))
    file.unlink() if damage == "missing" else os.truncate(file, file.stat().st_size - 1)
    if durability == "disk":
        refused(store, Reason.STORE_LOST if damage == "missing" else Reason.STORE_CORRUPT, file)
    else:
        assert_holds(store, before)
        assert_holds(store, rounds(store, begin(store), 4))
    store.close()


@pytest.mark.parametrize(("durability", "most_lost"), [("disk", 0), ("standby", 0), ("async", 4)])
def test_power_cut_after_any_round_loses_no_more_than_the_durability_allows(
    tmp_path, monkeypatch, durability, most_lost
):
    """The cut empties every file that was never forced out. No standby is in sync."""
    durable, fsync, unlink = set(), os.fsync, os.unlink

    def noting_fsync(descriptor):
        durable.add(os.readlink(f"/proc/self/fd/{descriptor}").removesuffix(".tmp"))
        fsync(descriptor)

    def noting_unlink(path):
        durable.discard(str(path))
        unlink(path)

    monkeypatch.setattr(os, "fsync", noting_fsync)
    monkeypatch.setattr(os, "unlink", noting_unlink)
    root = tmp_path.resolve() / "store"
    store = open_disk(root, durability, **OPTIONS | {"keep_rounds": 2})
    made = [begin(store)]
    for step in range(1, 16):
        made.append(rounds(store, made[-1], 1))
        if durability == "standby":
            if step % 2:
                continue
            store.flush()
        copy = shutil.copytree(root, tmp_path / str(step))
        for path in (*root.glob("*/term-*/*"), *root.glob("*/log/*")):
            if str(path) not in durable:
                os.truncate(copy / path.relative_to(root), 0)
        assert_continues(copy, durability, made[-1 - most_lost :])
    store.close()
