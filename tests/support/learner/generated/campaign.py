"""Runs many seeds of one family of generated scripts, and prints how many of each kind are right.

Traces are kept until the code or the generator changes, so a further call runs only the others.
"""

import contextlib
import hashlib
import importlib
import json
from collections import Counter
from pathlib import Path

import click

from benchmarks.harness.released import ROOT
from tests.support.learner.generated.verdicts import STOPPED, tracing

_PACKAGES = ("learner_client", "synchronizer_server", "decoupled_diloco")


def options(command):
    """Adds the options of `run_campaign` to a command."""
    cache = ROOT / ".make/scripts"
    for option in (
        click.option("--verbose", is_flag=True, help="Prints every verdict, and the jobs' output."),
        click.option("--cache", type=click.Path(path_type=Path), default=cache),
        click.option("--again", is_flag=True, help="Discards these seeds' traces."),
        click.option("--seeds", default="0-199", help="Seeds and ranges, such as 3,10-19."),
    ):
        command = option(command)
    return command


def run_campaign(family, *, seeds, again, cache, verbose):
    """Returns whether all scripts are right.

    Args:
        family: the name of their package.
        seeds: numbers and ranges, with commas between them.
        again: whether to run those that have a trace already.
        cache: the folder for traces and for the jobs' output.
        verbose: whether to print every verdict, and the jobs' output.
    """
    package = f"{__package__}.{family}"
    drawn = importlib.import_module(f"{package}.recipes").drawn
    judge = importlib.import_module(f"{package}.verdicts").judge
    folder = cache / _digest_code() / family
    folder.mkdir(parents=True, exist_ok=True)
    verdicts = {}
    with (cache / "output.log").open("w") as log, contextlib.ExitStack() as stack:
        workers = {}  # A process without the trainers' libraries forks faster, so there are two.
        for seed in _parse_seeds(seeds):
            recipe = drawn(seed)
            if again or not (folder / f"{seed}.json").exists():
                if (has_extras := recipe.needs_extras) not in workers:
                    worker = tracing(family, has_extras=has_extras, log=None if verbose else log)
                    workers[has_extras] = stack.enter_context(worker)
                click.echo(f"== seed {seed}", file=log)
                (folder / f"{seed}.json").write_text(json.dumps(workers[has_extras](seed)))
            verdict = judge(recipe, json.loads((folder / f"{seed}.json").read_text()))
            verdicts[seed] = verdict
            if verbose or verdict.differences:
                click.echo(f"seed {seed}: {recipe}\n  {verdict}")
    _print_summary(drawn, verdicts)
    return all(verdict.is_right for verdict in verdicts.values())


def _digest_code():
    paths = [path for name in _PACKAGES for path in (ROOT / name).rglob("*.py")]
    paths += [path for path in Path(__file__).parent.rglob("*.py") if path.name != "verdicts.py"]
    return hashlib.sha256(b"".join(path.read_bytes() for path in sorted(paths))).hexdigest()[:12]


def _parse_seeds(text):
    for part in text.split(","):
        first, _, last = part.partition("-")
        yield from range(int(first), int(last or first) + 1)


def _print_summary(drawn, verdicts):
    totals = Counter()
    right = Counter()
    worst = {}
    for seed, verdict in verdicts.items():
        traits = ["all", *drawn(seed).traits, *[f"verdict: {STOPPED}"] * (verdict.kind == STOPPED)]
        totals.update(traits)
        right.update(traits if verdict.is_right else ())
        for name, value in verdict.figures.items():
            worst[name] = max(worst.get(name, (value, seed)), (value, seed))
    click.echo(f"\n{'':36}{'scripts':>8}{'right':>8}")
    for name, count in sorted(totals.items()):
        click.echo(f"{name:36}{count:8}{right[name]:8}")
    for name, (value, seed) in sorted(worst.items()):
        click.echo(f"most samples {name}: {value:.2f}" + f" (seed {seed})" * bool(value))
