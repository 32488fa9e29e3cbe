"""``diloco promote``: makes a standby the leader on an operator's word that the hub is lost."""

from __future__ import annotations

import sys
from collections.abc import Mapping
from contextlib import closing
from typing import Any

import click

from decoupled_diloco.errors import DilocoError, Reason, UsageError
from decoupled_diloco.security.credentials import Security
from decoupled_diloco.v1 import admin_pb2
from diloco_fleet.admin.operator_client import OperatorClient, fleet_address, fleet_options
from diloco_fleet.admin.security_options import security_of
from diloco_fleet.admin.status import LEADING, StatusClient


@click.command()
@click.option("--lost-hub", is_flag=True, help="your word that Redis and the leader are lost")
@click.option("--yes", is_flag=True, help="do not ask")
@click.option(
    "--timeout", "timeout_s", type=click.FloatRange(min=0.0), default=60.0, show_default=True,
    help="longest wait until it leads, seconds",
)  # fmt: skip
@fleet_options
def command(lost_hub: bool, yes: bool, timeout_s: float, **fleet: object) -> None:
    """Make a standby the leader, on your word that the hub is lost.

    The hub is the datacenter of Redis, and of the leader. While a standby reaches one of them it
    takes over by itself, or need not; where it reaches neither it cannot know whether they are gone
    or only cut off. Name the standby with --address. It leads from its last complete round, in a
    term above whatever the hub may reach meanwhile, also after it is started again, until Redis
    answers and confirms that. If the hub is only cut off and goes on, what it merges after that
    round is given up once the two meet: this is said first, and asked.

    Refused: HUB_ANSWERS while a leader answers the standby or holds the lease in a Redis that does
    (stop that leader instead: a standby in sync then takes over, and nothing is lost);
    LEADS_ALREADY; STORE_LOST where the standby holds no complete round.
    """
    if not lost_hub:
        raise UsageError(
            Reason.CONFIG_INVALID,
            "a standby in sync takes over by itself once the leader is gone; where Redis and the "
            "leader are lost, or cut off for good, say so: diloco promote --lost-hub",
        )
    security = security_of(fleet, is_run_dir=fleet["address"] is None)
    address = _standby_of(fleet, security)
    with OperatorClient(address, security) as client:
        for line in describe(address, client.preview_promotion()):
            click.echo(line)
        _confirm(yes=yes)
        answer = client.promote(timeout_s=timeout_s, say=_say)
    click.echo(
        f"{address} leads in term {answer.claim.term}, from global step {answer.global_step} on; "
        "learners that reach it move there by themselves. See `diloco status`"
    )


def describe(address: str, cut: admin_pb2.PromoteResponse) -> list[str]:
    """What a promotion would go on from, and what it gives up."""
    if cut.in_sync:
        missing = "all that was published when it last heard the leader"
    else:
        missing = "NOT all that was published: the leader went on without it"
    silent = f", {cut.silent_seconds:.0f} s ago" if cut.HasField("silent_seconds") else ""
    tokens = ", ".join(f"{k} {v:,}" for k, v in sorted(cut.tokens_merged.items())) or "none"
    return [
        f"{address} would go on from global step {cut.global_step} of term {cut.record_term}: "
        f"{missing}{silent}",
        f"tokens merged in it: {tokens}",
        f"given up if the hub is only cut off and goes on: every round that it merges after global "
        f"step {cut.global_step}. When the two meet, the hub follows, its learners take over what "
        "is published here, and what they have trained on fragments merged since is replaced",
        "until Redis answers again this store alone has what is merged from now on",
    ]


def _confirm(*, yes: bool) -> None:
    """Asks a person.

    Raises:
        UsageError: CONFIG_CONFLICT where there is none, CONFIG_INVALID where the answer is no.
    """
    if yes:
        return
    if not sys.stdin.isatty():
        raise UsageError(
            Reason.CONFIG_CONFLICT, "nobody can be asked here: give --yes, or run it in a terminal"
        )
    if not click.confirm("Is the hub lost, and is this one to lead?"):
        raise UsageError(Reason.CONFIG_INVALID, "nothing was done")


def _say(line: str) -> None:
    click.echo(line, err=True)


def _standby_of(fleet: Mapping[str, Any], security: Security) -> str:
    """The one synchronizer that is named, or the only one that answers and does not lead.

    Raises:
        UsageError: CONFIG_CONFLICT where several may be meant.
        DilocoError: UNAVAILABLE where none answers, HUB_ANSWERS where one leads.
    """
    address = fleet_address(fleet["run_dir"], fleet["address"])
    if "," not in address:
        return address
    with closing(StatusClient(address, security)) as client:
        answering = [x for x in client.look() if x.status is not None]
    leading = [x.address for x in answering if x.role == LEADING]
    if leading:
        raise DilocoError(
            Reason.HUB_ANSWERS,
            f"{leading[0]} answers and leads. Give the one that is to lead with --address, if it "
            "cannot reach that one",
        )
    if len(answering) > 1:
        names = ", ".join(f"{x.address} (global step {_step(x.status)})" for x in answering)
        raise UsageError(
            Reason.CONFIG_CONFLICT, f"several answer: {names}. Give one of them with --address"
        )
    return answering[0].address


def _step(status: admin_pb2.GetStatusResponse | None) -> int:
    return 0 if status is None else status.global_step
