"""``diloco relay``: carries the payloads of one site's learners to and from the hub."""

import asyncio
import gc
import math
import os
from contextlib import ExitStack
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Final

import click

from decoupled_diloco import fault_points
from decoupled_diloco.config.flags import text_option
from decoupled_diloco.config.loading import click_options, load_settings
from decoupled_diloco.errors import UsageError
from decoupled_diloco.rpc.enrollment import Enrollment
from decoupled_diloco.rpc.event_loop import loop_factory
from decoupled_diloco.security.authority import tls_settings
from decoupled_diloco.security.codes import read_code
from decoupled_diloco.security.identity import check_site
from decoupled_diloco.security.settings import SecuritySettings
from decoupled_diloco.telemetry.logs import configure_logging
from diloco_fleet.relay.process import run_relay
from learner_client.config.addresses import read_addresses
from synchronizer_server.server import serve_until_stopped
from synchronizer_server.settings import ServerSettings

_DEFAULTS: Final = {"address": "127.0.0.1:50071", "max_peer_streams": 1024}
"""All ranks of an island connect to one relay, under one identity."""


def _addresses(flag: str, text: str) -> tuple[str, ...]:
    try:
        return read_addresses(text)
    except UsageError as error:
        raise UsageError(error.reason, f"{flag}: {error.message}") from None


@click.command()
@click.option("--site", required=True, help="name of the site, as in its learners' DILOCO_SITE")
@click.option(
    "--synchronizer",
    "synchronizers",
    required=True,
    help="host:port of the synchronizer, or several separated by commas",
)
@click.option(
    "--join-code",
    envvar="DILOCO_JOIN_CODE",
    help="code from `diloco invite --relay SITE`, or a file with it, instead of TLS files",
)
@text_option(
    "--run-id",
    help="id of the run to serve [default: whichever is served]",
)
@click.option("--address", help=f"host:port to listen on [default: {_DEFAULTS['address']}]")
@click.option(
    "--advertise",
    help="host:port that the site's learners connect to [default: the address; for 0.0.0.0, with "
    "this machine's name]",
)
@click.option(
    "--max-peer-streams",
    metavar="INT",
    help="maximum open calls and streams per learner; an island needs 16 plus 4 for each rank that "
    f"connects [default: {_DEFAULTS['max_peer_streams']}]",
)
@click_options(
    ServerSettings,
    include=(
        "health_address",
        "known_tokens",
        "denied_file",
        "peer_message_rate",
        "threads",
        "log_format",
    ),
)
@click_options(SecuritySettings)
def command(
    site: str, synchronizers: str, run_id: str, join_code: str | None, **flags: object
) -> int:
    """Carry the payloads of one site's learners, until SIGTERM.

    The link between the site and the hub then carries each update once, and one sum in place of the
    site's pushes. A relay stores nothing, and its learners go directly to the hub while it is away.
    Several relays of one site divide the hub's shards among themselves. See docs/sites.md.
    """
    fault_points.arm(os.environ)
    addresses = _addresses("--synchronizer", synchronizers)
    if flags["advertise"]:
        _addresses("--advertise", str(flags["advertise"]))
    # A site's processes may share an environment, whose other variables describe its learners.
    environ = {k: v for k, v in os.environ.items() if k.removeprefix("DILOCO_").lower() in flags}
    environ.pop("DILOCO_ADDRESS", None)
    with ExitStack() as stack:
        defaults = _DEFAULTS.copy()
        if join_code:
            folder = Path(stack.enter_context(TemporaryDirectory(ignore_cleanup_errors=True)))
            defaults |= tls_settings(folder)  # Settings such as denied_file need them.
        loaded = load_settings(ServerSettings, flags=flags, environ=environ, defaults=defaults)
        settings = loaded.value
        configure_logging(log_format=settings.log_format, process="relay")
        gc.freeze()
        check_site(site)
        if join_code:
            enrollment = Enrollment(read_code(join_code, relay=site), site, folder, addresses)
            given = load_settings(SecuritySettings, flags=flags, environ=environ).value
            enrollment.start(given, timeout_s=math.inf)
        runner = stack.enter_context(asyncio.Runner(loop_factory=loop_factory()))
        return runner.run(
            serve_until_stopped(settings, run_relay(settings, site, addresses, run_id))
        )
