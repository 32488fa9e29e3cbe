"""``diloco quorum``: shows or sets the minimum quorum of a running fleet."""

from typing import Final
from uuid import uuid4

import click

from decoupled_diloco.errors import invalid
from decoupled_diloco.v1 import admin_pb2
from diloco_fleet.admin.operator_client import open_operator
from diloco_fleet.admin.target import RUN_HELP, fleet_flags

_MAX_DIGITS: Final = 18
_TOO_MANY: Final = 2**32


@click.command(epilog=RUN_HELP)
@click.argument("what", nargs=-1, metavar="[set K] [RUN]")
@fleet_flags
def command(what: tuple[str, ...], **fleet: object) -> None:
    """Show or set the minimum quorum of a running fleet.

    `diloco quorum` shows K, the number of learners that a round needs, and how many are live.
    `diloco quorum set 3` sets K. While fewer than K learners are live, merging pauses and the
    learners keep training. The value survives restarts.
    """
    if len(what) % 2 and what[-1].lower() != "set" and not what[-1].isdecimal():
        fleet["run"] = what[-1]
        what = what[:-1]
    quorum = _wanted(what) if what else None
    with open_operator(fleet) as client:
        if quorum is not None:
            request = admin_pb2.SetQuorumRequest(request_id=uuid4().hex, quorum=quorum)
            client.ask(client.stub.SetQuorum, request)
        click.echo(describe(client.status()))


def describe(status: admin_pb2.GetStatusResponse) -> str:
    """Describes the quorum and whether enough learners are live."""
    num_live = sum(x.state == "live" and not x.quarantine for x in status.learners)
    text = f"quorum {status.quorum}, {num_live} learners live"
    if num_live < status.quorum:
        text += ": merging waits for more learners; training continues"
    return text


def _wanted(what: tuple[str, ...]) -> int:
    if what[0].lower() != "set" or len(what) != 2 or not what[1].isdecimal():
        raise invalid(
            f"{' '.join(what)!r} is not understood; `diloco quorum` shows the quorum, `diloco "
            "quorum set 3` sets it"
        )
    quorum = int(what[1]) if len(what[1]) <= _MAX_DIGITS else _TOO_MANY
    if not 1 <= quorum < _TOO_MANY:
        raise invalid(f"quorum is {what[1][:20]}; it must be at least 1 and below {_TOO_MANY}")
    return quorum
