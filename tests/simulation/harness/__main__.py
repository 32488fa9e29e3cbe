"""Runs fault simulations: ``python -m tests.simulation.harness [OPTIONS] SEED [SEED ...]``."""

from typing import get_args

import click

from decoupled_diloco.recipes import RECIPES
from synchronizer_server.store.envelope import Durability
from tests.simulation.harness.lasting.cases import Case
from tests.simulation.harness.lasting.run import run_case
from tests.simulation.harness.run import run_seed


@click.command()
@click.option("--recipe", type=click.Choice(list(RECIPES)), help="replace the drawn recipe")
@click.option("--lost-hub", is_flag=True, help="partition the hub and force a promotion")
@click.option("--shards", is_flag=True, help="give each synchronizer shards, with their faults")
@click.option("--relays", is_flag=True, help="put learners in sites with relays, and their faults")
@click.option(
    "--durability",
    type=click.Choice(get_args(Durability)),
    default="disk",
    help="the setting of synchronizers that have peers",
)
@click.option(
    "--lasting",
    type=Case.parse,
    metavar="CASE",
    help="instead of drawn faults, have those of a case, such as plain/1/leader:frozen, for good",
)
@click.argument("seeds", nargs=-1, required=True, type=int)
def main(
    seeds: tuple[int, ...],
    recipe: str | None,
    lasting: Case | None,
    *,
    durability: Durability,
    lost_hub: bool,
    shards: bool,
    relays: bool,
) -> None:
    """Simulates the fleet of each seed and prints its outcome; stops at a broken invariant."""
    if lasting is not None:
        if recipe or lost_hub or shards or relays or durability != "disk":
            raise click.UsageError("a case names its own fleet; give --lasting no other option")
        _run_lasting(lasting, seeds)
        return
    for seed in seeds:
        outcome = run_seed(
            seed,
            recipe=recipe,
            is_hub_lost=lost_hub,
            has_shards=shards,
            has_relays=relays,
            durability=durability,
        )
        click.echo(outcome)


def _run_lasting(case: Case, seeds: tuple[int, ...]) -> None:
    for seed in seeds:
        outcome = run_case(case, seed)
        click.echo(outcome)
        if outcome.problems:
            raise click.ClickException(f"the fleet has failed, and ended so:\n{outcome.end_state}")


if __name__ == "__main__":
    main()
