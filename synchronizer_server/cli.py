"""``diloco-synchronizer``: the entry point of a synchronizer process.

The commands import the server only when they run, so that ``--help`` answers at once.
"""

import asyncio
import gc
import os
from collections.abc import Mapping
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any, Final

import click

from decoupled_diloco import fault_points
from decoupled_diloco.config.fields import Group
from decoupled_diloco.config.flags import (
    CONTEXT_SETTINGS,
    GroupedCommand,
    GroupedOption,
    config_option,
)
from decoupled_diloco.config.loading import Loaded, cli_errors, click_options, load_settings
from decoupled_diloco.config.text_files import read_text
from decoupled_diloco.errors import EXIT_OK, DilocoError, conflict, invalid
from decoupled_diloco.recipe_choice import describe_defaults
from decoupled_diloco.rpc.event_loop import loop_factory
from decoupled_diloco.settings import RunSettings
from decoupled_diloco.telemetry.logs import configure_logging
from decoupled_diloco.values.urls import path_or_url
from synchronizer_server.settings import ServerSettings

SECTIONS: dict[str, type[Any]] = {"run": RunSettings, "synchronizer": ServerSettings}

_NOT_OF_SHARDS: Final = (
    "snapshots", "durability", "redis", "redis_password_file", "redis_ca", "redis_cert",
    "redis_key", "journal", "tape", "tape_dir", "tape_max_mb", "http_address", "http_insecure",
    "drain_s", "redis_min_replicas", "redis_sentinel_password_file", "shard_addresses",
    "slow_standby", "peers", "key_file", "max_staged_mb", "max_peer_mb", "certificate_days",
)  # fmt: skip

_MAIN_OPTIONS: Final = (
    "config_file", "address", "store", "run_id", "num_learners", "quorum", "total_global_steps",
    "total_tokens", "recipe", "http_address",
)  # fmt: skip


@click.group(context_settings=CONTEXT_SETTINGS)
def cli() -> None:
    """The synchronizer of Decoupled DiLoCo."""


@cli.command(cls=GroupedCommand, main_options=_MAIN_OPTIONS)
@config_option
@click.option(
    "--trainer-json-file",
    cls=GroupedOption,
    group=Group.TRAINER,
    type=click.Path(path_type=Path),
    help="File with the settings of the shipped trainer. They are sent to all learners.",
)
@click_options(ServerSettings)
@click_options(RunSettings, exclude=("trainer_json",), shown_defaults=describe_defaults())
def serve(config_file: Path | None, trainer_json_file: Path | None, **flags: object) -> int:
    """Serves one run until SIGTERM.

    With an address beyond loopback, such as 0.0.0.0:50051, it prints a code for `diloco join`.

    If the store already holds a run, a run setting that you leave out keeps its stored value.
    """
    from decoupled_diloco.storage.records import DAMAGE
    from synchronizer_server.node.fallback import mend_store

    if trainer_json_file is not None:
        try:
            flags["trainer_json"] = read_text(trainer_json_file)
        except ValueError as error:
            raise invalid(
                f"--trainer-json-file {trainer_json_file} cannot be read: {error}"
            ) from error
    settings = _load(ServerSettings, "synchronizer", flags, config_file).value
    configure_logging(log_format=settings.log_format, process="synchronizer")
    try:
        return _serve(settings, flags, config_file)
    except DilocoError as error:
        if error.reason not in DAMAGE or not mend_store(settings, error):
            raise
    gc.collect()  # The first attempt may have loaded most of the model.
    return _serve(settings, flags, config_file)


def _serve(settings: ServerSettings, flags: dict[str, object], config_file: Path | None) -> int:
    from synchronizer_server.node.run_settings import SettingsAdopted, choose_settings
    from synchronizer_server.server import Server

    load = partial(_load, RunSettings, "run", flags, config_file)
    choice = choose_settings(load, settings.store, settings.tape_dir)
    _tune_collector(choice.run.num_learners)

    async def run_server() -> int:
        server = Server(choice.run, settings)
        server.choice = choice
        return await server.serve()

    while True:
        try:
            with asyncio.Runner(loop_factory=loop_factory()) as runner:
                return runner.run(run_server())
        except SettingsAdopted as adopted:
            choice = replace(choice, run=adopted.run, notes=())


