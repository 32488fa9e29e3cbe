"""Formats and writes the report of a run as Markdown and JSON. Names and messages stay text."""

import math
import re
from collections.abc import Iterable, Iterator, Mapping, Sequence
from datetime import UTC, datetime
from pathlib import Path
from typing import Any, Final

import msgspec

from decoupled_diloco.codecs import AUTO, AUTO_CODECS
from decoupled_diloco.errors import Reason
from decoupled_diloco.files import write_file
from decoupled_diloco.telemetry.stepping import GAP_FACTOR
from decoupled_diloco.telemetry.summary import MAX_GAPS
from decoupled_diloco.text import printable
from decoupled_diloco.values.curves import Curve, Point
from diloco_fleet.report.data_ledger import DataLedger, count_samples, is_stream, source_label
from diloco_fleet.report.figures import Report, SiteFigures
from diloco_fleet.report.plots import PLOT

_MAX_PROBLEMS_IN_TERMINAL: Final = 5
_MAX_CRASHES: Final = 5
_MAX_EVALUATIONS: Final = 4
_MAX_OPEN_LINES: Final = 24

_AWAITED: Final = {
    "learners": "the first learner",
    "seeder": "the initial weights",
    "startup": "the other learners to start",
    "grace": "slower learners",
    "pulling": "pushes",
    "merging": "its arithmetic",
    "persist": "the disk",
    "replica": "the standby",
    "earlier_round": "earlier rounds",
    "claims": "learners to reclaim their data",
    "paused": "a suspended leader",
}
"""Words for the wait reasons whose codes do not explain themselves."""

_DEFINITIONS: Final = f"""\
- **loss**: mean over held-out data in nats per token, of the shared model, before the first round
  and after the last one. An image counts as one token.
- **training loss** (of a user's command): mean of the losses that the script reported in the first
  and in the last twentieth of its tokens.
- **newest training loss**: the end of the hub's curve, which the status and its page show too.
- **training time**: from the beginning of the fleet's first inner step to the last
  committed round; for a run that was resumed, the sum over its sessions.
- **goodput**: time that the learners spent in inner steps, divided by planned learners times
  training time. A step lasts from the end of the previous one, with the pause of `--pace`. After a
  process start, or a gap of more than {GAP_FACTOR:g} median steps, it counts only its own duration,
  capped at one median step.
- **uptime**: share of the training time in which at least one learner was in an inner step.
- **participation**: contributors over live learners, both summed over all rounds.
- **measured H**: inner steps between two merges of one fragment, mean over all contributions.
- **rounds lost**: rounds that a learner applied and that are not on the final lineage: a version
  named in a learner's metrics is lost when a later term of leadership began at an earlier global
  step, or when what was committed there has another digest.
- **leader changes**: terms after the first, except those that begin with a start of the fleet. The
  time without merging runs from the last round before the term to its first round.
- **merging waited**: how long rounds, or the initial weights, waited for each reason. A wait counts
  from when the synchronizer logs it. Short waits are normal and are not logged. The reason `paused`
  means that the leader's process did not run.
- **starts of the fleet** (for a resumed run): how often `diloco run` started or resumed it.
- **bytes per parameter per sync**: bytes up and down, over parameters per fragment times live
  learners summed over all rounds: what one learner moves per parameter in a full cycle of
  fragments. Bytes down count every watcher, the evaluator too.
- **step overhead**: time inside `learner.step` beyond the user's own step, over all inner steps;
  its share is of the whole loop.
- **tokens**: the leader's account since the initial weights, as the mean over the fragments. A
  trained token is merged, overwritten in the ordinary delay between a push and its update, or
  discarded by a longer delay, a missed round or a crash. Those that were trained after a fragment's
  last round are still awaiting one, which matters only in a short run.
- **work**: the shares of the same account, without the tokens that are awaiting a round.
- **tokens per second**: the tokens in the learners' journals over the training time.
- **data** (where it is leased): a sample is merged once it has reached a fragment and can reach no
  further one; open samples were on lease, or waited for a new holder, when the run stopped. Once
  a budget is spent, the learners' reserves are not needed, and nothing is open. Samples are given
  back if their learner died or left, or if its work was discarded. That includes its reserve.
- **restarts**: processes that were started again.

Every figure covers the whole run. In a long run, all but the newest lines of each journal are
summarized. For those, digests are not compared, and only a learner's {MAX_GAPS:,} longest gaps
lower the uptime.

A run that `diloco run` did not start is judged from its hub's chronicle. A step then ends when its
report arrives, the training losses are the hub's, and step overhead is unknown. The chronicle may
lack the last two seconds of a leader that died, which then count as time without merging.
"""

