"""``diloco drain``: asks one learner of a running fleet to leave."""

import click

from decoupled_diloco.config.flags import text_option
from diloco_fleet.admin.operator_client import open_operator
from diloco_fleet.admin.target import RUN_HELP, fleet_options


@click.command(epilog=RUN_HELP)
@click.argument("learner")
@text_option("--reason", help="reason to write to the learner's log")
@fleet_options
def command(learner: str, reason: str, **fleet: object) -> None:
    """Ask a learner to finish its step and leave.

    LEARNER is an id from `diloco status`. The other learners continue without waiting for it. A
    learner that is not connected is retired at once, and is asked to leave if its process returns.

    A script sees `learner.draining`, and ends with its own exit code. `diloco-learner` exits with
    code 80, and `diloco run` does not restart the learner. It rejoins only when its process is
    started again, for example by `diloco run --resume`. With fixed data shards, a new id may take
    over its data shard until then.
    """
    with open_operator(fleet) as client:
        answer = client.drain(learner, reason)
    if answer.retired:
        click.echo(
            f"{learner} is not connected, and is now retired: the run no longer waits for it, and "
            "other learners may take its data. It rejoins if it is started again"
        )
    elif answer.already_drained:
        click.echo(f"{learner} is drained already")
    else:
        click.echo(f"{learner} was asked to finish its step and leave")
