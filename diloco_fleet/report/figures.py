"""The figures of a run, computed from its metrics alone."""

import dataclasses
import math
from bisect import bisect_left, bisect_right
from collections import Counter, defaultdict
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from itertools import accumulate, pairwise
from typing import Any

from decoupled_diloco.telemetry.blocks import RoundBlock, StepBlock
from decoupled_diloco.telemetry.records import SiteTotals
from decoupled_diloco.telemetry.stepping import Interval, clip, length, stepping_intervals, union
from decoupled_diloco.telemetry.waits import Waits, WaitTime
from decoupled_diloco.values.curves import Curve, Point
from decoupled_diloco.values.data_sources import ENDLESS
from decoupled_diloco.values.work import Work
from diloco_fleet.report.data_ledger import DataLedger, NamedSums, compute_ledger
from diloco_fleet.report.evidence import Evidence
from diloco_fleet.report.lineage import (
    LeaderChange,
    count_lost_rounds,
    final_blocks,
    leader_changes,
    leaderships,
)
from diloco_fleet.report.records import RunMetrics
from diloco_fleet.report.run_warnings import Crash, RunWarning, find_crashes, run_warnings
from diloco_fleet.run_files import EVALUATOR, FLEET, is_synchronizer


@dataclass(frozen=True, slots=True)
class SiteFigures:
    """One site over all terms.

    Attributes:
        name: its name.
        learners: the learners that have named it.
        sums: sums that its relays sent in place of pushes.
        bytes_up: bytes of the accepted pushes and sums that came from there.
        bytes_down: bytes of the updates that went there.
    """

    name: str
    learners: tuple[str, ...]
    sums: int
    bytes_up: int
    bytes_down: int


def site_figures(metrics: RunMetrics) -> tuple[SiteFigures, ...]:
    """Returns the sites in the order of their names."""
    learners: defaultdict[str, set[str]] = defaultdict(set)
    for mark in metrics.hub_marks("site"):
        if isinstance(ids := mark.values.get("learners"), list):
            learners[str(mark.values.get("site"))].update(map(str, ids))
    terms: defaultdict[str, list[SiteTotals]] = defaultdict(list)
    for last in metrics.term_totals:
        for name, totals in last.sites.items():
            terms[name].append(totals)
    return tuple(
        SiteFigures(name, tuple(sorted(learners[name])), *map(sum, zip(*own, strict=True)))
        for name, own in sorted(terms.items())
    )


def _measure_stepping(metrics: RunMetrics, num_learners: int) -> tuple[float, float, float] | None:
    """Computes goodput and uptime of ``num_learners`` planned learners (paper section 3.3).

    The window runs from the start of the fleet's first inner step to the last committed round. A
    resumed run has one window per session, and the time between sessions does not count.

    A summary keeps only a learner's longest gaps between steps. The others still lower the goodput,
    but not the uptime.

    Returns:
        The window's length, the goodput and the uptime; None if no step preceded a round.
    """
    intervals = [_intervals(metrics, learner) for learner in metrics.learners]
    window_s = covered_s = 0.0
    stepping_s = -sum(summary.bridged_s for summary in metrics.summaries.values())
    for window in training_windows(metrics):
        inside = [clip(periods, window) for periods in intervals]
        window_s += window[1] - window[0]
        stepping_s += sum(length(periods) for periods in inside)
        covered_s += length(union([period for periods in inside for period in periods]))
    if window_s <= 0.0:
        return None
    goodput = max(stepping_s, 0.0) / (num_learners * window_s)
    return window_s, goodput, covered_s / window_s


def _intervals(metrics: RunMetrics, learner: str) -> list[Interval]:
    summary = metrics.summary_of(learner)
    recent = stepping_intervals(metrics.steps.get(learner, ()), summary.last_step)
    return union([*summary.stepping, *recent])


def training_windows(metrics: RunMetrics) -> list[Interval]:
    """Returns the time from the first inner step to the last round of each session."""
    begins = sorted(x[0] for learner in metrics.learners for x in _intervals(metrics, learner))
    commits = sorted(entry.time for entry in metrics.round_blocks)
    sessions = [mark.time for mark in metrics.marks_of(FLEET, "start")]
    bounds = [float("-inf"), *sorted(sessions)[1:], float("inf")]
    windows = []
    for start, stop in pairwise(bounds):
        first = next((begin for begin in begins if start <= begin < stop), None)
        last_index = bisect_right(commits, stop) - 1
        if first is not None and last_index >= 0 and commits[last_index] > first:
            windows.append((first, commits[last_index]))
    return windows


