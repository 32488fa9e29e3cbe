"""Everything that a user waits for, at a small and a large size, each beside its limit."""

import sys
from collections.abc import Collection, Iterator
from typing import Final, NamedTuple

import click

from benchmarks.harness.output import publish
from benchmarks.speed.measuring import bars, summary
from benchmarks.waiting import data, learner_ids, life
from benchmarks.waiting.limits import Wait
from diloco_fleet.report.text import markdown_table

ROWS: Final = (*life.ROWS, *learner_ids.ROWS, "prepare", "parquet")


class Size(NamedTuple):
    """The inputs of all rows."""

    millions: float
    num_lines: int
    num_ids: int
    megabytes: int
    group_rows: int


SIZES: Final = {
    "small": Size(millions=1, num_lines=3000, num_ids=8, megabytes=10, group_rows=250),
    "large": Size(millions=100, num_lines=300_000, num_ids=3000, megabytes=900, group_rows=2500),
}


def measure(rows: Collection[str], size: Size) -> Iterator[Wait]:
    """Yields the waits of some rows, and of any others that they bring along."""
    if any(x in rows for x in life.ROWS):
        yield from life.measure(rows, size.millions, size.num_lines)
    if any(x in rows for x in learner_ids.ROWS):
        yield from learner_ids.measure(size.num_ids)
    if "prepare" in rows:
        yield data.prepare(size.megabytes)
    if "parquet" in rows:
        yield data.read_parquet(size.group_rows)


def describe(waits: Collection[Wait]) -> str:
    """Returns a Markdown table in the order of `ROWS`."""
    rows = [
        [x.row, x.size, *(summary([y]) for y in (x.seconds, x.limit_s, x.ratio)), x.limit]
        for x in sorted(waits, key=lambda x: ROWS.index(x.row))
    ]
    return markdown_table(["wait", "size", "seconds", "limit", "ratio", "the limit is"], rows)


@click.command(help=f"{__doc__} Only a run of all rows and sizes is published.")
@click.option("--row", "rows", type=click.Choice(ROWS), multiple=True, default=ROWS)
@click.option("--size", "sizes", type=click.Choice(list(SIZES)), multiple=True, default=list(SIZES))
def main(rows: tuple[str, ...], sizes: tuple[str, ...]) -> None:
    """Measures and publishes."""
    waits = []
    for size in sizes:
        for wait in (x for x in measure(rows, SIZES[size]) if x.row in rows):
            print(f"{wait.row}, {wait.size}: {wait.seconds:.3g} s", file=sys.stderr)
            waits.append(wait)
    if len(waits) < len(ROWS) * len(SIZES):
        print(describe(waits))
        return
    figure = bars("time over its limit", {f"{x.row}, {x.size}": [x.ratio] for x in waits})
    publish("waiting", [x._asdict() for x in waits], describe(waits), figure, kind="bench")


if __name__ == "__main__":
    main()
