"""Computes a scenario's figures, checks its hypothesis and bounds, and gives a verdict. Pure."""

import math
from collections.abc import Mapping, Sequence
from dataclasses import asdict, dataclass, replace
from enum import StrEnum
from typing import Final

from decoupled_diloco.errors import Reason
from decoupled_diloco.telemetry.stepping import clip, length, stepping_intervals, union
from diloco_fleet.chaos.conductor import Conductor, Phase
from diloco_fleet.chaos.record import Record
from diloco_fleet.chaos.scenario import Hypothesis
from diloco_fleet.chaos.targets import is_learner
from diloco_fleet.report.evidence import Evidence
from diloco_fleet.report.figures import Report, compute_report
from diloco_fleet.report.lineage import final_rounds, leaderships
from diloco_fleet.report.records import RunMetrics
from diloco_fleet.report.run_warnings import RunWarning, run_warnings


class Verdict(StrEnum):
    """How a scenario ended."""

    PASSED = "passed"
    FAILED = "failed"
    """A check failed, or a fault was not injected as planned."""
    ABORTED = "aborted"
    """An abort condition was met, the fleet never became steady, or the fleet exited."""
    INTERRUPTED = "interrupted"


@dataclass(frozen=True, slots=True, kw_only=True)
class Figures:
    """Measurements over the observed window. None means unknown.

    Attributes:
        window_s: length of the window.
        goodput: share of all learners' time that was spent in inner steps.
        uptime: share of the window in which at least one learner was in an inner step.
        participation: contributors divided by live learners.
        measured_h: inner steps between two merges of one fragment.
        rounds: rounds committed in the window that are on the final lineage.
        rounds_lost: counted over the whole run; see ``lineage.lost_rounds``.
        leader_changes: terms that began in the window.
        tokens: tokens that the learners trained on.
        learners: learners that recorded an inner step at any time.
        restarts: process restarts in the window.
        loss_spikes: spikes since the window began; None if no loss was recorded.
    """

    window_s: float
    goodput: float | None = None
    uptime: float | None = None
    participation: float | None = None
    measured_h: float | None = None
    rounds: int | None = None
    rounds_lost: int | None = None
    leader_changes: int | None = None
    tokens: int | None = None
    learners: int | None = None
    restarts: int
    loss_spikes: int | None = None


@dataclass(frozen=True, slots=True, kw_only=True)
class Check:
    """A query or an injection, its bound and the observed value as text, and the outcome."""

    name: str
    wanted: str
    found: str
    holds: bool


def compute_figures(
    metrics: RunMetrics, *, num_learners: int, begin: float, end: float, restarts: int
) -> Figures:
    """Computes the figures between two Unix times. Lost rounds are counted over the whole run."""
    if not metrics.rounds and not metrics.steps:
        return Figures(window_s=end - begin, restarts=restarts)
    whole = _report(metrics, num_learners)
    # Include steps that began in the window and ended after it.
    stepping = [clip(stepping_intervals(x), (begin, end)) for x in metrics.steps.values()]
    window_s = max(end - begin, 1e-9)
    covered_s = length(union([interval for intervals in stepping for interval in intervals]))
    inside = _report(_within(metrics, begin, end), num_learners)
    has_losses = any(math.isfinite(x.loss) for steps in metrics.steps.values() for x in steps)
    final = final_rounds(metrics.rounds, leaderships(metrics))
    return Figures(
        window_s=end - begin,
        goodput=sum(map(length, stepping)) / (num_learners * window_s) if stepping else None,
        uptime=covered_s / window_s if stepping else None,
        participation=inside.participation,
        measured_h=inside.measured_h,
        rounds=sum(begin <= entry.time <= end for entry in final),
        rounds_lost=whole.rounds_lost if metrics.steps else None,
        leader_changes=sum(begin <= change.time <= end for change in whole.leader_changes),
        tokens=inside.tokens,
        learners=sum(map(is_learner, metrics.steps)),
        restarts=restarts,
        loss_spikes=len(_spikes(metrics, begin)) if has_losses else None,
    )


def _spikes(metrics: RunMetrics, begin: float) -> list[RunWarning]:
    return [x for x in run_warnings(metrics) if x.reason == Reason.LOSS_SPIKE and x.time >= begin]


def describe_spikes(metrics: RunMetrics, records: Sequence[Record], begin: float) -> list[str]:
    """Describes each loss spike since the Unix time ``begin``, with the last fault before it."""
    lines = []
    for spike in _spikes(metrics, begin):
        at_s = spike.time - begin
        earlier = {x.began_s: x for x in records if x.began_s is not None and x.began_s <= at_s}
        cause = "before any fault"
        if earlier:
            last = earlier[max(earlier)]
            fault = f"{last.fault.fault} {last.target_text}".strip()
            cause = f"after {fault} at {last.began_s:.1f} s"
        lines.append(f"at {at_s:.1f} s, {cause}: {spike.message}")
    return lines


def _report(metrics: RunMetrics, num_learners: int) -> Report:
    return compute_report(Evidence(metrics, num_learners=num_learners))


def _within(metrics: RunMetrics, begin: float, end: float) -> RunMetrics:
    return replace(
        metrics,
        steps={
            name: tuple(step for step in steps if begin <= step.time <= end)
            for name, steps in metrics.steps.items()
        },
        rounds=tuple(entry for entry in metrics.rounds if begin <= entry.time <= end),
        summaries={},
    )


