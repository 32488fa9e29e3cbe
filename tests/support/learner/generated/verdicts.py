"""Runs generated scripts in a source tree, and compares their traces with the oracle's.

The oracle is the same script, undisturbed and without a learner. A trace may differ from it by one
sync's worth. Only a script that `Recipe.rereads_data` has its samples compared
with those of an undisturbed run with a learner.
"""

from __future__ import annotations

import contextlib
import itertools
import json
import os
import subprocess
import sys
from collections import Counter
from typing import NamedTuple

from benchmarks.harness.released import ROOT, import_variables
from tests.support.learner.generated.recipes import (
    FILE_STRIDE,
    ROUND_STEPS,
    SEEDED_BY_CHANCE,
    SYNC_STEPS,
)

RIGHT, WARNED, SILENT, FAILED = "right", "wrong, warned", "wrong silently", "raised an error"
_TELLING = {
    "steps": {"TRAINER_LENGTH"},
    "samples": {"DATA_NOT_RESUMED", "DATA_REPLAYED", "TRAINER_LENGTH"},
    "rates": {"SCHEDULE_NOT_FITTED", "TRAINER_LENGTH"},
    "files": set(),
}
"""The warnings that point to each kind of difference. Others excuse nothing."""


class Verdict(NamedTuple):
    kind: str
    differences: list[str]
    warnings: list[str]

    def __str__(self):
        warned = [f"warned of {', '.join(self.warnings)}"] if self.warnings else []
        return "; ".join([self.kind, *self.differences, *warned])


@contextlib.contextmanager
def tracing(source=ROOT, *, has_extras=False, has_fleets=False, log=None):
    """Yields a function from a seed and a value of ``automatic`` to a trace.

    The value is empty for the release's default, and None for the oracle. With ``has_fleets``, the
    seeds are those of `fleets.recipes`, whose scripts set ``automatic`` themselves.
    """
    command = [sys.executable, "-m", f"{__package__}.worker", *["--extras"] * has_extras]
    command += ["--fleets"] * has_fleets
    outside = {name: x for name, x in os.environ.items() if not name.startswith("DILOCO_")}
    variables = {"OMP_NUM_THREADS": "1", "HF_HUB_OFFLINE": "1", "GRPC_ENABLE_FORK_SUPPORT": "0"}
    environment = outside | variables | (import_variables(source) if source != ROOT else {})
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "stderr": log}
    with subprocess.Popen(command, cwd=ROOT, env=environment, text=True, **pipes) as worker:

        def trace_of(seed, automatic):
            print(json.dumps([seed, automatic]), file=worker.stdin, flush=True)
            line = worker.stdout.readline()
            assert line, f"the worker ended at seed {seed}; see its output"
            return json.loads(line)

        yield trace_of


def judge(recipe, trace, oracle):
    events, expected = trace["events"], oracle["events"]
    assert not _having(expected, "error"), f"the script is wrong by itself: {expected[-1]}"
    warned = _warnings_since_restart(trace)
    warnings = sorted(warned & set().union(*_TELLING.values()))
    if errors := _having(events, "error"):
        return Verdict(FAILED, [errors[0]["error"][:200]], warnings)
    steps, planned = _having(events, "samples"), _having(expected, "samples")
    calm = _having(trace.get("undisturbed", ()), "samples")
    found = {
        "steps": list(_step_differences(steps, planned)),
        "samples": list(_sample_differences(recipe, steps, calm or planned)),
        "rates": list(_rate_differences(steps, planned)),
        "files": list(_file_differences(recipe, events, expected)),
    }
    differences = [text for texts in found.values() for text in texts]
    is_told = any(texts and warned & _TELLING[name] for name, texts in found.items())
    return Verdict(
        RIGHT if not differences else WARNED if is_told else SILENT, differences, warnings
    )


def _warnings_since_restart(trace):
    """A warning from before the first restart cannot have told of what that restart did."""
    restarts = [x["step"] for x in trace["events"] if "signal" in x or "resubmit" in x]
    first = min(restarts, default=0) // ROUND_STEPS - 1
    return {x["reason"] for x in trace["warnings"] if x["global_step"] >= first}


def _having(events, key):
    return [event for event in events if key in event]


def _step_differences(steps, planned):
    if abs(len(steps) - len(planned)) > SYNC_STEPS:
        yield f"{len(steps)} steps instead of {len(planned)}"


def _sample_differences(recipe, steps, planned):
    """Compares the samples so far after every step, so that a later epoch hides no fault."""
    trained, wanted = Counter(), Counter()
    distance = _distance_in_any_order if recipe.loader in SEEDED_BY_CHANCE else _distance
    worst, worst_step = 0, 0
    for number, (step, plan) in enumerate(zip(steps, planned, strict=False), 1):
        trained.update(step["samples"])
        wanted.update(plan["samples"])
        if (found := distance(trained, wanted)) > worst:
            worst, worst_step = found, number
    allowed = SYNC_STEPS * max(len(plan["samples"]) for plan in planned)
    if worst > allowed:
        yield f"{worst} samples differ by step {worst_step}, and {allowed} may"


def _distance(trained, wanted):
    return max((trained - wanted).total(), (wanted - trained).total())


def _distance_in_any_order(trained, wanted):
    return _distance(_by_rank(trained), _by_rank(wanted))


def _by_rank(counts):
    """Renames each file's samples in the order of how often they were trained."""
    ranks = {number // FILE_STRIDE: itertools.count() for number in counts}
    files = ((number // FILE_STRIDE, count) for number, count in counts.most_common())
    return Counter({(file, next(ranks[file])): count for file, count in files})


def _rate_differences(steps, planned):
    rates = [plan["rate"] for plan in planned]
    margin = 0.02 * max(rates)
    for index, step in enumerate(steps[: len(rates)]):
        near = rates[max(index - SYNC_STEPS, 0) : index + SYNC_STEPS + 1]
        if not min(near) - margin <= step["rate"] <= max(near) + margin:
            yield f"the rate of step {index + 1} is {step['rate']:.4f}, not {rates[index]:.4f}"
            return


def _file_differences(recipe, events, expected):
    saved, wanted = (
        {x["saved"]: x["step"] for x in _having(y, "saved")} for y in (events, expected)
    )
    for name in sorted(saved.keys() | wanted.keys()):
        if name not in saved or name not in wanted:
            yield f"{name} is {'missing' if name in wanted else 'saved unasked'}"
        elif abs(saved[name] - wanted[name]) > SYNC_STEPS:
            yield f"{name} holds step {saved[name]} instead of {wanted[name]}"
    if recipe.own_checkpoints == "at the end":
        for stop in _having(events, "signal"):
            if all(
                not 0 <= x["step"] - stop["step"] <= SYNC_STEPS for x in _having(events, "saved")
            ):
                yield f"no checkpoint is saved after SIGTERM at step {stop['step']}"