@dataclass(frozen=True, slots=True)
class WorkShares:
    """Trained tokens, and the shares of their fates, which add up to 1; see `Work`."""

    tokens: int
    merged: float
    overwritten: float
    discarded: float


def _total(account: Mapping[str, Work]) -> Work:
    return Work(*map(sum, zip(*account.values(), strict=True)))


def _shares(work: Work) -> WorkShares:
    trained, *fates = work
    return WorkShares(trained, *(x / work.settled for x in fates))


@dataclass(frozen=True, slots=True, kw_only=True)
class SourceFigures:
    """The account of one source.

    Attributes:
        name: empty for the default source.
        merged: samples that are merged, skipped by a restore or set aside; with fixed shards,
            all that were trained.
        share: their share of the samples of all sources.
        epochs: their number in epochs; None for endless data.
        returned: samples that were given back.
    """

    name: str
    merged: int
    share: float
    epochs: float | None
    returned: int


def compute_source_figures(metrics: RunMetrics) -> tuple[SourceFigures, ...]:
    """Returns the last readable figures of the highest term; empty without named sources."""
    accounts = metrics.accounts("sources", dict[str, tuple[int, int, int]])
    rows = accounts[-1] if accounts else {}
    total = sum(merged for _, merged, _ in rows.values())
    return tuple(
        SourceFigures(
            name=name,
            merged=merged,
            share=merged / max(total, 1),
            epochs=merged / length if length not in (0, ENDLESS) else None,
            returned=returned,
        )
        for name, (length, merged, returned) in rows.items()
    )


@dataclass(frozen=True, slots=True, kw_only=True)
class StepOverhead:
    """Time inside ``learner.step`` beyond the user's own step.

    Attributes:
        median_s: median over all inner steps, seconds.
        p99_s: 99th percentile, seconds.
        share: sum of the overhead over the sum of the whole loop iterations.
    """

    median_s: float
    p99_s: float
    share: float


