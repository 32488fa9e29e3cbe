"""Forks a site's processes, because importing torch would take as long as hundreds of steps.

Each line of standard input kills the running process. Unless it is empty, it is the next `Job`.
The argument is torchft's environment, which supplies only the packages that ours lacks, so all
systems run on the same torch.
"""

from __future__ import annotations

import gc
import importlib
import json
import multiprocessing
import os
import signal
import sys
import time
import traceback
from pathlib import Path
from types import ModuleType

from benchmarks.paper.fused_step import FusedTrainee
from benchmarks.training import with_ddp, with_ours
from benchmarks.training.plan import DATA_PARALLEL, TORCHFT, Row
from benchmarks.training.site import Job, train


def _train_or_fail(job: Job, system: ModuleType) -> None:
    try:
        train(job, system.join)
    except Exception:
        traceback.print_exc()
        time.sleep(1)  # A rank of DDP may see its peer's death just before its own.
        os.killpg(0, signal.SIGKILL)


def main(environment: Path) -> None:
    """Follows the orders. It dies if a process fails by itself."""
    sys.path += map(str, environment.glob("lib/*/site-packages"))
    importlib.import_module("torch._dynamo")  # An optimizer would import it at every start.
    rivals = dict.fromkeys(DATA_PARALLEL, with_ddp)
    rivals[TORCHFT] = importlib.import_module("benchmarks.training.with_torchft")
    process = None
    for line in sys.stdin:
        if process:
            process.kill()
        if line.strip():
            fields = json.loads(line)
            job = Job(Row(**fields.pop("row")), **fields)
            if not process:
                FusedTrainee(job.row.setup(Path(job.data)))  # This compiles the step for all forks.
                gc.freeze()
            arguments = job, rivals.get(job.row.system, with_ours)
            context = multiprocessing.get_context("fork")
            process = context.Process(target=_train_or_fail, args=arguments, daemon=True)
            process.start()


if __name__ == "__main__":
    main(Path(sys.argv[1]))
