"""Worker processes prepare the same corpus as one process, and end with their parent."""

import json
import os
import shutil
import signal
import subprocess
import sys
from pathlib import Path

import numpy as np
import pytest

from decoupled_diloco.errors import Reason, UsageError
from decoupled_diloco.processes import descendants
from learner_client.train.corpus import write_corpus
from learner_client.train.sources.reading import Reading
from learner_client.train.tokenizer import ByteTokenizer, HFTokenizer
from learner_client.train.tokens import parts, workers
from learner_client.train.tokens.plan import CorpusOptions, plan_corpus
from tests.support.messages import raises

pytestmark = pytest.mark.integration

READING = Reading(tokenizer=ByteTokenizer(), text_field="text", max_bad_fraction=0)
PARENT = """
import pathlib, sys
from learner_client.train.tokens.workers import *
from learner_client.train.tokenizer import ByteTokenizer
from learner_client.train.sources.formats import Format
from learner_client.train.sources.listing import ListedFile
from learner_client.train.sources.streams import DataFile

listed = ListedFile(
    file=DataFile.at(sys.argv[1]), format=Format.TEXT, source=0, holds_ids=False, layout=None
)
reading = Reading(tokenizer=ByteTokenizer(), text_field="text", max_bad_fraction=0)
WorkerProcess(reading, pathlib.Path(sys.argv[1]).parent, 1).run(Task([listed], False), print)
"""


@pytest.fixture
def texts(tmp_path, monkeypatch):
    """Three files that each make a part, on a machine with two cores."""
    monkeypatch.setattr(parts, "PART_BYTES", 100)
    monkeypatch.setattr(workers, "usable_cores", lambda: 2)
    (folder := tmp_path / "texts").mkdir()
    for name in "abc":
        (folder / f"{name}.txt").write_text(name * 200)
    return folder


@pytest.fixture
def stuck_tasks(texts):
    """The tasks of the files. The first never ends, because its file has become a pipe."""
    tasks = plan_corpus([str(texts)], CorpusOptions()).train
    (texts / "a.txt").unlink()
    os.mkfifo(texts / "a.txt")
    return tasks


def live_workers():
    name = workers.__name__.encode()
    return [x for x in descendants(os.getpid()) if name in Path(f"/proc/{x}/cmdline").read_bytes()]


def test_workers_give_the_same_corpus(texts, tmp_path, monkeypatch):
    pytest.importorskip("tokenizers")
    ByteTokenizer().save(tmp_path)
    (tmp_path / "tokenizer_config.json").write_text(json.dumps({"eos_token": "!"}))
    tokenizer = HFTokenizer(tmp_path / "tokenizer.json")
    np.arange(200, dtype="<u2").tofile(tmp_path / "ids.bin")
    archive = shutil.make_archive(tmp_path / "more", "zip", texts)
    sources = [str(texts), f"zip://*.txt::{archive}", f"file://{tmp_path}/ids.bin"]
    options = {"sequence_length": 8, "token_dtype": "uint16", "corpus_format": "indexed"}
    with monkeypatch.context() as alone:
        alone.setattr(workers, "usable_cores", lambda: 1)
        wanted = write_corpus(sources, tmp_path / "alone", tokenizer, **options)
    monkeypatch.delattr(workers, "run_task")
    progress = []
    options["on_progress"] = lambda *x: progress.append(x)
    assert write_corpus(sources, tmp_path / "out", tokenizer, **options) == wanted
    assert progress == sorted(progress)
    assert progress[-1] == (1600, 1600)
    assert not live_workers()


def test_an_error_arrives_whole_and_ends_the_other_workers(texts, stuck_tasks, tmp_path):
    (texts / "b.txt").write_bytes(b"\0" * 200)
    with pytest.raises(UsageError, match=r"b\.txt is not text") as caught:
        workers.run_tasks(stuck_tasks, READING, tmp_path, lambda *_: None)
    assert caught.value.reason is Reason.DATA_BINARY
    assert caught.value.details["path"] == str(texts / "b.txt")
    assert not live_workers()


def test_finished_parts_outlast_the_death_of_a_worker(stuck_tasks, tmp_path):
    def finished():
        return [bool(parts.finished_part(x, READING, tmp_path)) for x in stuck_tasks]

    def kill_once_stuck(*_):
        if not killed and finished()[-1]:
            killed.extend(live_workers())
            for process in killed:
                os.kill(process, signal.SIGKILL)

    killed = []
    with raises(Reason.UNAVAILABLE, "died"):
        workers.run_tasks(stuck_tasks, READING, tmp_path, kill_once_stuck)
    assert finished() == [False, True, True]


def test_a_busy_worker_ends_when_its_parent_is_killed(tmp_path):
    os.mkfifo(pipe := tmp_path / "a.txt")
    command = [sys.executable, "-c", PARENT, str(pipe)]
    # Opening the pipe waits until the worker reads it.
    with subprocess.Popen(command, stderr=subprocess.PIPE) as parent, pipe.open("wb"):
        parent.kill()
        # The worker shares the parent's standard error, which ends only when both have exited.
        assert parent.communicate(timeout=30) == (None, b"")