@dataclass(frozen=True, slots=True, kw_only=True)
class Report:
    """The results of a run. A field is None if the run has no such value.

    Attributes:
        run_id: id of the run.
        outcome: how the run ended, or ``unknown``.
        evaluation_loss_before: held-out loss of the seed, nats per token.
        evaluation_loss_after: held-out loss of the last published copy evaluated, nats per token.
        evaluation_accuracy: share of the held-out images that this copy classifies correctly.
        evaluation_global_step: the global step of that copy.
        tokens: trained tokens in the account of work; without one, in the learners' journals.
        tokens_merged: those that reached the model, as the mean over the fragments.
        rounds: committed rounds on the final lineage, also one whose leader died between
            persisting it and writing its line.
        rounds_lost: see ``lineage.count_lost_rounds``.
        goodput: the learners' total time in inner steps, over planned learners times ``window_s``.
        uptime: share of the window in which at least one learner was stepping.
        window_s: length of the window of goodput and uptime, seconds; see `_measure_stepping`.
        participation: contributors over live learners, both summed over the rounds; a contributor
            that died before the round was merged counts as live.
        measured_h: inner steps between two merges of one fragment, mean over contributions.
        contributors_histogram: number of rounds by number of contributors.
        contributions: rounds to which each learner contributed.
        bytes_per_parameter_per_sync: bytes up and down per parameter, live learner and full cycle
            of P rounds: all bytes, over ``num_parameters / P`` times the live learners summed
            over the rounds. What a learner fetches when it joins is in it.
        bytes_up: bytes of outer gradients.
        bytes_down: bytes of updates.
        leader_changes: terms after the first, each with its time without merging; not those that
            begin with a start of the fleet.
        waits: see `wait_times`.
        fleet_starts: how often the fleet was started; 0 without a supervisor's journal.
        restarts: processes started again, all together.
        restarts_by_process: the same by process.
        step_overhead: see ``StepOverhead``.
        tokens_per_second: the tokens in the learners' journals, over the window.
        data: see ``data_ledger.DataLedger``; None where shards are fixed.
        settings: settings of the run by section.
        sample: text generated by the model.
        problems: the warnings but for passing ones that ended, and unreadable lines in the metrics.
        training_loss_first: see `training_losses`; None for the shipped trainer.
        training_loss_last: likewise.
        training_loss_lowest: likewise.
        export_command: writes the model of a run that has no evaluator; empty for other runs.
        newest_loss: the last point of the hub's curve of the training loss, as the status shows it.
        evaluations: the curves of a user's evaluator, by title.
        crashes: see `find_crashes`.
        first_step: the global step before which only the curves are known.
        has_journals: False if the figures come from the hub's chronicle.
        given_up: processes that failed and were not started again.
        sources: the data sources, if any has a name.
        warnings: see ``run_warnings.run_warnings``.
        num_fragments: fragments of the layout, P. A small model has fewer than are set.
        has_learning_rates: whether any inner step recorded its learning rate.
        sites: the sites that learners or relays have named.
        work: what became of the fleet's work.
        work_by_learner: the same by learner id.
        tokens_overwritten: like ``tokens_merged``, those that updates replaced.
        tokens_discarded: likewise, those lost to long delays, missed rounds and crashes.
    """

    run_id: str
    outcome: str
    evaluation_loss_before: float | None
    evaluation_loss_after: float | None
    evaluation_accuracy: float | None
    evaluation_global_step: int | None
    tokens: int
    tokens_merged: int
    rounds: int
    rounds_lost: int
    goodput: float | None
    uptime: float | None
    window_s: float | None
    participation: float | None
    measured_h: float | None
    contributors_histogram: Mapping[str, int]
    contributions: Mapping[str, int]
    bytes_per_parameter_per_sync: float | None
    bytes_up: int
    bytes_down: int
    leader_changes: tuple[LeaderChange, ...]
    waits: tuple[WaitTime, ...]
    fleet_starts: int
    restarts: int
    restarts_by_process: Mapping[str, int]
    step_overhead: StepOverhead | None
    tokens_per_second: float | None
    data: DataLedger | None
    settings: Mapping[str, Any]
    problems: tuple[str, ...]
    sample: str = ""
    training_loss_first: float | None = None
    training_loss_last: float | None = None
    training_loss_lowest: float | None = None
    export_command: str = ""
    newest_loss: Point | None = None
    evaluations: Mapping[str, Curve] = field(default_factory=dict)
    crashes: tuple[Crash, ...] = ()
    first_step: int = 0
    has_journals: bool = True
    given_up: tuple[str, ...] = ()
    sources: tuple[SourceFigures, ...] = ()
    warnings: tuple[RunWarning, ...] = ()
    num_fragments: int | None = None
    has_learning_rates: bool = False
    sites: tuple[SiteFigures, ...] = ()
    work: WorkShares | None = None
    work_by_learner: Mapping[str, WorkShares] = field(default_factory=dict)
    tokens_overwritten: int = 0
    tokens_discarded: int = 0

    @property
    def has_only_curves(self) -> bool:
        """Whether no round has a chronicle, as in a snapshot or in a store of release 0.8.0."""
        return 0 < self.rounds <= self.first_step and not self.contributions

    @property
    def has_curves(self) -> bool:
        """Whether the hub's curves are plotted, because the journals do not have them all."""
        return bool(self.evaluations or (self.newest_loss and not self.has_journals))

    def to_dict(self) -> dict[str, Any]:
        """Returns the content of ``report.json``."""
        return dataclasses.asdict(self)


