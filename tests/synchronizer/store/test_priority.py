"""Checkpoints give way to commits on the disk."""

from __future__ import annotations

import os
from concurrent.futures import ThreadPoolExecutor, wait

import pytest

from decoupled_diloco.storage.fragment_log import FileId
from synchronizer_server.store import volume
from synchronizer_server.store.disk_files import DiskFiles
from synchronizer_server.store.paths import StorePaths
from synchronizer_server.store.priority import CommitPriority


def test_a_checkpoint_pauses_until_the_commit_has_ended():
    priority = CommitPriority()
    with ThreadPoolExecutor(1) as thread:
        with priority.hold():
            paused = thread.submit(priority.give_way, 10.0)
            assert not wait([paused], timeout=0.05).done
        assert wait([paused], timeout=10.0).done


def test_a_commit_that_never_ends_does_not_stop_a_checkpoint():
    priority = CommitPriority()
    with ThreadPoolExecutor(1) as thread, priority.hold():
        assert wait([thread.submit(priority.give_way, 0.001)], timeout=10.0).done


@pytest.mark.parametrize(("is_entry", "in_commit"), [(False, False), (False, True), (True, False)])
def test_only_a_background_checkpoint_pauses(tmp_path, monkeypatch, is_entry, in_commit):
    paths, file, pauses = StorePaths(tmp_path, 0, None), FileId(1, 0, 7, is_entry), []
    paths.term(1).mkdir(parents=True)
    disk, parts = DiskFiles(paths), [b"header", os.urandom(5 << 20)]
    monkeypatch.setattr(volume, "_bypass_cache", lambda _: True)  # not every file system can
    monkeypatch.setattr(disk.priority, "give_way", pauses.append)
    with (disk.priority if in_commit else CommitPriority()).hold():
        disk.write(file, parts, sync=True)
    disk.close()
    assert paths.file(file).read_bytes() == b"".join(parts)
    assert len(pauses) == (0 if is_entry or in_commit else 6)
