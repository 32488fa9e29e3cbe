"""Checkpoints give way to commits on the disk."""

import os
from concurrent.futures import ThreadPoolExecutor, wait

import pytest

from decoupled_diloco.storage.range_files import WHOLE, Position, RangeFile
from synchronizer_server.store import volume
from synchronizer_server.store.range_log import LogWriter


def test_a_checkpoint_pauses_until_the_commit_has_ended(tmp_path):
    writer = LogWriter(tmp_path)
    with ThreadPoolExecutor(1) as thread:
        with writer.urgently():
            paused = thread.submit(writer._give_way, 10.0)
            assert not wait([paused], timeout=0.05).done
        assert wait([paused], timeout=10.0).done


def test_a_commit_that_never_ends_does_not_stop_a_checkpoint(tmp_path):
    writer = LogWriter(tmp_path)
    with ThreadPoolExecutor(1) as thread, writer.urgently():
        assert wait([thread.submit(writer._give_way, 0.001)], timeout=10.0).done


@pytest.mark.parametrize("is_background", [False, True])
def test_only_a_background_checkpoint_pauses(tmp_path, monkeypatch, is_background):
    file, pauses = RangeFile(WHOLE, 0, Position(1, 7), is_entry=False), []
    writer, parts = LogWriter(tmp_path), [b"header", os.urandom(5 << 20)]
    monkeypatch.setattr(volume, "_bypass_cache", lambda _: True)  # not every file system can
    monkeypatch.setattr(writer, "_give_way", pauses.append)
    if is_background:
        writer.write_in_background(file, parts)
    else:
        writer.write(file, parts, sync=True)
    assert (tmp_path / file.name).read_bytes() == b"".join(parts)
    assert len(pauses) == (6 if is_background else 0)
