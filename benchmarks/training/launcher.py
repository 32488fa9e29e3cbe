"""Forks a site's learners, because importing torch would take as long as hundreds of steps.

Each line of standard input is a `Job` to start, or the number of a learner to kill. The argument
is torchft's environment, which supplies only the packages that ours lacks, so all systems run on
the same torch.
"""

import gc
import importlib
import json
import multiprocessing
import os
import signal
import sys
import traceback
from pathlib import Path
from types import ModuleType

from benchmarks.training.learner import Job, train
from benchmarks.training.model import Replica
from benchmarks.training.plan import OURS, Row


def _train_or_fail(job: Job, replica: Replica, system: ModuleType) -> None:
    try:
        train(job, replica, system.join)
    except Exception:
        traceback.print_exc()
        os.killpg(0, signal.SIGKILL)


def main(environment: Path) -> None:
    """Follows the orders. It dies if a process fails by itself."""
    sys.path += map(str, environment.glob("lib/*/site-packages"))
    importlib.import_module("torch._dynamo")  # An optimizer would import it at every start.
    processes = {}
    replicas = {}
    for order in map(json.loads, sys.stdin):
        if isinstance(order, int):
            processes[order].kill()
            continue
        job = Job(Row(**order.pop("row")), **order)
        if not job.ready_at:  # A restart takes no processor time from the others for this.
            replicas[job.learner] = Replica(job.row, Path(job.data), job.learner)
            gc.freeze()
        name = "with_ours" if job.row.system in OURS else "with_torchft"
        system = importlib.import_module(f"benchmarks.training.{name}")
        processes[job.learner] = process = multiprocessing.get_context("fork").Process(
            target=_train_or_fail, args=(job, replicas[job.learner], system), daemon=True
        )
        process.start()


if __name__ == "__main__":
    main(Path(sys.argv[1]))
