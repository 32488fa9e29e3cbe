"""A spool keeps its jobs in order, and its callers independent of the storage."""

import subprocess
import sys
import threading
import time
from functools import partial

import pytest

from decoupled_diloco import spool as module
from decoupled_diloco.spool import Spool

PATIENCE_S = 20.0


def test_a_job_is_done_when_submit_returns_on_healthy_storage(monkeypatch):
    monkeypatch.setattr(module, "_MAX_WAIT_S", PATIENCE_S)
    spool, done = Spool("a disk"), []
    spool.submit(partial(done.append, 1))
    assert done == [1]


@pytest.mark.slow_storage
def test_a_full_queue_drops_the_newest_jobs_and_logs_the_gap_once(caplog):
    spool, answers, done = Spool("a share", max_jobs=3), threading.Event(), []
    spool.submit(answers.wait)
    for number in range(10):
        spool.submit(partial(done.append, number))
    answers.set()
    spool.close(partial(done.append, "closed"), PATIENCE_S)
    assert done == [0, 1, "closed"]
    assert [record.levelname for record in caplog.records] == ["ERROR", "WARNING"]
    assert "8 writes were lost" in caplog.text


@pytest.mark.slow_storage
def test_callers_stop_waiting_for_slow_storage(monkeypatch):
    monkeypatch.setattr(module, "_BURST_S", 0.05)
    spool, done = Spool("a slow disk"), []
    for _ in range(20):
        spool.submit(lambda: done.append(time.sleep(0.02)))
    assert len(done) < 15
    spool.close(timeout_s=PATIENCE_S)
    assert len(done) == 20


def test_a_failed_job_does_not_stop_the_next(caplog):
    spool, done = Spool("a disk"), []
    spool.submit(partial(int, "x"))
    spool.close(partial(done.append, 1), PATIENCE_S)
    assert done == [1]
    assert "ValueError" in caplog.text


def test_the_jobs_of_a_forked_child_and_of_an_ending_process_are_done():
    script = """
import os, time
from decoupled_diloco.spool import Spool
spool = Spool("stdout")
spool.submit(lambda: (time.sleep(0.4), os.write(1, b"parent ")))
if not os.fork():
    spool.submit(lambda: os.write(1, b"child "))
    os._exit(0)
"""
    done = subprocess.run([sys.executable, "-c", script], capture_output=True, check=True)
    assert sorted(done.stdout.split()) == [b"child", b"parent"]
