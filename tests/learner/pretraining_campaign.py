"""Runs generated fleets: ``make proof-pretraining``.

It fails unless all are right. Traces are kept until the code or a recipe changes, so a further call
runs only what is missing.
"""

from __future__ import annotations

import hashlib
import json
import sys
from collections import Counter
from pathlib import Path

import click

from benchmarks.harness.released import ROOT
from tests.learner.scripts_campaign import digest_of_today, parse_seeds
from tests.support.learner.generated.fleets.recipes import drawn
from tests.support.learner.generated.fleets.verdicts import judge
from tests.support.learner.generated.verdicts import RIGHT, tracing


def list_traits(recipe):
    traits = {
        "all": True,
        f"data mode: {recipe.data_mode}": True,
        f"data: {recipe.data}": True,
        "fleet: two sites": len(recipe.sites) > 1,
        f"fleet: island under {recipe.parallelism}": recipe.sites[-1].num_ranks > 1,
        f"trainer: {recipe.trainer}": True,
        "samples: packed": recipe.packs,
        "samples: shuffled by blocks": recipe.block_size > 0,
        f"ramp: {recipe.ramp}": recipe.ramp != "none",
        **{f"event: {x.kind}": True for x in recipe.events},
    }
    return [name for name, applies in traits.items() if applies]


@click.command(help=__doc__)
@click.option("--seeds", default="0-199", help="Seeds and ranges, such as 3,10-19.")
@click.option("--again", is_flag=True, help="Discards these seeds' traces.")
@click.option("--cache", type=click.Path(path_type=Path), default=ROOT / ".make/pretraining")
@click.option("--verbose", is_flag=True, help="Prints every verdict, and the jobs' output.")
def main(seeds, again, cache, verbose):
    folder = cache / digest_of_today()
    folder.mkdir(parents=True, exist_ok=True)
    totals = Counter()
    right = Counter()
    seeds = list(parse_seeds(seeds))
    has_extras = any(drawn(seed).needs_extras for seed in seeds)
    with (
        (cache / "output.log").open("w") as log,
        tracing(has_fleets=True, has_extras=has_extras, log=None if verbose else log) as trace_of,
    ):
        for seed in seeds:
            recipe = drawn(seed)
            path = folder / f"{seed}-{hashlib.sha256(str(recipe).encode()).hexdigest()[:8]}.json"
            if again or not path.exists():
                path.write_text(json.dumps(trace_of(seed, "declared")))
            verdict = judge(recipe, json.loads(path.read_text()))
            totals.update(list_traits(recipe))
            right.update(list_traits(recipe) if verdict.kind == RIGHT else ())
            if verbose or verdict.kind != RIGHT:
                print(f"seed {seed}: {recipe}\n  {verdict}", flush=True)
    print(f"\n{'':28}{'scripts':>8}{'right':>8}")
    for name, count in sorted(totals.items()):
        print(f"{name:28}{count:8}{right[name]:8}")
    sys.exit(right != totals)


if __name__ == "__main__":
    main()
