"""``diloco invite``: makes and revokes the codes with which sites join a run."""

from collections.abc import Callable, Mapping
from datetime import UTC, datetime
from pathlib import Path
from typing import Any

import click
import grpc

from decoupled_diloco.config.flags import ADDRESSES, text_option
from decoupled_diloco.errors import Reason, conflict
from decoupled_diloco.rpc.channel import ADMIN_DEADLINE_S
from decoupled_diloco.security.authority import open_authority
from decoupled_diloco.security.codes import DEFAULT_DAYS, code_id, new_code, parse_code
from decoupled_diloco.v1 import admin_pb2 as pb
from decoupled_diloco.v1.admin_pb2_grpc import AuthorityServiceStub
from diloco_fleet.admin.status import Link, unavailable
from diloco_fleet.admin.target import RUN_HELP, fleet_options, open_target
from diloco_fleet.commands.certs import days_option
from learner_client.config.addresses import read_addresses


@click.command(epilog=RUN_HELP)
@days_option(DEFAULT_DAYS)
@click.option(
    "--revoke",
    metavar="CODE",
    help="refuse this code, or the code with this id, and every site that has joined with it",
)
@click.option(
    "--hub",
    type=ADDRESSES,
    help="comma-separated host:port at which sites reach the synchronizers [default: as they "
    "advertise]",
)
@text_option(
    "--relay",
    metavar="SITE",
    help="admit this site's relay, and no learner",
)
@click.option("--host", "hosts", multiple=True, help="name or address of that relay; repeatable")
@click.option(
    "--authority",
    type=click.Path(path_type=Path),
    help="sign with this folder's ca.key instead of asking the hub; needs --hub and --run-id",
)
@text_option(
    "--run-id",
    help="with --authority, the run that the code admits to",
)
@fleet_options
def command(
    *,
    days: float,
    revoke: str | None,
    hub: str | None,
    relay: str,
    hosts: tuple[str, ...],
    authority: Path | None,
    run_id: str,
    **fleet: object,
) -> None:
    """Make or revoke a code with which machines join a run.

    Anyone who has the code can join as a learner until it expires, so keep it secret. A site that
    has joined stays after that. Give each site a code of its own if you may want to shut one out.
    """
    if revoke is not None:
        if hub or relay or hosts or authority or run_id:
            raise conflict("--revoke needs a running hub, and takes only the options that find it")
        _revoke(code_id(revoke), fleet)
        return
    addresses = read_addresses(hub) if hub else ()
    if authority and addresses and run_id:
        signer = open_authority(authority).current()
        now = datetime.now(UTC)
        code = new_code(signer, run_id, addresses, now=now, days=days, relay=relay, hosts=hosts)
    elif authority or run_id:
        raise conflict("without a hub to ask, give all of --authority, --hub and --run-id")
    else:
        request = pb.InviteRequest(days=days, addresses=addresses, relay=relay, hosts=hosts)
        answer = _ask(fleet, lambda stub: stub.Invite(request, timeout=ADMIN_DEADLINE_S))
        code = parse_code(answer.code)
    where = ", ".join(code.addresses)
    click.echo(f"code {code.id} admits {code.admitted} to run {code.run_id} at {where}", err=True)
    click.echo(str(code))


def _revoke(revoked: str, fleet: Mapping[str, Any]) -> None:
    request = pb.RevokeRequest(code_ids=[revoked])
    answer = _ask(fleet, lambda stub: stub.Revoke(request, timeout=ADMIN_DEADLINE_S))
    click.echo(f"code {revoked} is revoked, and the sites that joined with it are shut out")
    for address in answer.unreached:
        click.echo(f"warning: {address} did not answer, and will be told when it is back", err=True)


def _ask[T](fleet: Mapping[str, Any], call: Callable[[AuthorityServiceStub], T]) -> T:
    """Returns the first answer of any synchronizer, which need not lead."""
    with open_target(fleet) as target:
        for address in read_addresses(target.address):
            try:
                with Link(address, target.security, "operator") as link:
                    return call(AuthorityServiceStub(link.channel))
            except grpc.RpcError as error:
                failure = link.explain(error)
            if "status" not in failure.details and failure.reason is not Reason.UNAVAILABLE:
                raise failure
        raise unavailable(target.address.split(","), failure)