_MAX_LOSS_RISE: Final = 0.05
_NEAR_ZERO: Final = 0.5
"""Bounds the swings of a loss whose level is zero, such as the mean of normalized advantages."""
_MAX_DISCARDED: Final = 0.1
_MIN_GOODPUT: Final = 0.5
_MAX_H_FACTOR: Final = 2.0

_OUTCOMES: Final = {
    "running": "is running, and is",
    "complete": "is complete",
    "drained": "was stopped cleanly",
    "ended early": "ended early",
    "killed": "was killed",
    "failed": "failed",
}

# An underscore between letters or digits starts no emphasis, and names are full of them.
_MARKUP: Final = re.compile(r"[\\`*\[\]$~]|(?<![^\W_])_|_(?![^\W_])")


def write_report(path: Path, report: Report) -> None:
    """Writes the Markdown file, and the same as JSON beside it.

    Raises:
        DilocoError: DISK_FULL or STORAGE_FAILED.
    """
    # JSON has no NaN and no infinity, so msgspec writes null for them.
    values = msgspec.json.format(msgspec.json.encode(report.to_dict()))
    write_file(path.with_suffix(".json"), values + b"\n")
    write_file(path, markdown(report))


def markdown(report: Report) -> str:
    """Returns the content of ``report.md``."""
    verdict, *reasons = judge_run(report)
    figures = [(escaped(name), escaped(value)) for name, value in _figures(report)]
    sample = (f"    {printable(line.expandtabs())}\n" for line in report.sample.splitlines())
    parts = [
        f"# Run {escaped(report.run_id)}\n\n**{verdict}**\n",
        _bullets(reasons),
        f"Outcome: {escaped(report.outcome)}.\n",
        _section("Problems", _bullets(report.problems), may_fold=False),
        _section("Figures", markdown_table(("figure", "value"), figures), may_fold=False),
        f"![Curves]({PLOT})\n" if report.has_curves else "",
        "![Losses](loss.png)\n" if report.has_journals else "",
        "![Learning rates](learning_rate.png)\n" if report.has_learning_rates else "",
        *_tables_of_the_fleet(report),
        _section("A sample of the model's text", "".join(sample), may_fold=False),
        *_tables_of_the_training(report),
        _section("How the figures are computed", _DEFINITIONS),
        _settings(report),
    ]
    return "\n".join(part for part in parts if part)


def summary_lines(report: Report) -> list[str]:
    """Returns the verdict and the figures that a terminal shows at the end of a run."""
    shown = report.problems[:_MAX_PROBLEMS_IN_TERMINAL]
    figures = [*_figures(report), *(("problem", problem) for problem in shown)]
    if num_more := len(report.problems) - len(shown):
        figures.append(("more problems", f"{num_more} in the report"))
    width = max(len(name) for name, _ in figures)
    verdict, *reasons = judge_run(report)
    rows = (f"{name:<{width}}  {value}" for name, value in figures)
    return [printable(line) for line in (verdict, *(f"  {x}" for x in reasons), *rows)]


