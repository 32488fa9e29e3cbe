"""The simulation catches every known bug that is put back into the shipped code."""

import contextlib
import os
import subprocess
import sys
from pathlib import Path

import pytest

from tests.simulation.simulation_mutants import CAUGHT_BY, MUTANTS, _Mutated
from tests.simulation.stale_mutants import refusing_stale_code

SCRIPT = Path(__file__).parent / "simulation_mutants.py"


@pytest.mark.parametrize("mutant", MUTANTS, ids=lambda mutant: mutant.name)
def test_mutant_still_applies(mutant):
    """The loader asserts that each edit matches the source exactly once."""
    assert mutant.name in CAUGHT_BY
    for module, _, _ in mutant.edits:
        loader = _Mutated(module, mutant)
        compile(loader._source, loader.path, "exec")


@pytest.mark.parametrize("line", ["renamed", "int.renamed", "len(1, 2)", "import renamed"])
def test_a_mutant_that_names_what_is_gone_is_not_caught(line):
    with (
        pytest.raises(AssertionError, match="out of date"),
        refusing_stale_code({"mutated.py"}),
        contextlib.suppress(Exception),
    ):
        exec(compile(line, "mutated.py", "exec"), {})


def test_a_broken_invariant_in_mutated_code_is_a_catch():
    with refusing_stale_code({"mutated.py"}), pytest.raises(AssertionError, match="invariant"):
        exec(compile("assert False, 'invariant'", "mutated.py", "exec"), {})


@pytest.mark.release
@pytest.mark.timeout(900)
def test_every_mutant_is_caught():
    """One fork per mutant, and a bounded number of seeds."""
    environment = {**os.environ, "OMP_NUM_THREADS": "1", "PYTHONDONTWRITEBYTECODE": "1"}
    result = subprocess.run(
        [sys.executable, str(SCRIPT)], capture_output=True, text=True, check=False, env=environment
    )
    assert result.returncode == 0, result.stdout + result.stderr
    assert "SURVIVES" not in result.stdout
    assert result.stdout.count("caught") == len(MUTANTS)
