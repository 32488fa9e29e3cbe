"""The suite's own plugins report the time per file, and leave no test out of all tiers."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[2]
SPIN = "import time\nwhile time.process_time() < 0.3: pass"


def run_pytest(folder: Path, plugin: str, *arguments: str) -> list[str]:
    variables = {"PYTHONPATH": str(ROOT), "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"}
    command = [sys.executable, "-m", "pytest", "-p", f"tests.support.{plugin}", *arguments]
    done = subprocess.run(
        command, cwd=folder, env=os.environ | variables, capture_output=True, text=True, check=False
    )
    assert done.returncode == 0, done.stdout + done.stderr
    return done.stdout.splitlines()


@pytest.mark.integration
def test_file_times_tell_waiting_from_the_work_of_a_child(tmp_path):
    bodies = {
        "test_waits.py": "time.sleep(0.3)",
        "test_works.py": f"subprocess.run([sys.executable, '-c', {SPIN!r}])",
    }
    for name, body in bodies.items():
        (tmp_path / name).write_text(f"import subprocess, sys, time\ndef test(): {body}")
    lines = run_pytest(tmp_path, "file_times", "-p", "xdist", "-n", "1", "--file-times=0")
    rows = [line.split() for line in lines if line.endswith(tuple(bodies))]
    wall_s, cpu_s, num_tests = ({row[3]: float(row[i]) for row in rows} for i in range(3))
    assert num_tests == dict.fromkeys(bodies, 1)
    assert min(wall_s.values()) >= 0.3
    assert cpu_s["test_waits.py"] < 0.3 <= cpu_s["test_works.py"]


TIERED = {
    "test_mixed.py": """
from hypothesis import given, settings, strategies

@pytest.mark.each_value
@pytest.mark.parametrize("letter", ["a", "b", "c"])
@pytest.mark.parametrize("number", [1, 2])
def test_grid(letter, number): pass

@pytest.mark.parametrize("size", [settings.default.max_examples])
@given(strategies.none())
def test_property(size, value): pass
""",
    "test_slow.py": "pytestmark = [pytest.mark.integration]\ndef test_slow(): pass",
    "test_varied.py": """
pytestmark = pytest.mark.parametrize("x", [0, pytest.param(1, marks=pytest.mark.release)])
def test_varied(x): pass
""",
}


@pytest.mark.integration
@pytest.mark.parametrize(
    ("tier", "names"),
    [
        ("fast", "grid[1-a] grid[1-c] grid[2-b] property[25] varied[0]"),
        ("integration", "slow"),
        ("release", "grid[1-b] grid[2-a] grid[2-c] property[100] varied[1]"),
    ],
)
def test_the_tiers_together_run_every_case(tmp_path, tier, names):
    for name, text in TIERED.items():
        (tmp_path / name).write_text(f"import pytest\n{text}")
    options = "-p", "tests.support.properties", f"--tier={tier}", "--collect-only", "-q"
    lines = run_pytest(tmp_path, "tiers", *options)
    assert [x.partition("::test_")[2] for x in lines if "::" in x] == names.split()
