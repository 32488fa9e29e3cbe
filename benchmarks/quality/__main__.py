"""Decoupled DiLoCo beside tuned data-parallel training on equal tokens: text, experts, vision.

Every finished run is kept at once, and the next call resumes from there, the most important cells
first. The form `paper` also keeps a checkpoint of each unfinished run, in artifacts/. The short
form `sites` keeps only its tables. benchmarks/README.md describes the method.
"""

import math
import multiprocessing
import platform
import shutil
import subprocess
import tempfile
import time
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import FIRST_COMPLETED, Future, ProcessPoolExecutor, wait
from pathlib import Path
from typing import Any, Final

import click
import torch

from benchmarks.paper.fused_step import COMPILER
from benchmarks.paper.long_training import PausedError
from benchmarks.paper.training import Trained
from benchmarks.quality.cells import FORMS, Results, Suite, runs_left, survey
from benchmarks.quality.corpora import write_corpora, write_long_corpora, write_pinned_corpora
from benchmarks.quality.optimizer_report import optimizer_markdown
from benchmarks.quality.optimizers import OPTIMIZERS
from benchmarks.quality.paper_report import paper_markdown, paper_picture
from benchmarks.quality.paper_table import PAPER
from benchmarks.quality.report import markdown, picture
from benchmarks.quality.runs import DENSE, Ledger, Run, perform, slowness_here
from benchmarks.quality.sites import measure_sites
from benchmarks.quality.studies import STUDIES
from diloco_fleet.report.plots import save_figure
from learner_client.train.corpus import Corpus

ROOT: Final = Path(__file__).parents[2]
CONTESTS: Final = {"optimizers": OPTIMIZERS, **STUDIES}
SUITES: Final[dict[str, Suite[Any]]] = {**FORMS, **CONTESTS, "paper": PAPER}
FOLDERS: Final = {
    "short": "artifacts/quality",
    **dict.fromkeys(("full", *CONTESTS, "paper", "sites"), "benchmarks/quality_results"),
}


def work(
    form: Suite[Any],
    done: Results,
    start: Callable[[Run], Future[Trained]],
    *,
    jobs: int,
    is_wanted: Callable[[Run], bool],
) -> Iterator[tuple[Run, Trained]]:
    """Trains what is missing and wanted now; yields each run as it ends.

    A fleet of real processes has the machine to itself: its result depends on timing. A run
    that pauses is not yielded, and must not be wanted any more.
    """
    results = dict(done)
    running: dict[Future[Trained], Run] = {}
    while True:
        for run in survey(form, results)[1]:
            if run in running.values() or not is_wanted(run):
                continue
            if len(running) >= (1 if any(x.churn for x in (run, *running.values())) else jobs):
                break
            running[start(run)] = run
        if not running:
            return
        for future in wait(running, return_when=FIRST_COMPLETED).done:
            run = running.pop(future)
            try:
                results[run] = future.result()
            except PausedError as pause:
                print(f"{run}: {pause}")
            else:
                yield run, results[run]


def _made_with() -> str:
    git = ["git", "-C", str(ROOT), "describe", "--always", "--dirty"]
    try:
        commit = subprocess.run(git, capture_output=True, text=True, check=True).stdout.strip()
    except OSError, subprocess.CalledProcessError:
        commit = "unknown"
    return f"Python {platform.python_version()}, torch {torch.__version__}, commit {commit}"


def _write_corpora(name: str, folder: Path, sources: Sequence[str]) -> dict[str, Corpus]:
    """Returns a form's corpus for each model, the main text first."""
    if name != "paper":
        return (write_pinned_corpora if name in STUDIES else write_corpora)(folder, sources)
    if not shutil.which(COMPILER):
        raise click.ClickException(f"this form compiles its inner step; install `{COMPILER}`")
    return write_long_corpora(folder, sources)


def _say_left(form: Suite[Any], results: Results, slowness: float) -> None:
    left = runs_left(form, results)
    minutes = slowness * sum(x.cost_s for x in left) / 60
    print(f"{len(results)} runs are done; about {len(left)} are left, {minutes:.0f} core-minutes")


