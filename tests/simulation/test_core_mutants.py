"""The core's tests catch every known fault that is injected into a copy of the core."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

from tests.simulation.core_mutants import MUTANTS, ROOT

SCRIPT = Path(__file__).parent / "core_mutants.py"


@pytest.mark.parametrize("mutant", MUTANTS, ids=lambda mutant: mutant.name)
def test_mutant_still_applies(mutant):
    path = ROOT / "synchronizer_server" / "core" / f"{mutant.module}.py"
    num_matches = path.read_text().count(mutant.before)
    assert num_matches == 1, f"{path} has changed; update {SCRIPT.name}"
    compile(path.read_text().replace(mutant.before, mutant.after), path, "exec")


@pytest.mark.release
@pytest.mark.timeout(900)
def test_every_mutant_is_caught():
    """One fork per mutant; the first failing test of the core's own suite ends it."""
    environment = {**os.environ, "OMP_NUM_THREADS": "1", "PYTHONDONTWRITEBYTECODE": "1"}
    result = subprocess.run(
        [sys.executable, str(SCRIPT)], capture_output=True, text=True, check=False, env=environment
    )
    assert result.returncode == 0, result.stdout + result.stderr
    assert "SURVIVES" not in result.stdout
    assert result.stdout.count("caught") >= 10
