"""Benchmarks that take turns with the newest release run today's modules on its packages."""

import subprocess
import sys

import pytest

MODULES = ["speed.stall", "speed.step", "speed.device", "cost.learner", "cost.paced_learners"]


@pytest.mark.release
def test_they_import_only_what_the_release_has(sources):
    released = sources["released"]
    imports = ", ".join(f"benchmarks.{name}" for name in MODULES)
    script = f"import learner_client, {imports}; print(learner_client.__file__)"
    printed = subprocess.check_output(
        [sys.executable, "-c", script], env=released.environment(), text=True
    )
    assert printed.startswith(str(released.root))
