"""A first run works without the calls and files that only Linux has."""

import os
import sys
from pathlib import Path

import pytest

from tests.support.fleet.harness import diloco

pytestmark = [pytest.mark.release, pytest.mark.fresh_processes]

ROOT = Path(__file__).parents[2]


@pytest.fixture(autouse=True)
def without_linux(tmp_path, monkeypatch):
    monkeypatch.setenv("PYTHONPATH", str(ROOT / "tests/support/without_linux"), prepend=os.pathsep)
    monkeypatch.chdir(tmp_path)


def test_a_script_trains_and_is_exported():
    script = (sys.executable, str(ROOT / "examples/evaluate.py"), "train")
    run = diloco("run", "--name=first", "--learners=1", "--global-steps=24", "--", *script)
    assert run.returncode == 0, run.stdout + run.stderr
    assert "only Linux is tested" in run.stdout
    for log in Path("runs/first/logs").iterdir():
        assert "Traceback" not in log.read_text()
    assert diloco("export", "runs/first", "--out", "model").returncode == 0


def test_chaos_says_what_it_needs():
    refused = diloco("chaos", "run", "leader-kill", "--short")
    assert "FAULT_IMPOSSIBLE: chaos on local processes needs Linux" in refused.stderr
