"""Runs fault simulations: ``python -m diloco_fleet.simulation [--lost-hub] SEED [SEED ...]``."""

from __future__ import annotations

import click

from diloco_fleet.simulation.run import run_seed


@click.command()
@click.option("--lost-hub", is_flag=True, help="partition the hub and force a promotion")
@click.argument("seeds", nargs=-1, required=True, type=int)
def main(seeds: tuple[int, ...], *, lost_hub: bool) -> None:
    """Simulates the fleet of each seed and prints its outcome; stops at a broken invariant."""
    for seed in seeds:
        click.echo(run_seed(seed, is_hub_lost=lost_hub))


if __name__ == "__main__":
    main()