def compute_report(run: Evidence) -> Report:
    """Computes every figure of a run. Those of a user's own model are for `report_on` to add."""
    metrics = run.metrics
    window_s, goodput, uptime = _measure_stepping(metrics, run.num_learners) or (None, None, None)
    rounds = final_blocks(metrics.round_blocks, leaderships(metrics))
    contributions = _totals(x.contributions for x in rounds)
    num_live = sum(x.num_live for x in rounds)
    bytes_up = sum(block.bytes_up for block in metrics.term_totals)
    bytes_down = sum(block.bytes_down for block in metrics.term_totals)
    num_stepped = sum(x.num_tokens for x in _steps(metrics))
    num_parameters, num_fragments = _layout(metrics)
    num_synced = num_fragments and num_parameters / num_fragments * num_live
    restarts = count_restarts(metrics)
    warnings = run_warnings(metrics)
    evaluations = metrics.evaluations
    newest = max(evaluations, key=lambda x: x.global_step, default=None)
    return Report(
        run_id=run.run_id,
        outcome=run.outcome,
        first_step=run.first_step,
        has_journals=run.has_journals,
        newest_loss=max(run.curves.training, default=None),
        evaluation_loss_before=next((x.loss for x in evaluations if x.global_step == 0), None),
        evaluation_loss_after=newest.loss if newest else None,
        evaluation_accuracy=newest.accuracy if newest else None,
        evaluation_global_step=newest.global_step if newest else None,
        **_work_fields(metrics, rounds, num_stepped, max(num_fragments, 1)),
        rounds=rounds[-1].global_step if rounds else run.first_step,
        rounds_lost=count_lost_rounds(metrics),
        goodput=goodput,
        uptime=uptime,
        window_s=window_s,
        participation=_ratio(sum(contributions.values()), num_live),
        measured_h=_ratio(sum(x.h_sum for x in rounds), sum(x.h_count for x in rounds)),
        contributors_histogram=_totals(x.by_contributors for x in rounds),
        contributions=contributions,
        bytes_per_parameter_per_sync=_ratio(bytes_up + bytes_down, num_synced),
        bytes_up=bytes_up,
        bytes_down=bytes_down,
        leader_changes=leader_changes(metrics),
        waits=wait_times(metrics),
        fleet_starts=len(metrics.marks_of(FLEET, "start")),
        restarts=sum(restarts.values()),
        restarts_by_process=restarts,
        crashes=find_crashes(metrics),
        given_up=_given_up(metrics),
        step_overhead=_step_overhead(metrics),
        tokens_per_second=_ratio(num_stepped, window_s),
        data=_ledger(run, rounds),
        settings=run.settings,
        problems=(*(str(x) for x in warnings if x.is_problem), *metrics.problems),
        warnings=warnings,
        num_fragments=num_fragments if num_parameters else None,
        has_learning_rates=any(x.rates for x in _steps(metrics)),
        sites=site_figures(metrics),
        sources=compute_source_figures(metrics),
    )


def _ledger(run: Evidence, rounds: Sequence[RoundBlock]) -> DataLedger | None:
    ledger = compute_ledger((x.data for x in rounds), run.metrics.accounts("named_data", NamedSums))
    # Learners hold their reserves until a budget is spent, but a run of passes must end with none.
    has_budget = any(map(run.settings.get("run", {}).get, ("total_tokens", "total_global_steps")))
    if ledger and has_budget and run.outcome == "complete":
        return dataclasses.replace(ledger, open=0, spare=ledger.open)
    return ledger


def _work_fields(
    metrics: RunMetrics, rounds: Sequence[RoundBlock], num_stepped: int, num_fragments: int
) -> dict[str, Any]:
    account: dict[str, Work] = {}
    for part in ("departed", "learners"):  # Together, the newest of each cover the whole run.
        for newest in metrics.accounts(part, dict[str, Work])[-1:]:
            account |= newest
    settled = {name: work for name, work in sorted(account.items()) if work.settled}
    if account:
        # Each fate is a mean over the fragments. Rounding their running sums keeps them from
        # adding up to more than was trained.
        trained, *fates = _total(account)
        bounds = [round(x / num_fragments) for x in accumulate(fates, initial=0)]
        tokens = Work(trained, *(stop - start for start, stop in pairwise(bounds)))
    else:  # The journals of early releases have none.
        tokens = Work(num_stepped, round(sum(entry.tokens for entry in rounds) / num_fragments))
    return {
        "tokens": tokens.trained,
        "tokens_merged": tokens.merged,
        "tokens_overwritten": tokens.overwritten,
        "tokens_discarded": tokens.discarded,
        "work": _shares(_total(settled)) if settled else None,
        "work_by_learner": {name: _shares(work) for name, work in settled.items()},
    }


def step_losses(metrics: RunMetrics) -> Curve:
    """Returns the learners' losses in the order of time, with the tokens trained by then."""
    blocks = sorted((x for x in _steps(metrics) if x.num_losses), key=lambda x: x.time)
    tokens = accumulate(x.num_tokens for x in blocks)
    return tuple(
        Point(x.global_step, num_tokens, x.loss_sum / x.num_losses, x.num_losses)
        for x, num_tokens in zip(blocks, tokens, strict=True)
    )