def write_report(name: str, results: Results, folder: Path) -> str:
    """Writes the tables of a form and its picture, if it has one; returns the tables."""
    text = f"# Quality, {name} form\n\n"
    complete, _ = survey(SUITES[name], results)
    if name in FORMS:
        text += f"{markdown(FORMS[name], complete)}\n![trends]({name}.png)\n"
        save_figure(picture(complete), folder / f"{name}.png")
    elif name == "paper":
        text += f"{paper_markdown(complete)}\n![loss curves]({name}.png)\n"
        save_figure(paper_picture(complete), folder / f"{name}.png")
    else:
        text += optimizer_markdown(CONTESTS[name], complete)
    text = (
        f"{text.rstrip()}\n\nEach line of [runs.jsonl](runs.jsonl) names the commit of its run.\n"
    )
    (folder / f"{name}.md").write_text(text, encoding="utf-8")
    return text


@click.command(help=__doc__)
@click.option("--form", "name", type=click.Choice(FOLDERS), default="short", show_default=True)
@click.option(
    "--minutes",
    type=click.FloatRange(min=0.0),
    default=math.inf,
    help="start no run that is expected to end later, and pause a run of the form paper at its "
    "next checkpoint; 0 only reports  [default: no limit]",
)
@click.option(
    "--jobs", type=click.IntRange(min=1), default=2, show_default=True, help="runs at once"
)
@click.option(
    "--only",
    type=click.Choice(("churn", "calm")),
    help="runs with real processes, or all others, which do not mind a busy machine",
)
@click.option("--data", multiple=True, help="text  [default: the sources of Python or torch]")
@click.option(
    "--results",
    type=click.Path(path_type=Path, file_okay=False),
    help=f"folder of runs and tables  [default: {' or '.join(dict.fromkeys(FOLDERS.values()))}]",
)
def main(
    *,
    name: str,
    only: str | None,
    minutes: float,
    jobs: int,
    data: Sequence[str],
    results: Path | None,
) -> None:
    if name == "sites" and (only or minutes < math.inf):
        raise click.UsageError("the form sites always runs whole; remove --only and --minutes")
    folder = results or ROOT / FOLDERS[name]
    made_with = _made_with()
    deadline = time.monotonic() + 60.0 * minutes

    def is_wanted(run: Run) -> bool:
        kind = "churn" if run.churn else "calm"
        needed_s = 0.0 if run.can_pause else slowness * run.cost_s
        return only in {None, kind} and time.monotonic() + needed_s <= deadline

    with (
        tempfile.TemporaryDirectory(prefix="quality-") as scratch,
        ProcessPoolExecutor(jobs, mp_context=multiprocessing.get_context("spawn")) as pool,
    ):
        folder.mkdir(parents=True, exist_ok=True)
        try:
            corpora = _write_corpora(name, Path(scratch), data)
            if name == "sites":
                tables = measure_sites(corpora[DENSE], Path(scratch), pool)
                (folder / "sites.md").write_text(tables, encoding="utf-8")
                print(f"\n{tables}")
                return
            form = SUITES[name]
            ledger = Ledger(folder / "runs.jsonl", {k: v.info.hash for k, v in corpora.items()})
            # The tables of a finished form need no data, unless the caller asks about its own.
            for run in runs_left(form, {} if data else ledger.results):
                ledger.check_data(run)
        except ValueError as error:
            raise click.ClickException(str(error)) from error
        slowness = slowness_here(next(iter(corpora.values())))
        _say_left(form, ledger.results, slowness)
        for run, result in work(
            form,
            ledger.results,
            lambda run: pool.submit(perform, run, corpora[run.model].folder, slowness, deadline),
            jobs=jobs,
            is_wanted=is_wanted,
        ):
            ledger.add(run, result, made_with)
            run.checkpoint(corpora[run.model]).unlink(missing_ok=True)
            expected_s = slowness * run.cost_s
            print(f"{run}: {result.loss:.4f} in {result.cpu_s:.0f} s ({expected_s:.0f} expected)")
    print(f"\n{write_report(name, ledger.results, folder)}")
    _say_left(form, ledger.results, slowness)


if __name__ == "__main__":
    main()