def _figures(report: Report) -> Iterator[tuple[str, str]]:
    """Yields the name and the value of each figure that applies to the run."""
    yield from _losses(report)
    if report.has_only_curves:
        return
    if report.evaluation_accuracy is not None:
        yield "evaluation accuracy", _share(report.evaluation_accuracy)
    yield from _tokens(report)
    yield "tokens per second", _number(report.tokens_per_second)
    yield "rounds", f"{report.rounds:,}"
    yield "rounds lost", f"{report.rounds_lost:,}"
    yield "goodput", _share(report.goodput, " of the learners' time was spent in steps")
    yield "uptime", _share(report.uptime)
    yield "training time", _number(report.window_s, "s")
    yield "participation", _share(report.participation)
    planned = report.settings.get("run", {}).get("sync_interval")
    unit = f"inner steps, for H = {planned}" if planned else "inner steps"
    yield "measured H", _number(report.measured_h, unit)
    yield "bytes per parameter per sync", _number(report.bytes_per_parameter_per_sync)
    for site in report.sites:
        up, down = _traffic(site)
        yield "site", f"{site.name}: up {up}, down {down}, {site.sums:,} sums"
    waits = (
        f"{_number(round(x.total_s, 1), 's')} for {_AWAITED.get(x.reason, x.reason)}"
        for x in report.waits
    )
    yield "merging waited", ", ".join(waits) or "-"
    times = [x.without_merging_s for x in report.leader_changes if x.without_merging_s is not None]
    longest = f" (at most {max(times):.1f} s without merging)" if times else ""
    yield "leader changes", f"{len(report.leader_changes)}{longest}"
    if report.fleet_starts > 1:
        yield "starts of the fleet", str(report.fleet_starts)
    restarted = ", ".join(f"{name} {count}" for name, count in report.restarts_by_process.items())
    yield "restarts", f"{report.restarts} ({restarted})" if restarted else str(report.restarts)
    if report.given_up:
        yield "failed, not restarted", ", ".join(report.given_up)
    overhead = "-"
    if (own := report.step_overhead) is not None:
        overhead = (
            f"median {own.median_s * 1e3:.2f} ms, p99 {own.p99_s * 1e3:.2f} ms, "
            f"{own.share:.2%} of the loop; a longer step lowers that share"
        )
    yield "step overhead", overhead
    yield from _data(report)
    if report.export_command:
        yield "export the model", report.export_command


def _losses(report: Report) -> Iterator[tuple[str, str]]:
    if not report.export_command:
        yield "evaluation loss before", _number(report.evaluation_loss_before, "nats per token")
        yield "evaluation loss after", _number(report.evaluation_loss_after, "nats per token")
    elif report.training_loss_first is None:
        yield "training loss", "not reported; call learner.record_loss(loss)"
    else:
        first, last = map(_number, (report.training_loss_first, report.training_loss_last))
        yield "training loss", f"{first} at the start, {last} at the end"
    if report.export_command and report.evaluation_loss_after is not None:
        held_out = Point(report.evaluation_global_step or 0, 0, report.evaluation_loss_after)
        yield "newest held-out loss", _describe_point(held_out)
    if report.newest_loss:
        yield "newest training loss", _describe_point(report.newest_loss)
    # A copy's token count is older than the run's totals, and would seem to contradict them.
    rows = [(title, _describe_ends(curve)) for title, curve in report.evaluations.items()]
    yield from rows[:_MAX_EVALUATIONS]
    if num_more := len(rows[_MAX_EVALUATIONS:]):
        yield "more evaluations", f"{num_more} in the report"


def _describe_point(point: Point) -> str:
    return f"{point.value:.5g} at global step {point.global_step:,}"


def _describe_ends(curve: Curve) -> str:
    return f"{_describe_point(curve[0])}, {curve[-1].value:.5g} at {curve[-1].global_step:,}"


def _data(report: Report) -> list[tuple[str, str]]:
    merged = sum(x.merged for x in report.sources)
    # Fixed shards have no ledger, and the ledger of an old journal may lack the named sources.
    if report.sources and (report.data is None or report.data.leased < merged):
        counted = "trained" if _has_fixed_shards(report) else "merged"
        return [("data", f"{merged:,} samples {counted}; sources: {len(report.sources):,}")]
    if (data := report.data) is None or not data.leased:
        return []
    if any(is_stream(x.name, has_length=x.epochs is not None) for x in report.sources):
        # Its leases reach beyond its end, so open ones do not stand for data that is left.
        faults = f"{data.twice:,} merged twice, {data.skipped:,} skipped"
        return [("data", f"{data.merged:,} batches merged; {faults}")]
    return [("data", _ledger(data))]


def _has_fixed_shards(report: Report) -> bool:
    return bool(report.settings.get("run", {}).get("data_mode") == "shards")


def _ledger(data: DataLedger) -> str:
    # The learners' reserves are leased too, so only the merged share says how far the run is.
    passes = f" ({data.passes * data.merged / data.leased:.2f} passes)" if data.passes else ""
    lost = (
        f", {data.unlisted:,} of them in rounds missing from the journal or skipped by a restore"
        if data.unlisted
        else ""
    )
    aside = f"{count_samples(data.set_aside):,} set aside, " if data.set_aside else ""
    spare = f"{data.spare:,} not needed, " if data.spare else ""
    return (
        f"{data.leased:,} samples leased: {data.merged:,} merged{passes}{lost}, {aside}{spare}"
        f"{data.open:,} open; {data.twice:,} merged twice, {data.skipped:,} skipped; "
        f"{data.returned:,} given back"
    )


