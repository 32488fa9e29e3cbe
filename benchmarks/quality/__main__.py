"""Decoupled DiLoCo beside tuned data-parallel training on equal tokens: text, experts, vision.

Every finished run is kept at once, and the next call resumes from there, the most important cells
first. The short form `sites` keeps only its tables. benchmarks/README.md describes the method.
"""

from __future__ import annotations

import math
import multiprocessing
import platform
import subprocess
import sysconfig
import tempfile
import time
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import FIRST_COMPLETED, Future, ProcessPoolExecutor, wait
from pathlib import Path
from typing import Any, Final

import click
import torch

from benchmarks.paper.training import SEQUENCE_LENGTH, WIDE, Trained
from benchmarks.quality.cells import FORMS, Results, Suite, runs_left, survey
from benchmarks.quality.optimizer_report import optimizer_markdown
from benchmarks.quality.optimizers import Optimizers
from benchmarks.quality.report import markdown, picture
from benchmarks.quality.runs import DENSE, MOE, VISION, Ledger, Run, perform, slowness_here
from benchmarks.quality.sites import measure_sites
from diloco_fleet.report.plots import save_figure
from learner_client.train.corpus import Corpus, open_corpus, write_corpus
from learner_client.train.image_corpus import write_image_corpus
from learner_client.train.tokenizer import ByteTokenizer

ROOT: Final = Path(__file__).parents[2]
FOLDERS: Final = {
    "short": "artifacts/quality",
    "full": "benchmarks/quality_results",
    "optimizers": "benchmarks/quality_results",
    "sites": "benchmarks/quality_results",
}
MIN_TEXT_BYTES: Final = 10_000_000
_LEFT_OUT: Final = ("test", "site-packages", "dist-packages", "config-", "_sysconfigdata")
"""Standard library files that are malformed on purpose or differ between installations."""


def _standard_library() -> list[str]:
    root = Path(sysconfig.get_path("stdlib"))
    paths = (x.relative_to(root) for x in sorted(root.rglob("*.py")))
    return [str(root / x) for x in paths if not any(p.startswith(_LEFT_OUT) for p in x.parts)]


def write_corpora(folder: Path, sources: Sequence[str]) -> dict[str, Corpus]:
    """The corpus of each model.

    Raises:
        ValueError: the text is too short, or as `write_corpus`.
    """
    info = write_corpus(
        sources or _standard_library(),
        folder / "text",
        ByteTokenizer(),
        sequence_length=SEQUENCE_LENGTH,
        held_out_fraction=0.01,
    )
    if info.num_tokens < MIN_TEXT_BYTES:
        raise ValueError(f"the text has {info.num_tokens:,} bytes; give 10 MB or more with --data")
    write_image_corpus((), folder / "images")
    text = open_corpus(folder / "text")
    return {DENSE: text, WIDE: text, MOE: text, VISION: open_corpus(folder / "images")}


def work(
    form: Suite[Any],
    done: Results,
    start: Callable[[Run], Future[Trained]],
    *,
    jobs: int,
    is_wanted: Callable[[Run], bool],
) -> Iterator[tuple[Run, Trained]]:
    """Trains what is missing and wanted now; yields each run as it ends.

    A fleet of real processes has the machine to itself: its result depends on timing.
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
            results[run] = future.result()
            yield run, results[run]


def _made_with() -> str:
    git = ["git", "-C", str(ROOT), "describe", "--always", "--dirty"]
    try:
        commit = subprocess.run(git, capture_output=True, text=True, check=True).stdout.strip()
    except (OSError, subprocess.CalledProcessError):
        commit = "unknown"
    return f"Python {platform.python_version()}, torch {torch.__version__}, commit {commit}"


def _say_left(form: Suite[Any], results: Results, slowness: float) -> None:
    left = runs_left(form, results)
    minutes = slowness * sum(x.cost_s for x in left) / 60
    print(f"{len(results)} runs are done; about {len(left)} are left, {minutes:.0f} core-minutes")


def write_report(name: str, results: Results, corpus: Corpus, folder: Path) -> str:
    """Writes the tables of a form and its picture, if it has one; returns the tables."""
    text = f"# Quality, {name} form\n\n{corpus.info.num_tokens / 1e6:.1f} MB of text. "
    if name in FORMS:
        complete, _ = survey(FORMS[name], results)
        text += f"{markdown(FORMS[name], complete)}\n![trends]({name}.png)\n"
        save_figure(picture(complete), folder / f"{name}.png")
    else:
        text += optimizer_markdown(survey(Optimizers(), results)[0])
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
    help="start no run that is expected to end later; 0 only reports  [default: no limit]",
)
@click.option(
    "--jobs", type=click.IntRange(min=1), default=2, show_default=True, help="runs at once"
)
@click.option(
    "--only",
    type=click.Choice(("churn", "calm")),
    help="runs with real processes, or all others, which do not mind a busy machine",
)
@click.option("--data", multiple=True, help="text  [default: Python's standard library]")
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
    form: Suite[Any] = FORMS.get(name) or Optimizers()
    folder, made_with = results or ROOT / FOLDERS[name], _made_with()
    deadline = time.monotonic() + 60.0 * minutes

    def is_wanted(run: Run) -> bool:
        kind = "churn" if run.churn else "calm"
        return only in {None, kind} and time.monotonic() + slowness * run.cost_s <= deadline

    with (
        tempfile.TemporaryDirectory(prefix="quality-") as scratch,
        ProcessPoolExecutor(jobs, mp_context=multiprocessing.get_context("spawn")) as pool,
    ):
        folder.mkdir(parents=True, exist_ok=True)
        try:
            corpora = write_corpora(Path(scratch), data)
            if name == "sites":
                tables = measure_sites(corpora[DENSE], Path(scratch), pool)
                (folder / "sites.md").write_text(tables, encoding="utf-8")
                print(f"\n{tables}")
                return
            ledger = Ledger(folder / "runs.jsonl", {k: v.info.hash for k, v in corpora.items()})
        except ValueError as error:
            raise click.ClickException(str(error)) from error
        slowness = slowness_here(corpora[DENSE])
        _say_left(form, ledger.results, slowness)
        for run, result in work(
            form,
            ledger.results,
            lambda run: pool.submit(perform, run, corpora[run.model].folder, slowness),
            jobs=jobs,
            is_wanted=is_wanted,
        ):
            ledger.add(run, result, made_with)
            expected_s = slowness * run.cost_s
            print(f"{run}: {result.loss:.4f} in {result.cpu_s:.0f} s ({expected_s:.0f} expected)")
    print(f"\n{write_report(name, ledger.results, corpora[DENSE], folder)}")
    _say_left(form, ledger.results, slowness)


if __name__ == "__main__":
    main()