def check_all(conductor: Conductor, figures: Figures, sync_interval: int | None) -> list[Check]:
    """Checks the evidence for the experiment, the hypothesis, and every injection.

    ``sync_interval`` is the configured H, if that is known.
    """
    if conductor.phase is not Phase.OVER or conductor.progress is None:
        return []
    found: dict[str, float | None] = {
        **asdict(figures),
        "measured_h": None
        if figures.measured_h is None or sync_interval is None
        else abs(figures.measured_h / sync_interval - 1.0),
        "without_merging_s": conductor.longest_without_merging_s,
        "expired": len(conductor.expired),
        "silent_s": conductor.longest_silence_s,
        "crashes": sum(conductor.crashes.values()),
    }
    scenario = conductor.scenario
    return [
        *check_evidence(conductor, figures),
        *check_hypothesis(scenario.steady, found),
        *(check_injection(record, scenario.duration_s) for record in conductor.records),
        *filter(None, map(check_resuming, conductor.records)),
    ]


def check_evidence(conductor: Conductor, figures: Figures) -> list[Check]:
    """Checks that a fault was injected and that the fleet's metrics cover the window.

    Otherwise the hypothesis would hold vacuously. The metrics may miss a few observed rounds,
    because a killed process loses the line that it was about to write. Every learner must have
    recorded steps, or a lost round that only that learner applied would go unnoticed.
    """
    num_learners = sum(map(is_learner, conductor.names))
    merges = conductor.merges
    num_rounds = figures.rounds or 0
    checks = [
        Check(name=name, wanted=f"metrics record {wanted}", found=str(found), holds=found >= least)
        for name, wanted, found, least in (
            ("rounds", f"at least half of the {merges} observed", num_rounds, max(merges / 2, 1)),
            ("tokens", "at least 1", figures.tokens or 0, 1),
            ("learners", f"steps of all {num_learners}", figures.learners or 0, num_learners),
        )
    ]
    if conductor.scenario.faults:
        num_injected = sum(record.happened for record in conductor.records)
        share = f"{num_injected} of {len(conductor.records)}"
        checks.append(
            Check(name="strikes", wanted="at least 1", found=share, holds=num_injected > 0)
        )
    return checks


_AT_LEAST: Final = frozenset({"uptime", "goodput", "participation"})
_ROUNDING: Final = 1e-9
_LEAST_SHARE: Final = 0.5
"""A fault must last at least this share of its planned duration to count."""


def check_hypothesis(steady: Hypothesis, found: Mapping[str, float | None]) -> list[Check]:
    """Compares the hypothesis with the observed values, which are keyed by query name."""
    checks = []
    for name, bound in steady.asked.items():
        value = found[name]
        unit = " s" if name.endswith("_s") else ""
        wanted = f"at most {bound:g}{unit}"
        holds = value is not None and value <= bound
        if name in _AT_LEAST:
            wanted = f"at least {bound:g}"
            holds = value is not None and value >= bound - _ROUNDING
        elif name == "measured_h":
            wanted = f"within {bound:g} of its setting"
        shown = "unknown" if value is None else f"{value:.4g}{unit}"
        checks.append(Check(name=name, wanted=wanted, found=shown, holds=holds))
    return checks


def check_injection(record: Record, end_s: float) -> Check:
    """Checks that a fault was injected and that the fleet recovered within its bound.

    A randomly scheduled injection that found no target does not fail the check.

    Args:
        record: the outcome of the injection.
        end_s: the scenario's end, at which all faults are healed, in seconds since the steady
            state.
    """
    name = record.name
    bound_s = record.fault.recovery_s
    wanted = f"recovers within {bound_s:g} s"
    if record.problem:
        return Check(name=name, wanted="happens and is healed", found=record.problem, holds=False)
    if record.began_s is None:
        why = record.held or (f"no {record.fault.on}" if record.fault.on else "the scenario ended")
        by_chance = record.fault.mtbf_s is not None
        return Check(name=name, wanted="happens", found=f"did not: {why}", holds=by_chance)
    # Only a fault at a fixed time has a planned length: any other may begin just before the end.
    if record.fault.at_s and record.fault.duration_s is not None and record.healed_s is not None:
        lasted_s = record.healed_s - record.began_s
        planned_s = min(record.fault.duration_s, end_s - record.injection.at_s)
        if lasted_s < _LEAST_SHARE * planned_s:
            short = f"{lasted_s:.1f} s of {planned_s:.1f} s: {record.held or 'it was healed early'}"
            return Check(name=name, wanted="lasts", found=short, holds=False)
    recovery_s = record.recovery_s
    if recovery_s is None:
        return Check(name=name, wanted=wanted, found="not recovered", holds=False)
    return Check(name=name, wanted=wanted, found=f"{recovery_s:.1f} s", holds=recovery_s <= bound_s)


def check_resuming(record: Record) -> Check | None:
    """Checks that merging resumed while a fault lasted; None if the fault has no such bound."""
    bound_s = record.fault.resumes_s
    if bound_s is None or record.began_s is None or record.healed_s is None or record.problem:
        return None
    lasted_s = record.healed_s - record.began_s
    found = f"{record.stalled_s:.1f} s"
    if lasted_s <= bound_s:
        found = f"unknown, because the fault lasted only {lasted_s:.1f} s"
    return Check(
        name=f"merging during {record.name}",
        wanted=f"stops for at most {bound_s:g} s",
        found=found,
        holds=record.stalled_s <= bound_s < lasted_s,
    )


def decide(checks: Sequence[Check], *, stopped: str, interrupted: bool) -> Verdict:
    """Returns the verdict."""
    if interrupted:
        return Verdict.INTERRUPTED
    if stopped:
        return Verdict.ABORTED
    return Verdict.PASSED if checks and all(check.holds for check in checks) else Verdict.FAILED