def _number(value: float | None, unit: str = "") -> str:
    if value is None or not math.isfinite(value):
        return "-"
    text = f"{value:,.0f}" if abs(value) >= 1000 else f"{value:.4g}"
    return f"{text} {unit}".strip()


def _share(value: float | None, meaning: str = "") -> str:
    return "-" if value is None else f"{value:.1%}{meaning}"


def escaped(text: object) -> str:
    """Returns one line of Markdown that shows the text as it is."""
    line = _MARKUP.sub(r"\\\g<0>", _one_line(text))
    return line.replace("&", "&amp;").replace("<", "&lt;")


def inline_code(text: object) -> str:
    """Returns the text as inline code, fenced by more backticks than it has in a row."""
    line = _one_line(text)
    longest = max(map(len, re.findall(r"`+", line)), default=0)
    fence = "`" * (longest + 1)
    padding = " " if longest else ""
    return f"{fence}{padding}{line}{padding}{fence}" if line else ""


def _one_line(text: object) -> str:
    return printable(" ".join(str(text).split()))


def markdown_table(names: Sequence[str], rows: Iterable[Sequence[object]]) -> str:
    """Returns a Markdown table, escaping pipes and collapsing newlines in cells."""
    cells = [names, ["---"] * len(names), *rows]
    lines = [
        " | ".join(" ".join(str(cell).split()).replace("|", r"\|") for cell in row) for row in cells
    ]
    return "".join(f"| {line} |\n" for line in lines)


def _tokens(report: Report) -> Iterator[tuple[str, str]]:
    """Yields the trained tokens, and their fates, which add up to them."""
    yield "tokens trained", f"{report.tokens:,}"
    fates = {
        "merged": report.tokens_merged,
        "overwritten": report.tokens_overwritten,
        "discarded": report.tokens_discarded,
    }
    rest = "not merged" if report.work is None else "awaiting a round"
    fates[rest] = max(report.tokens - sum(fates.values()), 0)
    for fate, count in fates.items():
        if count or fate == "merged":
            yield f"tokens {fate}", f"{count:,} ({count / max(sum(fates.values()), 1):.1%})"


def _bullets(lines: Iterable[str]) -> str:
    return "".join(f"- {escaped(line)}\n" for line in lines)


def _section(title: str, body: str, *, may_fold: bool = True) -> str:
    """Returns a section, which a viewer folds if it is long; empty without a body."""
    if may_fold and body.count("\n") > _MAX_OPEN_LINES:
        body = f"<details><summary>Show</summary>\n\n{body}\n</details>\n"
    return body and f"## {title}\n\n{body}"


def _table(
    title: str, names: Sequence[str], rows: Iterable[Sequence[object]], note: str = ""
) -> str:
    """Returns a section with a note and a table; empty without rows."""
    listed = list(rows)
    body = (note and f"{note}\n\n") + markdown_table(names, listed)
    return _section(title, body if listed else "")


def _tables_of_the_fleet(report: Report) -> Iterator[str]:
    yield _table(
        "Crashes",
        ("process", "times", "last at global step", "cause"),
        ((escaped(x.process), x.count, x.global_step, escaped(x.cause)) for x in report.crashes),
    )
    by_count = ", ".join(f"{n} x {size}" for size, n in report.contributors_histogram.items())
    yield _table(
        "Contributions",
        ("learner", "rounds contributed to", "share"),
        (
            (escaped(learner), count, _share(count / max(report.rounds, 1)))
            for learner, count in report.contributions.items()
        ),
        f"Rounds by number of contributors (rounds x contributors): {by_count}.",
    )
    yield _table(
        "Work",
        ("learner", "tokens", "merged", "overwritten", "discarded"),
        (
            (escaped(name), f"{x.tokens:,}", *map(_share, (x.merged, x.overwritten, x.discarded)))
            for name, x in report.work_by_learner.items()
        ),
        "These shares leave out the tokens that are awaiting a round.",
    )
    yield _table(
        "Sites",
        ("site", "learners", "sums", "up", "down"),
        (
            (escaped(x.name), escaped(", ".join(x.learners)), f"{x.sums:,}", *_traffic(x))
            for x in report.sites
        ),
        "Pushes, sums and updates that crossed each site's link to the hub.",
    )
    yield _table(
        "Merging waited",
        ("waited for", "times", "total", "longest", "detail of the longest"),
        (
            (inline_code(x.reason), x.times, _number(x.total_s, "s"), _number(x.longest_s, "s"),
             escaped(x.longest_detail))
            for x in report.waits
        ),
    )  # fmt: skip
    yield _table(
        "Leadership",
        ("term", "synchronizer", "began (UTC)", "resumed from", "without merging"),
        (
            (x.term, escaped(x.synchronizer), f"{datetime.fromtimestamp(x.time, UTC):%F %T}",
             f"global step {x.global_step}", _number(x.without_merging_s, "s"))
            for x in report.leader_changes
        ),
        "Terms that followed another one in a running fleet.",
    )  # fmt: skip


