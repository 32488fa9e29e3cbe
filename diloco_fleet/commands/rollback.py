"""``diloco rollback``: restores the previous version of one fragment in a running fleet."""

from uuid import uuid4

import click

from decoupled_diloco.config.flags import SecondsRange
from decoupled_diloco.errors import invalid
from decoupled_diloco.v1.admin_pb2 import RollBackFragmentRequest
from diloco_fleet.admin.operator_client import CommandWait, open_operator
from diloco_fleet.admin.target import RUN_HELP, fleet_options


@click.command(epilog=RUN_HELP)
@click.argument("fragment", type=click.IntRange(min=0, max=2**32 - 1))
@click.option("--reason", required=True, help="reason to store in the round record")
@click.option(
    "--timeout", "timeout_s", type=SecondsRange(min=0.0), show_default="600 without progress",
    help="seconds to wait for the fragment's next round",
)  # fmt: skip
@fleet_options
def command(fragment: int, reason: str, timeout_s: float | None, **fleet: object) -> None:
    """Undo the last update of one fragment.

    Instead of merging, the next round of FRAGMENT publishes the previous content as a new version
    and resets the outer momentum. Learners lose their training on that fragment since then.
    """
    if not reason.strip():
        raise invalid("--reason is empty; give one for the round record")
    request = RollBackFragmentRequest(request_id=uuid4().hex, fragment=fragment, reason=reason)
    first = f"waiting for the next round of fragment {fragment}"
    missing = f"no round of fragment {fragment} was published"
    goes_on = "its next round will still roll it back"
    with open_operator(fleet) as client:
        waiting = CommandWait(client, timeout_s, click.echo, first, missing, goes_on)
        version = waiting.ask(client.stub.RollBackFragment, request).version
    click.echo(
        f"fragment {fragment} was rolled back: version {version.term}.{version.global_step}, "
        f"digest {version.digest.hex()[:12]}"
    )
