"""``diloco promote``: makes a synchronizer lead that waits for a lost peer or Redis."""

import sys
from contextlib import closing
from functools import partial
from uuid import uuid4

import click

from decoupled_diloco.config.flags import SecondsRange
from decoupled_diloco.errors import DilocoError, Reason, conflict, invalid
from decoupled_diloco.v1 import admin_pb2
from diloco_fleet.admin.operator_client import CommandWait, OperatorClient
from diloco_fleet.admin.status import LEADING
from diloco_fleet.admin.target import RUN_HELP, Target, fleet_options, open_target


@click.command(epilog=RUN_HELP)
@click.option("--lost-hub", is_flag=True, help="confirm that the leader will not return")
@click.option("--yes", is_flag=True, help="do not ask for confirmation")
@click.option(
    "--timeout", "timeout_s", type=SecondsRange(min=0.0), default=60.0,
    help="seconds to wait for the standby to become the leader",
)  # fmt: skip
@fleet_options
def command(lost_hub: bool, yes: bool, timeout_s: float, **fleet: object) -> None:
    """Make a synchronizer lead that waits for a lost peer or Redis.

    The hub is the place that has the leader and Redis. A standby that reaches either of them needs
    no help. A standby that reaches neither cannot distinguish an outage from a network partition,
    so it waits for this command. A synchronizer that has just started, or whose Redis has
    restarted, also waits until every peer has answered.

    Name the standby with --address. It resumes from its last complete round, in a term higher than
    any the old leader can reach. The forced promotion survives restarts and lasts until Redis
    answers and confirms it. If the hub is only partitioned, the rounds that its leader merges
    meanwhile are discarded when the partition heals. The command shows this risk and asks for
    confirmation.

    The command fails with HUB_ANSWERS if the standby reaches a leader, or a Redis in which a leader
    holds the lease. In that case stop the leader instead, and an in-sync standby takes over without
    loss. It fails with LEADS_ALREADY if the target is the leader, and with STORE_LOST if the
    standby has no complete round.
    """
    if not lost_hub:
        raise invalid(
            "an in-sync standby takes over by itself when the leader fails; if the leader and "
            "Redis are both down or permanently unreachable, run `diloco promote --lost-hub`"
        )
    with open_target(fleet) as target:
        standby = _standby_of(target)
        address = target.named(standby)
        with OperatorClient(standby, target.security) as client:
            preview = admin_pb2.PromoteRequest(lost_hub=True, preview=True)
            click.echo("\n".join(describe(address, client.ask(client.stub.Promote, preview))))
            if not yes:
                _confirm()
            first = "waiting for the standby to become the leader"
            too_late = "the standby did not become the leader", "the promotion continues"
            show = partial(click.echo, err=True)
            request = admin_pb2.PromoteRequest(request_id=uuid4().hex, lost_hub=True)
            waiting = CommandWait(client, timeout_s, show, first, *too_late)
            answer = waiting.ask(client.stub.Promote, request)
    click.echo(
        f"{address} leads in term {answer.claim.term} from global step {answer.global_step}. "
        "Learners that can reach it switch automatically; see `diloco status`"
    )


def describe(address: str, cut: admin_pb2.PromoteResponse) -> list[str]:
    """Describes where a forced promotion would resume and what it could discard."""
    if cut.in_sync:
        missing = "it was in sync at its last leader contact"
    elif not cut.HasField("silent_seconds"):
        missing = "it has seen no leader since it started, so it may lack published rounds"
    else:
        missing = "it lacks published rounds and was NOT in sync at its last leader contact"
    silent = f", {cut.silent_seconds:.0f} s ago" if cut.HasField("silent_seconds") else ""
    tokens = ", ".join(f"{k} {v:,}" for k, v in sorted(cut.tokens_merged.items())) or "none"
    return [
        f"{address} would resume from global step {cut.global_step} of term {cut.record_term}: "
        f"{missing}{silent}",
        f"tokens merged up to that step: {tokens}",
        "if the hub is only partitioned, every round that its leader merges after global step "
        f"{cut.global_step} will be discarded; the old leader keeps them as a snapshot. When the "
        "partition heals, it becomes a standby, and its learners lose their training on the "
        "fragments merged here meanwhile",
        "until a standby is in sync again, new rounds are stored only on this synchronizer",
    ]


def _confirm() -> None:
    """Asks the operator for confirmation.

    Raises:
        UsageError: CONFIG_CONFLICT without a terminal, CONFIG_INVALID if the answer is no.
    """
    if not sys.stdin.isatty():
        raise conflict("cannot ask for confirmation without a terminal; give --yes")
    if not click.confirm("Is the leader gone, and should this synchronizer lead?"):
        raise invalid("promotion cancelled; nothing was changed")


def _standby_of(target: Target) -> str:
    """Returns the only address given, or else the only standby that answers.

    Raises:
        UsageError: CONFIG_CONFLICT if several standbys answer.
        DilocoError: UNAVAILABLE if none answers, HUB_ANSWERS if a leader answers.
    """
    if "," not in target.address:
        return target.address
    with closing(target.connect()) as client:
        seen = client.look()
    if leading := [x.address for x in seen if x.role == LEADING]:
        raise DilocoError(
            Reason.HUB_ANSWERS,
            f"{leading[0]} answers and is the leader; to promote a standby that cannot reach it, "
            "name that standby with --address",
        )
    steps = [(x.address, x.status.global_step) for x in seen if x.status is not None]
    if len(steps) > 1:
        names = ", ".join(f"{name} (global step {step})" for name, step in steps)
        raise conflict(f"several standbys answer: {names}; choose one with --address")
    return steps[0][0]