def training_losses(losses: Curve) -> tuple[float | None, float | None, float | None]:
    """Returns the mean loss in the first and in the last twentieth of the tokens, and the lowest.

    The rounds of a last sync repeat one loss, and would dominate a mean over rounds.
    """
    if not losses:
        return None, None, None
    values = [x.value for x in losses]
    tokens = [max(after.num_tokens - before.num_tokens, 0) for before, after in pairwise(losses)]
    # The first point's count may include tokens from before the curve, as in a branch.
    tokens.insert(0, min([losses[0].num_tokens, *filter(None, tokens)][:2]))
    weights = tokens if any(tokens) else [x.num_rounds for x in losses]
    return _mean_of_start(values, weights), _mean_of_start(values[::-1], weights[::-1]), min(values)


def _mean_of_start(values: Sequence[float], weights: Sequence[int]) -> float:
    """The weighted mean of the first values that have a twentieth of the weight."""
    totals = list(accumulate(weights))
    count = bisect_left(totals, max(totals[-1] // 20, 1)) + 1
    return math.sumprod(values[:count], weights[:count]) / totals[count - 1]


def _steps(metrics: RunMetrics) -> Iterable[StepBlock]:
    return (block for blocks in metrics.step_blocks.values() for block in blocks)


def count_restarts(metrics: RunMetrics) -> dict[str, int]:
    """Counts restarts by process.

    Uses the supervisor's journal. Without one, every start of a process after its first counts.
    """
    if metrics.marks.get(FLEET):
        marks = metrics.marks_of(FLEET, "restart")
        return _totals({str(x.values.get("process")): x.count} for x in marks)
    processes = metrics.marks.keys() - {EVALUATOR}
    return _totals({x: len(metrics.marks_of(x, "start")[1:])} for x in processes)


def wait_times(metrics: RunMetrics) -> tuple[WaitTime, ...]:
    """Sums up the waits of a run by reason, the longest sum first."""
    totals: dict[str, WaitTime] = {}
    for process in filter(is_synchronizer, metrics.marks):
        summary = metrics.summary_of(process)
        waits = Waits(summary.waits)
        waits.add(metrics.marks[process])
        commits = [x.time for x in metrics.rounds if x.synchronizer == process]
        waits.end_all(max([0.0, *commits, *(x.time for x in summary.rounds)]))
        for reason, own in waits.totals.items():
            totals[reason] = totals[reason] + own if reason in totals else own
    return tuple(sorted(totals.values(), key=lambda x: (-x.total_s, x.reason)))


def _given_up(metrics: RunMetrics) -> tuple[str, ...]:
    last_exits = {mark.values.get("process"): mark for mark in metrics.marks_of(FLEET, "exit")}
    failed = (name for name, mark in last_exits.items() if mark.values.get("state") == "failed")
    return tuple(sorted(map(str, failed)))


def _step_overhead(metrics: RunMetrics) -> StepOverhead | None:
    total_s = sum(x.step_s for x in _steps(metrics))
    if total_s <= 0.0:
        return None
    overheads = Counter(x.overhead_s for steps in metrics.steps.values() for x in steps)
    for summary in metrics.summaries.values():
        overheads.update(summary.overheads)
    return StepOverhead(
        median_s=percentile(overheads, 0.5),
        p99_s=percentile(overheads, 0.99),
        share=sum(x.overhead_s for x in _steps(metrics)) / total_s,
    )


def percentile(values: Sequence[float] | Counter[float], share: float) -> float:
    """Returns the smallest of the values that at least ``share`` of them do not exceed."""
    counts = Counter(values)
    ordered = sorted(counts)
    ranks = list(accumulate(counts[value] for value in ordered))
    return ordered[bisect_left(ranks, math.ceil(share * ranks[-1]))]


def _layout(metrics: RunMetrics) -> tuple[int, int]:
    """Returns the parameter and fragment counts; without a record, 0 and the fragments seen."""
    if marks := metrics.marks_of(FLEET, "layout"):
        values = marks[-1].values
        return int(values["num_parameters"]), int(values["num_fragments"])
    earlier = (fragment for x in metrics.summaries.values() for fragment in x.fragments)
    return 0, len({*earlier, *(entry.fragment for entry in metrics.rounds)})


def _ratio(dividend: float, divisor: float | None) -> float | None:
    return dividend / divisor if divisor else None


def _totals(counters: Iterable[Mapping[Any, int]]) -> dict[str, int]:
    totals: Counter[Any] = Counter()
    for counter in counters:
        totals.update(counter)
    return {str(key): count for key, count in sorted(totals.items()) if count}
