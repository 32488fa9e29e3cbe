"""The journal loses lines rather than training, and logs the loss."""

import json
import logging
import os
import threading
from pathlib import Path

import pytest

from decoupled_diloco.errors import DilocoError
from decoupled_diloco.telemetry.journal import Journal


def kinds(path: Path) -> list[str]:
    return [json.loads(line)["kind"] for line in path.read_text().splitlines() if line.strip()]


def test_without_a_path_nothing_is_written(tmp_path):
    Journal(None).write("start")
    assert not list(tmp_path.iterdir())


def test_restarts_append_to_one_file(tmp_path):
    path = tmp_path / "deeper" / "journal.jsonl"
    for kind in ("start", "again"):
        journal = Journal(path, wall=lambda: 7.0)
        journal.write(kind, term=1)
        journal.close()
        journal.write("after the end")
    assert kinds(path) == ["start", "again"]
    assert path.read_text().count("\n") == 2
    assert json.loads(path.read_text().splitlines()[0]) == {"kind": "start", "time": 7.0, "term": 1}


def test_line_torn_by_a_crash_harms_no_other(tmp_path):
    path = tmp_path / "journal.jsonl"
    path.write_text('{"kind": "start"}\n{"kind": "rou')
    journal = Journal(path)
    journal.write("start")
    journal.close()
    lines = path.read_text().splitlines()
    assert lines[1] == '{"kind": "rou'
    assert json.loads(lines[2])["kind"] == "start"


@pytest.mark.skipif(not Path("/dev/full").exists(), reason="no device that is always full")
def test_full_disk_drops_lines_and_logs_start_and_end_once(tmp_path, caplog):
    caplog.set_level(logging.INFO)
    path = tmp_path / "journal.jsonl"
    journal = Journal(path)
    journal.write("before")
    with Path("/dev/full").open("ab", buffering=0) as full:
        disk, journal._file = journal._file, full
        journal.write("lost")
        journal.write("lost too")
        journal._file = disk
    journal.write("after")
    journal.write("later")
    journal.close()
    assert kinds(path) == ["before", "after", "later"]
    assert [record.levelname for record in caplog.records] == ["ERROR", "WARNING"]
    assert "2 lines were lost" in caplog.text


def test_observer_receives_every_event_with_or_without_a_file(tmp_path):
    for path in (None, tmp_path / "journal.jsonl"):
        heard = []
        journal = Journal(
            path, observer=lambda kind, fields, heard=heard: heard.append((kind, fields))
        )
        journal.write("start", term=1)
        journal.close()
        journal.write("stop")
        assert heard == [("start", {"term": 1}), ("stop", {})]


def test_a_link_is_not_rotated(tmp_path, monkeypatch):
    monkeypatch.setattr("decoupled_diloco.telemetry.journal.SEGMENT_BYTES", 1)
    (tmp_path / "stdout").symlink_to(tmp_path / "target")
    journal = Journal(tmp_path / "stdout")
    journal.write("start")
    journal.close()
    assert kinds(tmp_path / "stdout") == ["start"]


def test_a_failed_rotation_loses_no_line(tmp_path, monkeypatch, caplog):
    def refuse(*_):
        raise PermissionError

    monkeypatch.setattr("decoupled_diloco.telemetry.journal.SEGMENT_BYTES", 100)
    monkeypatch.setattr(Path, "rename", refuse)
    journal = Journal(tmp_path / "journal.jsonl", wall=lambda: 7.0)
    for _ in range(6):
        journal.write("step")
    journal.close()
    assert kinds(tmp_path / "journal.jsonl") == ["step"] * 6
    assert len(caplog.records) == 1


def test_a_path_that_cannot_be_opened_is_refused(tmp_path):
    with pytest.raises(DilocoError, match=r"^STORAGE_FAILED: opening .* failed"):
        Journal(tmp_path)


@pytest.mark.slow_storage
def test_lines_wait_in_order_for_storage_that_hangs_from_the_start(tmp_path, monkeypatch):
    os.mkfifo(path := tmp_path / "pipe")  # Opening it waits for a reader.
    monkeypatch.setattr("decoupled_diloco.telemetry.journal._is_torn", lambda _: False)

    def use():
        journal = Journal(path)
        for number in range(100):
            journal.write(str(number))
        journal.close()

    (thread := threading.Thread(target=use, daemon=True)).start()
    thread.join(20)
    assert not thread.is_alive()
    assert kinds(path) == [str(number) for number in range(100)]
