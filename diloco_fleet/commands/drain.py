"""``diloco drain``: asks one learner of a running fleet to leave."""

from __future__ import annotations

import click

from diloco_fleet.admin.operator_client import open_operator
from diloco_fleet.admin.target import fleet_options


@click.command()
@click.argument("learner")
@click.option("--reason", default="", help="reason to write to the learner's log")
@fleet_options
def command(learner: str, reason: str, **fleet: object) -> None:
    """Ask a learner to finish its step and leave.

    LEARNER is an id from `diloco status`. The other learners continue without waiting for it.

    A script sees `learner.draining`, and ends with its own exit code. `diloco-learner` exits with
    code 80, and `diloco run` does not restart the learner. It rejoins only when its process is
    started again, for example by `diloco run --resume`. With fixed data shards, a new id may take
    over its data shard until then.
    """
    with open_operator(fleet) as client:
        is_asked = client.drain(learner, reason)
    outcome = "was asked to finish its step and leave" if is_asked else "is drained already"
    click.echo(f"{learner} {outcome}")
