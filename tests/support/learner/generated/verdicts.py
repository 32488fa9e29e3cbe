"""Runs generated scripts, and names what their judges find.

Each family is a package, whose ``recipes`` draws a script from a seed, whose ``conductor`` runs it
and returns a trace, and whose ``verdicts`` judges that trace:

- ``ordinary``: a script for one machine, with two changed lines, at several sites.
- ``chains``: one site's script with stages and checkpoints of its own, through restarts.
- ``pretraining``: mixtures, ramps and restores, with `FleetBatchSampler`.
"""

import contextlib
import json
import os
import subprocess
import sys
from collections.abc import Mapping
from types import MappingProxyType
from typing import NamedTuple

from benchmarks.harness.released import ROOT

RIGHT = "right"
STOPPED = "rightly refused"
WRONG = "wrong"
FAILED = "raised an error"


class Verdict(NamedTuple):
    """A warning never makes a wrong result right."""

    kind: str
    differences: list[str]
    warnings: list[str]
    figures: Mapping[str, float] = MappingProxyType({})

    @property
    def is_right(self):
        return self.kind in (RIGHT, STOPPED)

    def __str__(self):
        warned = [f"warned of {', '.join(self.warnings)}"] if self.warnings else []
        return "; ".join([self.kind, *self.differences, *warned])


@contextlib.contextmanager
def tracing(family, *, has_extras=False, log=None):
    """Yields a function from a seed to the trace of that family's script."""
    command = [sys.executable, "-m", f"{__package__}.worker", family, *["--extras"] * has_extras]
    outside = {name: value for name, value in os.environ.items() if not name.startswith("DILOCO_")}
    variables = {"OMP_NUM_THREADS": "1", "HF_HUB_OFFLINE": "1", "GRPC_ENABLE_FORK_SUPPORT": "0"}
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "stderr": log}
    with subprocess.Popen(command, cwd=ROOT, env=outside | variables, text=True, **pipes) as worker:

        def trace_of(seed):
            print(seed, file=worker.stdin, flush=True)
            line = worker.stdout.readline()
            assert line, f"the worker ended at seed {seed}; see its output"
            return json.loads(line)

        yield trace_of
