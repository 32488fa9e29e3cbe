"""Runs an unchanged script and records its AdamW state: ``optimizer_probe.py FOLDER SCRIPT``.

Each process writes one file. Its first line describes the state before the first step, and each
further line the state after a step.
"""

import hashlib
import os
import runpy
import sys
import time
from pathlib import Path

from torch.optim.optimizer import (
    register_optimizer_step_post_hook,
    register_optimizer_step_pre_hook,
)


def describe(optimizer) -> str:
    """The number of steps, and a digest of this rank's moments."""
    digest, num_steps = hashlib.sha256(), 0
    for parameter in optimizer.param_groups[0]["params"]:
        if state := optimizer.state.get(parameter):
            num_steps = int(state["step"])
            for moment in (state["exp_avg"], state["exp_avg_sq"]):
                local = moment.to_local() if hasattr(moment, "to_local") else moment
                digest.update(local.numpy().tobytes())
    return f"{num_steps} {digest.hexdigest()}\n"


def main() -> None:
    _, folder, *sys.argv = sys.argv
    name = f"{os.environ['DILOCO_LEARNER_ID']}.{os.environ.get('RANK', '0')}.{time.time_ns()}"
    with Path(folder, name).open("w", buffering=1) as file:

        def record(optimizer, *_) -> None:
            # A restore steps small stand-in optimizers, to learn the form of their state.
            if any(x is optimizer for x in [*vars(sys.modules["__main__"]).values()]):
                file.write(describe(optimizer))

        register_optimizer_step_pre_hook(lambda x, *_: None if file.tell() else record(x))
        register_optimizer_step_post_hook(record)
        runpy.run_path(sys.argv[0], run_name="__main__")


if __name__ == "__main__":
    main()
