"""Names the commit and the hardware of a result. As a program, it prints that sentence."""

import os
import platform
import re
import subprocess
from importlib.metadata import version
from pathlib import Path

from benchmarks.harness.released import ROOT


def provenance() -> str:
    """Returns one sentence. Only changes to source files count as uncommitted."""
    try:
        source = f"commit {_git('rev-parse', '--short', 'HEAD')}"
        if _git("status", "--porcelain", "--", "*.py", "*.[ch]"):
            source += " with uncommitted changes"
    except OSError, subprocess.CalledProcessError:
        source = "an unknown commit"
    named = re.search(r"model name\s*: (.+)", Path("/proc/cpuinfo").read_text())
    memory_bytes = os.sysconf("SC_PHYS_PAGES") * os.sysconf("SC_PAGE_SIZE")
    return (
        f"Measured at {source}, on {len(os.sched_getaffinity(0))} cores "
        f"({named[1] if named else platform.machine()}) and {memory_bytes / 2**30:.0f} GiB, with "
        f"Python {platform.python_version()} and torch {version('torch')}."
    )


def _git(*arguments: str) -> str:
    command = ["git", "-C", str(ROOT), *arguments]
    return subprocess.run(command, capture_output=True, text=True, check=True).stdout.strip()


if __name__ == "__main__":
    print(provenance(), end="\n\n")
