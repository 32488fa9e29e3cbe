"""Runs the generated scripts of one family. Their jobs are forks of this process.

It reads seeds from standard input, and writes each trace as a line of JSON. With ``--extras`` it
loads the trainers' libraries first. The jobs' output goes to standard error.
"""

import contextlib
import gc
import importlib
import json
import logging
import os
import sys
import tempfile
from pathlib import Path

from tests.support.learner.generated.chains.jobs import Job
from tests.support.learner.generated.chains.recipes import Recipe
from tests.support.learner.generated.hub import Hub

_MEMORY = "/dev/shm" if os.access("/dev/shm", os.W_OK) else None


def warm_up(*, has_extras):
    """Trains without a learner, so that no fork repeats the imports of a first step."""
    for name in ("numpy.ma", "uvloop", *["datasets"] * has_extras):
        with contextlib.suppress(ModuleNotFoundError):
            importlib.import_module(name)
    for name in ("own loop", *["huggingface", "lightning"] * has_extras):
        recipe = Recipe(name, epoch_steps=20, own_checkpoints="periodic")
        with tempfile.TemporaryDirectory(dir=_MEMORY) as folder:
            Job(recipe, Path(folder), None, interruption=None).run()
    gc.freeze()


def main():
    answers = os.fdopen(os.dup(sys.stdout.fileno()), "w")
    os.dup2(sys.stderr.fileno(), sys.stdout.fileno())
    logging.basicConfig(level=os.environ.get("SCRIPTS_LOG_LEVEL", "WARNING"))
    gc.disable()  # A collection in a fork would copy the pages of all objects.
    gc.freeze()
    family = f"{__package__}.{sys.argv[1]}"
    with contextlib.closing(Hub()) as hub:
        drawn = importlib.import_module(f"{family}.recipes").drawn
        trace_in = importlib.import_module(f"{family}.conductor").trace_in
        warm_up(has_extras="--extras" in sys.argv)
        for line in sys.stdin:
            with tempfile.TemporaryDirectory(dir=_MEMORY) as folder:
                trace = trace_in(Path(folder), drawn(int(line)), hub)
            print(json.dumps(trace), file=answers, flush=True)


if __name__ == "__main__":
    main()