def _tables_of_the_training(report: Report) -> Iterator[str]:
    if len(report.evaluations) > _MAX_EVALUATIONS:
        ends = (
            (escaped(title), f"{_describe_ends(curve)} after {curve[-1].num_tokens:,} tokens")
            for title, curve in report.evaluations.items()
        )
        yield _table("Evaluations", ("curve", "values"), ends)
    counted = "trained" if _has_fixed_shards(report) else "merged or skipped"
    yield _table(
        "Data sources",
        ("source", "share", "epochs", counted, "given back"),
        (
            (escaped(source_label(x.name, has_length=x.epochs is not None)), _share(x.share),
             _number(x.epochs), f"{x.merged:,}", f"{x.returned:,}")
            for x in report.sources
        ),
    )  # fmt: skip


def _traffic(site: SiteFigures) -> tuple[str, str]:
    return _number(site.bytes_up / 1e6, "MB"), _number(site.bytes_down / 1e6, "MB")


def _settings(report: Report) -> str:
    parts = ["A script's own arguments to its learner are not shown.\n"]
    for section, values in report.settings.items():
        cells = {name: inline_code(value) for name, value in values.items()}
        used = report.num_fragments
        if used and values.get("num_fragments", used) != used:
            cells["num_fragments"] = f"`{used}` (the model does not fill {values['num_fragments']})"
        writes_checkpoints = "command" in values and values.get("recover") != "params"
        if writes_checkpoints and values.get("checkpoints", "") is None:
            cells["checkpoints"] += " (they are in the run directory)"
        rows = [(inline_code(name), cell) for name, cell in cells.items()]
        parts.append(f"### {section}\n\n" + markdown_table(("setting", "value"), rows))
    return _section("Settings", "\n".join(parts))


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
    outcome = describe_outcome(report.outcome)
    since = " since" if report.first_step else ""
    verdict = "Healthy" if is_healthy else "Needs attention"
    all_clear = [f"No round was lost{since}, and no warning is open."]
    if is_healthy and report.has_only_curves:
        verdict = "Not judged"
        all_clear = []
    return [
        f"{verdict}: the run {outcome} at global step {report.rounds:,}.",
        *(changes or ["No loss was reported, so this says nothing about the model."]),
        *([f"Only the curves are known up to global step {report.first_step:,}."] if since else []),
        *_list_crashes(report),
        *(concerns or all_clear),
    ]


def _list_crashes(report: Report) -> Iterator[str]:
    # A process's own error must not be crowded out by preemptions.
    failed = {x.subject for x in report.warnings if x.reason == Reason.LEARNER_FAILED}
    crashes = sorted(report.crashes, key=lambda x: x.process not in {*failed, *report.given_up})
    yield from (f"{str(x).rstrip('.')}." for x in crashes[:_MAX_CRASHES])
    if num_more := sum(x.count for x in crashes[_MAX_CRASHES:]):
        yield f"Further crashes, which the report lists: {num_more:,}."


def describe_outcome(outcome: str) -> str:
    """Returns the words that stand between "the run" and "at global step"."""
    return _OUTCOMES.get(outcome, "has recorded no end, and is")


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
    if report.newest_loss and math.isnan(report.newest_loss.value):
        yield f"The training loss is {_describe_point(report.newest_loss)}."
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
        return "Take longer steps, as with `--pace`, or give the hub more cores or a faster link."
    flags = f"--codec-up {smallest} --codec-down {smallest}"
    return (
        f"If a link is the limit, try `{flags}` before a higher H. Otherwise take longer "
        "steps, as with `--pace`, or give the hub more cores."
    )
