"""Submits one site's script again and again, each job in a fork."""

import dataclasses
import os
import shutil

from tests.support.learner.generated.chains.jobs import Job, read_log
from tests.support.learner.generated.hub import FORK, warnings_in

_JOB_PATIENCE_S = 90.0
_MAX_JOBS = 8


def trace_in(folder, recipe, hub):
    """Returns the logs of a script on a fixed shard, with leases, and of its oracle."""
    trace = {mode: _trace_mode(folder / mode, recipe, mode, hub) for mode in ("shards", "leases")}
    (plain := folder / "oracle").mkdir()
    for _ in recipe.plan if recipe.progress == "one job each" else [None]:
        _run_job(recipe, plain, None, {}, None)
    return trace | {"oracle": read_log(plain)}


def _trace_mode(folder, recipe, mode, hub):
    settings = recipe.run_settings | ({"data_mode": mode} if mode == "shards" else {})
    trace = _trace_run(folder / "run", recipe, settings, hub)
    # With leases, any further loader over the same data continues it, and the run shuffles.
    has_other_order = "batch" in recipe.stages or recipe.is_shuffled_by_trainer
    if recipe.rereads_data or (mode == "leases" and has_other_order):
        calm = dataclasses.replace(recipe, interruptions=())
        trace["undisturbed"] = _trace_run(folder / "undisturbed", calm, settings, hub)["events"]
    return trace


def _trace_run(folder, recipe, settings, hub):
    folder.mkdir(parents=True)
    with hub.serving(folder, settings) as address:
        variables = {"DILOCO_ADDRESS": address, "DILOCO_LEARNER_ID": "a"}
        if recipe.declares:
            variables["DILOCO_AUTOMATIC"] = "declared"
        if recipe.learner_checkpoints != "off":
            variables["DILOCO_CHECKPOINTS"] = str(folder / "learner")
        if recipe.learner_checkpoints == "frequent":
            variables["DILOCO_CHECKPOINT_EVERY_S"] = "0.05"
        _run_chain(recipe, folder, hub, variables)
    return {"events": read_log(folder), "warnings": warnings_in(folder)}


def _run_chain(recipe, folder, hub, variables):
    """Submits the script until it has a final model, fails, or ends without asking for more."""
    pending = list(recipe.interruptions)
    for _ in range(_MAX_JOBS):
        num_events = len(read_log(folder))
        code = _run_job(recipe, folder, hub, variables, pending[0] if pending else None)
        keys = {key for event in read_log(folder)[num_events:] for key in event}
        if (folder / "final.pt").exists() or "error" in keys:
            return
        if "signal" in keys:
            pending.pop(0)
            if recipe.learner_checkpoints == "lost":
                shutil.rmtree(folder / "learner", ignore_errors=True)
            if recipe.restarts_hub:
                hub.restart()
                hub.await_claims([])  # The only learner is gone, and its successor claims nothing.
        if code == 0 and "resubmit" not in keys:
            return


def _run_job(recipe, folder, hub, variables, interruption):
    """Returns the job's exit code."""

    def run():
        os.environ.update(variables)
        os.chdir(folder)
        Job(recipe, folder, hub, interruption=interruption).run()

    process = FORK.Process(target=run)
    process.start()
    process.join(_JOB_PATIENCE_S)
    if process.is_alive():
        process.kill()
        process.join()
        raise TimeoutError(f"a job hangs: {recipe}")
    return process.exitcode
