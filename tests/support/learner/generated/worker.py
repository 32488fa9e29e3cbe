"""Runs generated scripts with the release that it imports, each job in a fork.

It reads requests from standard input and writes their traces, both as lines of JSON. With
``--extras`` it loads the trainers' libraries first, and with ``--fleets`` it runs the recipes of
that package. The jobs' output goes to standard error.
"""

from __future__ import annotations

import contextlib
import dataclasses
import gc
import importlib
import json
import logging
import os
import shutil
import sys
import tempfile
from pathlib import Path

from tests.support.learner.generated import recipes
from tests.support.learner.generated.hub import FORK, Hub, warnings_in
from tests.support.learner.generated.jobs import Job, read_log

_JOB_PATIENCE_S = 90.0
_MAX_JOBS = 8
_MEMORY = "/dev/shm" if os.access("/dev/shm", os.W_OK) else None


def run_job(recipe, folder, hub, variables, interruption):
    """Returns the job's exit code."""

    def run():
        os.environ.update(variables)
        os.chdir(folder)
        declares = os.environ.get("DILOCO_AUTOMATIC") == "declared"
        Job(recipe, folder, hub, declares=declares, interruption=interruption).run()

    process = FORK.Process(target=run)
    process.start()
    process.join(_JOB_PATIENCE_S)
    if process.is_alive():
        process.kill()
        process.join()
        raise TimeoutError(f"a job hangs: {recipe}")
    return process.exitcode


def run_chain(recipe, folder, hub, variables):
    """Submits the script until it has a final model, fails, or ends without asking for more."""
    pending = list(recipe.interruptions)
    for _ in range(_MAX_JOBS):
        num_events = len(read_log(folder))
        code = run_job(recipe, folder, hub, variables, pending[0] if pending else None)
        keys = {key for event in read_log(folder)[num_events:] for key in event}
        if (folder / "final.pt").exists() or "error" in keys:
            return
        if "signal" in keys:
            pending.pop(0)
            if recipe.learner_checkpoints == "lost":
                shutil.rmtree(folder / "learner", ignore_errors=True)
            if recipe.restarts_hub:
                hub.restart()
        if code == 0 and "resubmit" not in keys:
            return


def trace_of(recipe, automatic, hub):
    with tempfile.TemporaryDirectory(dir=_MEMORY) as folder:
        return _trace_in(Path(folder), recipe, automatic, hub)


def _trace_in(folder, recipe, automatic, hub):
    """Returns a script's log and its run's warnings. The oracle has no ``automatic``."""
    if automatic is None:
        for _ in recipe.plan if recipe.progress == "one job each" else [None]:
            Job(recipe, folder, None, declares=False, interruption=None).run()
        return {"events": read_log(folder), "warnings": []}
    with hub.serving(folder, {"recipe": recipe.run_recipe, **recipe.run_length}) as address:
        variables = {"DILOCO_ADDRESS": address, "DILOCO_LEARNER_ID": "a"}
        if automatic:
            variables["DILOCO_AUTOMATIC"] = automatic
        if recipe.learner_checkpoints != "off":
            variables["DILOCO_CHECKPOINTS"] = str(folder / "learner")
        if recipe.learner_checkpoints == "frequent":
            variables["DILOCO_CHECKPOINT_EVERY_S"] = "0.05"
        run_chain(recipe, folder, hub, variables)
    return {"events": read_log(folder), "warnings": warnings_in(folder)}


def warm_up(*, has_extras):
    """Trains without a learner, so that no fork repeats the imports of a first step."""
    for name in ("numpy.ma", "uvloop", *["datasets"] * has_extras):
        with contextlib.suppress(ModuleNotFoundError):
            importlib.import_module(name)
    for name in ("own loop", *["huggingface", "lightning"] * has_extras):
        trace_of(recipes.Recipe(name, epoch_steps=20, own_checkpoints="periodic"), None, None)
    gc.freeze()


def main():
    answers = os.fdopen(os.dup(sys.stdout.fileno()), "w")
    os.dup2(sys.stderr.fileno(), sys.stdout.fileno())
    logging.basicConfig(level=os.environ.get("SCRIPTS_LOG_LEVEL", "WARNING"))
    gc.disable()  # A collection in a fork would copy the pages of all objects.
    gc.freeze()
    with contextlib.closing(Hub()) as hub:
        warm_up(has_extras="--extras" in sys.argv)
        answer = answer_fleet_requests if "--fleets" in sys.argv else answer_requests
        answer(hub, answers)


def answer_requests(hub, answers):
    for line in sys.stdin:
        seed, automatic = json.loads(line)
        recipe = recipes.drawn(seed)
        trace = trace_of(recipe, automatic, hub)
        if recipe.rereads_data and automatic is not None:
            calm = dataclasses.replace(recipe, interruptions=())
            trace["undisturbed"] = trace_of(calm, automatic, hub)["events"]
        print(json.dumps(trace), file=answers, flush=True)


def answer_fleet_requests(hub, answers):
    # Earlier releases cannot import these.
    from tests.support.learner.generated.fleets.conductor import trace_in
    from tests.support.learner.generated.fleets.recipes import drawn

    for line in sys.stdin:
        seed, _ = json.loads(line)
        with tempfile.TemporaryDirectory(dir=_MEMORY) as folder:
            print(json.dumps(trace_in(Path(folder), drawn(seed), hub)), file=answers, flush=True)


if __name__ == "__main__":
    main()