@cli.command()
@config_option
@click.option(
    "--advertise",
    help="host:port that learners connect to [default: as in the synchronizer's --shard-addresses]",
)
@click_options(ServerSettings, exclude=("advertise", *_NOT_OF_SHARDS))
def shard(config_file: Path | None, **flags: object) -> int:
    """Holds one share of a synchronizer's state, until SIGTERM.

    List its address in the synchronizer's --shard-addresses, which gives it its place and the run's
    settings. Learners need only the synchronizer's address. See docs/scale-out.md.
    """
    from synchronizer_server.server import serve_shard

    settings = _load(ServerSettings, "synchronizer", flags, config_file).value
    configure_logging(log_format=settings.log_format, process="shard")
    gc.freeze()
    with asyncio.Runner(loop_factory=loop_factory()) as runner:
        return runner.run(serve_shard(settings))


@cli.command()
@click.option("--store", type=click.Path(path_type=Path), required=True, help="Store directory.")
@click.option("--run-id", required=True, help="ID of the run in the store.")
@click.option(
    "--snapshots",
    metavar="PATH|URL",
    help="Directory or URL of the snapshots [default: in the store].",
)
@click.option(
    "--snapshot",
    default="latest",
    show_default=True,
    help="TERM.STEP, STEP or latest.",
)
@click.option(
    "--branch-from",
    metavar="PATH|URL",
    help="Begin a new run in an empty store, from the snapshots of another, which are only read.",
)
@click.option(
    "--skip-data",
    metavar="discarded|SAMPLES",
    help="Skip the data of the discarded rounds, or with data leases this many samples.",
)
@click.option(
    "--once",
    is_flag=True,
    help="Do nothing if the run was last restored from this snapshot, which must be a TERM.STEP.",
)
@click.option(
    "--peers",
    metavar="HOST:PORT,...",
    help="The other synchronizers, if the snapshot, a TERM.STEP, is only in one of the stores. Run "
    "this before each of them starts. TLS comes from DILOCO_AUTHORITY or DILOCO_TLS_*.",
)
def restore(
    *,
    store: Path,
    run_id: str,
    snapshots: str | None,
    snapshot: str,
    branch_from: str | None,
    skip_data: str | None,
    once: bool,
    peers: str | None,
) -> int:
    """Restores a snapshot. The synchronizer resumes from it at its next start."""
    from decoupled_diloco.storage.snapshots import SnapshotName
    from synchronizer_server.node.branch import branch_stores
    from synchronizer_server.node.own_certificates import OwnCertificates
    from synchronizer_server.node.restore import restore_among_peers, restore_store, was_restored

    location = path_or_url(snapshots) if snapshots else None
    if peers and (snapshots or branch_from):
        why = "--peers is for snapshots in the stores; leave it out, and restore into every store"
        raise conflict(why)
    if once and was_restored(store, location, SnapshotName.parse(snapshot)):
        click.echo(f"the run was already restored from snapshot {snapshot}; nothing is changed")
        return EXIT_OK
    if peers:
        name = SnapshotName.parse(snapshot)
        own = _load(ServerSettings, "synchronizer", {"peers": peers, "store": store}, None).value
        own = OwnCertificates(own, run_id).settings
        result = restore_among_peers(
            store, run_id, name, skip_data, peers=own.peer_addresses, security=own.security()
        )
    elif branch_from:
        source = path_or_url(branch_from)
        result = branch_stores(
            [store], run_id, location, source=source, choice=snapshot, skip_data=skip_data
        )
    else:
        result = restore_store(store, run_id, location, snapshot, skip_data)
    click.echo(result.describe() if result else "a peer has restored it; this store will follow it")
    return EXIT_OK


def _load[T](
    cls: type[T],
    section: str,
    flags: dict[str, object],
    file: Path | None,
    defaults: Mapping[str, object] | None = None,
) -> Loaded[T]:
    return load_settings(
        cls,
        flags=flags,
        environ=os.environ,
        file=file,
        section=section,
        others=SECTIONS,
        defaults=defaults or {},
    )


def _tune_collector(num_learners: int) -> None:
    """Makes full garbage collections, which block the event loop, short and rare.

    Call this after the imports: freezing keeps their objects out of every later collection. The
    threshold grows with the fleet because all pushes of a round are alive at once. They would
    otherwise reach the oldest generation and trigger a full collection in every round.
    """
    gc.freeze()
    gc.set_threshold(max(gc.get_threshold()[0], 50 * min(num_learners, 2000)))


@cli_errors
def main() -> object:
    """Runs the command line."""
    fault_points.arm(os.environ)
    return cli.main(standalone_mode=False)


if __name__ == "__main__":
    main()
