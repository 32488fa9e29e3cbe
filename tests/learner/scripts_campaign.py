"""Runs generated scripts on two releases and on today's code: ``make proof-scripts``.

It fails if a script is wrong under ``declared``, or if it is wrong under ``all`` although 0.5.0
gets it right, or silently wrong although 0.4.0 does. Traces are kept, so a further call runs only
what is missing. Those of today's code last until that code or a script changes.
"""

from __future__ import annotations

import contextlib
import hashlib
import json
import sys
from collections import Counter
from pathlib import Path

import click

from benchmarks.harness.released import ROOT, extract
from tests.support.learner.generated.recipes import drawn
from tests.support.learner.generated.verdicts import FAILED, RIGHT, SILENT, WARNED, judge, tracing

RELEASES = {"0.4.0": "a54f390", "0.5.0": "e8aff2eb"}
COLUMNS = (*RELEASES, "all", "declared")
_NOT_APPLICABLE = "not applicable"
_PACKAGES = ("learner_client", "synchronizer_server", "decoupled_diloco")


def digest_of_today():
    paths = sorted(path for name in _PACKAGES for path in (ROOT / name).rglob("*.py"))
    return hashlib.sha256(b"".join(path.read_bytes() for path in paths)).hexdigest()[:12]


def is_applicable(column, recipe):
    return column != "0.4.0" or recipe.length != "tokens"


class Traces(contextlib.ExitStack):
    """Reads traces from the cache, and runs those that it lacks."""

    def __init__(self, cache, log, oracle_column):
        super().__init__()
        self._cache, self._log, self._today = cache, log, digest_of_today()
        self._workers, self._oracle_column = {}, oracle_column

    def path_of(self, column, seed):
        folder = f"{column}-{self._today}" if column in COLUMNS[2:] else column
        recipe = hashlib.sha256(str(drawn(seed)).encode()).hexdigest()[:8]
        return self._cache / folder / f"{seed}-{recipe}.json"

    def get(self, column, seed):
        if not (path := self.path_of(column, seed)).exists():
            automatic = None if column == "oracle" else "" if column in RELEASES else column
            # The oracle has no learner, so it needs no process of its own.
            commit = RELEASES.get(self._oracle_column if column == "oracle" else column)
            trace = self._worker(commit, drawn(seed).needs_extras)(seed, automatic)
            path.parent.mkdir(parents=True, exist_ok=True)
            path.write_text(json.dumps(trace))
        return json.loads(path.read_text())

    def _worker(self, commit, has_extras):
        """A process without the trainers' libraries forks faster, so each tree has two."""
        if (commit, has_extras) not in self._workers:
            source = self._cache.resolve() / commit if commit else ROOT
            if not (source / "pyproject.toml").exists():
                source.mkdir(exist_ok=True)
                extract(source, commit)
            worker = tracing(source, has_extras=has_extras, log=self._log)
            self._workers[commit, has_extras] = self.enter_context(worker)
        return self._workers[commit, has_extras]


def violations_of(kinds):
    """Yields the requirements that one script's verdicts break."""
    if kinds.get("declared", RIGHT) != RIGHT:
        yield "wrong under declared"
    if kinds.get("0.5.0") == RIGHT and kinds.get("all", RIGHT) != RIGHT:
        yield "right in 0.5.0, but wrong under all"
    if kinds.get("0.4.0") == RIGHT and kinds.get("all") in (SILENT, FAILED):
        yield "right in 0.4.0, but wrong without a warning under all"


def print_counts(columns, verdicts):
    print(f"\n{len(verdicts)} scripts".ljust(25) + "".join(f"{x:>10}" for x in columns))
    counts = Counter(
        (column, row[column].kind if column in row else _NOT_APPLICABLE)
        for row in verdicts
        for column in columns
    )
    for kind in (RIGHT, WARNED, SILENT, FAILED, _NOT_APPLICABLE):
        print(f"{kind:24}" + "".join(f"{counts[column, kind]:10}" for column in columns))


def parse_seeds(text):
    for part in text.split(","):
        first, _, last = part.partition("-")
        yield from range(int(first), int(last or first) + 1)


@click.command(help=__doc__)
@click.option("--seeds", default="0-299", help="Seeds and ranges, such as 3,10-19.")
@click.option("--column", "columns", multiple=True, type=click.Choice(COLUMNS), default=COLUMNS)
@click.option("--again", multiple=True, help="Discards these seeds' traces of a column, or oracle.")
@click.option("--cache", type=click.Path(path_type=Path), default=ROOT / ".make/scripts")
@click.option("--verbose", is_flag=True, help="Prints every verdict, and the jobs' output.")
def main(seeds, columns, again, cache, verbose):
    cache.mkdir(parents=True, exist_ok=True)
    verdicts, num_violations = [], 0
    with (
        (cache / "output.log").open("w") as log,
        Traces(cache, None if verbose else log, columns[0]) as traces,
    ):
        for seed in parse_seeds(seeds):
            for column in again:
                traces.path_of(column, seed).unlink(missing_ok=True)
            recipe, oracle = drawn(seed), traces.get("oracle", seed)
            row = {
                column: judge(recipe, traces.get(column, seed), oracle)
                for column in columns
                if is_applicable(column, recipe)
            }
            verdicts.append(row)
            violations = list(violations_of({column: x.kind for column, x in row.items()}))
            num_violations += bool(violations)
            if verbose or violations or ("all" in row and row["all"].kind != RIGHT):
                print(f"seed {seed}: {recipe}")
                print(*(f"  {column}: {verdict}" for column, verdict in row.items()), sep="\n")
                print(*(f"  VIOLATION: {x}\n" for x in violations), sep="", end="", flush=True)
    print_counts(columns, verdicts)
    print(f"\n{num_violations} scripts violate a requirement")
    sys.exit(bool(num_violations))


if __name__ == "__main__":
    main()
