"""Compares the trace of a restarted script with the oracle's.

The oracle is the same script, undisturbed and without a learner. A trace may differ from it by one
sync's worth. Only a script that `Recipe.rereads_data` has its samples compared
with those of an undisturbed run with a learner.

Each script runs on a fixed shard, and again with leases, which are the default. There the run
chooses the shuffle, and each interruption may repeat the steps of its own sync. If a trainer
shuffles, the order must be that of an undisturbed run, and the counts those of the oracle.
"""

import itertools
from collections import Counter

from tests.support.learner.generated.chains.recipes import FILE_STRIDE, SEEDED_BY_CHANCE
from tests.support.learner.generated.rounds import SYNC_STEPS
from tests.support.learner.generated.verdicts import FAILED, RIGHT, WRONG, Verdict


def judge(recipe, trace):
    expected = trace["oracle"]
    assert not _having(expected, "error"), f"the script is wrong by itself: {expected[-1]}"
    on_shard = judge_run(recipe, trace["shards"], expected, is_leased=False)
    if not on_shard.is_right:
        return on_shard._replace(differences=["on a fixed shard", *on_shard.differences])
    return judge_run(recipe, trace["leases"], expected, is_leased=True)


def judge_run(recipe, trace, expected, *, is_leased):
    events = trace["events"]
    warnings = sorted({warning["reason"] for warning in trace["warnings"]})
    if errors := _having(events, "error"):
        return Verdict(FAILED, [errors[0]["error"][:300]], warnings)
    steps, planned = _having(events, "samples"), _having(expected, "samples")
    calm = _having(trace.get("undisturbed", ()), "samples")
    is_any_order = recipe.loader in SEEDED_BY_CHANCE or (
        is_leased and recipe.loader == "distributed"
    )
    references = [(calm or planned, _distance_in_any_order if is_any_order else _distance)]
    if calm and "batch" not in recipe.stages:  # Only the shuffle may differ from the oracle's.
        references.append((planned, _distance_in_any_order))
    differences = [
        *_step_differences(steps, planned),
        *(x for each in references for x in _sample_differences(recipe, steps, *each, is_leased)),
        *_rate_differences(steps, planned),
        *_file_differences(recipe, events, expected),
    ]
    return Verdict(WRONG if differences else RIGHT, differences, warnings)


def _having(events, key):
    return [event for event in events if key in event]


def _step_differences(steps, planned):
    if abs(len(steps) - len(planned)) > SYNC_STEPS:
        yield f"{len(steps)} steps instead of {len(planned)}"


def _sample_differences(recipe, steps, planned, distance, is_leased):
    """Compares the samples so far after every step, so that a later epoch hides no fault."""
    trained, wanted = Counter(), Counter()
    worst, worst_step = 0, 0
    for number, (step, plan) in enumerate(zip(steps, planned, strict=False), 1):
        trained.update(step["samples"])
        wanted.update(plan["samples"])
        if (found := distance(trained, wanted)) > worst:
            worst, worst_step = found, number
    # A skip shows only at the step after it, whose batches are then leased again.
    per_fault = SYNC_STEPS + (recipe.positioning == "by hand")
    num_steps = max(per_fault * len(recipe.interruptions) * is_leased, SYNC_STEPS)
    allowed = num_steps * max(len(plan["samples"]) for plan in planned)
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
