"""Writes the fixtures of learner checkpoint format 2. A later format gets a new folder.

python -m tests.compatibility.record_checkpoints
"""

from __future__ import annotations

import contextlib
import json
import shutil
import tempfile
from pathlib import Path

from tests.support.learner import island_cases as cases
from tests.support.learner.island_ranks import Job

CHECKPOINTS = Path(__file__).with_name("checkpoint-2")


def record() -> None:
    CHECKPOINTS.mkdir()
    with tempfile.TemporaryDirectory() as folder:
        files = Path(folder, "files")
        readings = {"plain": cases.restart("plain", str(files / "plain"), 3)}
        with contextlib.closing(Job(cases.__name__, Path(folder))) as job:
            readings["fsdp"] = job.run(cases.restart, "fsdp", str(files / "fsdp"), 3)[0]
        (files / "readings.json").write_text(json.dumps(readings))
        shutil.make_archive(str(CHECKPOINTS / "files"), "xztar", files, owner="root", group="root")


if __name__ == "__main__":
    record()
