"""Judges by the figures of its report whether a run was healthy."""

from __future__ import annotations

import math
from collections.abc import Iterator, Mapping
from typing import Any, Final

from decoupled_diloco.codecs import AUTO, AUTO_CODECS
from decoupled_diloco.recipes import CLASSIC
from diloco_fleet.report.figures import Report

_MAX_LOSS_RISE: Final = 0.05
_NEAR_ZERO: Final = 0.5
"""Bounds the swings of a loss whose level is zero, such as the mean of normalized advantages."""
_MAX_DISCARDED: Final = 0.1
_MIN_GOODPUT: Final = 0.5
_MAX_H_FACTOR: Final = 2.0

_OUTCOMES: Final = {
    "complete": "is complete",
    "drained": "was stopped cleanly",
    "ended early": "ended early",
    "killed": "was killed",
    "failed": "failed",
}


def judge_run(report: Report) -> list[str]:
    """Returns the verdict as its first line, and then the reasons, as one sentence each."""
    concerns = [*_find_faults(report), *_find_waste(report)]
    is_healthy = not concerns and report.outcome not in ("ended early", "killed", "failed")
    changes = []
    for title, first, last, lowest in _list_losses(report):
        # A policy-gradient loss stays at zero while the model learns, and a relative rise is noise.
        is_near_zero = abs(first) < _NEAR_ZERO and abs(last) < _NEAR_ZERO
        if is_near_zero and last > first and min(first, lowest) <= 0:
            changes.append(
                f"The {title} went from {first:.4g} to {last:.4g}. It lies around zero, so this "
                "says nothing about the model."
            )
            continue
        is_fine = math.isfinite(last) and not last > first + _MAX_LOSS_RISE * abs(first)
        is_healthy &= is_fine
        verb = "went" if is_fine else "got worse,"
        changes.append(f"The {title} {verb} from {first:.4g} to {last:.4g}.")
    outcome = _OUTCOMES.get(report.outcome, "has recorded no end, and is")
    return [
        f"{'Healthy' if is_healthy else 'Needs attention'}: the run {outcome} at global step "
        f"{report.rounds:,}.",
        *(changes or ["No loss was reported, so this says nothing about the model."]),
        *(concerns or ["No round was lost, and no warning is open."]),
    ]


def _list_losses(report: Report) -> Iterator[tuple[str, float, float, float]]:
    """Yields the title and the first, last and lowest value of each loss that is judged."""
    training = report.training_loss_first, report.training_loss_last, report.training_loss_lowest
    for title, first, last, lowest in (
        ("training loss", *training),
        ("held-out loss", report.evaluation_loss_before, report.evaluation_loss_after, None),
    ):
        if first is not None and last is not None:
            yield title, first, last, first if lowest is None else lowest
    for title, curve in report.evaluations.items():
        if title.lower().endswith("loss"):
            yield title, curve[0].value, curve[-1].value, min(x.value for x in curve)
            return


def _find_faults(report: Report) -> Iterator[str]:
    if not report.rounds:
        yield "No round was merged, so the model is untrained."
    if report.rounds_lost:
        yield f"Published rounds were lost: {report.rounds_lost:,}."
    if report.given_up:
        yield f"Processes failed and were not restarted: {len(report.given_up)}."
    if (data := report.data) is not None and (data.twice or data.skipped):
        yield f"Of the samples, {data.twice:,} were merged twice and {data.skipped:,} skipped."
    if report.problems:
        reasons = ", ".join(sorted({x.reason for x in report.warnings if x.is_problem}))
        yield f"See the problems below{f': {reasons}' if reasons else ''}."


def _find_waste(report: Report) -> Iterator[str]:
    if (discarded := report.tokens_discarded / max(report.tokens, 1)) > _MAX_DISCARDED:
        yield f"{discarded:.1%} of the trained tokens were discarded."
    if report.goodput is not None and report.goodput < _MIN_GOODPUT:
        yield f"The planned learners trained for only {report.goodput:.1%} of the time."
    run = report.settings.get("run", {})
    planned = run.get("sync_interval")
    if planned and report.measured_h and report.measured_h > _MAX_H_FACTOR * planned:
        yield (
            f"A sync took {report.measured_h:.0f} inner steps instead of {planned}, so the steps "
            f"outran the rounds. {_remedy_for_late_rounds(run)}"
        )


def _remedy_for_late_rounds(run: Mapping[str, Any]) -> str:
    smallest = AUTO_CODECS[-1]
    codecs = (run.get(x, "") for x in ("codec_up", "codec_down"))
    if all(x.startswith((smallest, AUTO)) for x in codecs):
        return "Take longer steps, or give the hub more cores or a faster link."
    # Without its recipe, a new run that is given a codec would become classic.
    flags = f"--recipe {run.get('recipe', CLASSIC)} --codec-up {smallest} --codec-down {smallest}"
    return (
        f"If a link is the limit, try `{flags}` before a higher H. Otherwise take longer "
        "steps, or give the hub more cores."
    )
