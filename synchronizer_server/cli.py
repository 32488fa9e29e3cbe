"""``diloco-synchronizer``: the entry point of a synchronizer process."""

from __future__ import annotations

import asyncio
import contextlib
import gc
import os
from collections.abc import Callable
from pathlib import Path
from typing import Any, Final, TypeVar

import click

from decoupled_diloco import fault_points
from decoupled_diloco.config.loading import cli_errors, click_options, load_settings
from decoupled_diloco.errors import EXIT_OK, Reason, UsageError
from decoupled_diloco.settings import RunSettings
from decoupled_diloco.telemetry.logs import configure_logging
from synchronizer_server.node.restore import LATEST, go_back
from synchronizer_server.server import Server, serve_owner
from synchronizer_server.settings import ServerSettings
from synchronizer_server.store.disk import DiskStore
from synchronizer_server.store.stored_settings import stored_settings

T = TypeVar("T")

SECTIONS: dict[str, type[Any]] = {"run": RunSettings, "synchronizer": ServerSettings}

_NOT_OF_OWNERS: Final = (
    "store", "snapshots", "durability", "redis", "redis_password_file", "redis_ca", "redis_cert",
    "redis_key", "journal", "tape", "tape_dir", "tape_max_mb", "http_address", "http_insecure",
    "drain_s",
)  # fmt: skip

_config_option = click.option(
    "--config", "config_file", type=click.Path(path_type=Path), help="TOML file with settings."
)


@click.group(context_settings={"help_option_names": ["-h", "--help"]})
def cli() -> None:
    """The synchronizer of Decoupled DiLoCo."""


@cli.command()
@_config_option
@click.option(
    "--trainer-json-file",
    type=click.Path(path_type=Path),
    help="File with the settings of the shipped trainer, served to all learners.",
)
@click_options(ServerSettings)
@click_options(RunSettings, exclude=("trainer_json",))
def serve(config_file: Path | None, trainer_json_file: Path | None, **flags: object) -> int:
    """Serves one run until SIGTERM.

    A store that holds a run supplies its settings of data, layout and outer optimizer where they
    are not given.
    """
    if trainer_json_file is not None:
        try:
            flags["trainer_json"] = trainer_json_file.read_text(encoding="utf-8")
        except (OSError, UnicodeDecodeError) as error:
            raise UsageError(
                Reason.CONFIG_INVALID, f"--trainer-json-file cannot be read: {error}"
            ) from error
    settings = _load(ServerSettings, "synchronizer", flags, config_file)
    stored = stored_settings(settings.store, settings.tape_dir)
    run = _load(RunSettings, "run", flags, config_file, defaults=stored)
    configure_logging(
        log_format="json" if settings.log_format == "json" else "text", process="synchronizer"
    )
    _tune_collector(run.num_learners)
    with asyncio.Runner(loop_factory=_loop_factory()) as runner:
        return runner.run(_serve(run, settings))


@cli.command()
@_config_option
@click.option("--peers", help="addresses of leader and standby, separated by commas; needed")
@click.option(
    "--key-file",
    type=click.Path(path_type=Path),
    help="file with the secret that they were given as --key-file; needed",
)
@click.option("--advertise", help="host:port at which learners reach it [default: the address]")
@click_options(ServerSettings, exclude=("peers", "key_file", "advertise", *_NOT_OF_OWNERS))
def own(config_file: Path | None, **flags: object) -> int:
    """Takes a share of the fragments off the leader among --peers, until SIGTERM.

    It keeps nothing on disk, and may come and go at any time. Learners and `diloco status` are
    given the leader's address, not this one. See docs/scale-out.md.
    """
    settings = _load(ServerSettings, "synchronizer", flags, config_file)
    if settings.address in settings.peer_addresses:
        raise UsageError(
            Reason.CONFIG_CONFLICT,
            f"this owner would listen on {settings.address}, which --peers gives to a "
            "synchronizer; give it an --address of its own (port 0 takes any)",
        )
    configure_logging(
        log_format="json" if settings.log_format == "json" else "text", process="owner"
    )
    gc.freeze()
    with asyncio.Runner(loop_factory=_loop_factory()) as runner:
        return runner.run(serve_owner(settings))


@cli.command()
@click.option("--store", type=click.Path(path_type=Path), required=True, help="The store.")
@click.option("--run-id", required=True, help="The run that it holds.")
@click.option(
    "--snapshots", type=click.Path(path_type=Path), help="The snapshots [default: in the store]."
)
@click.option("--snapshot", default=LATEST, show_default=True, help="TERM.STEP, STEP or latest.")
def restore(store: Path, run_id: str, snapshots: Path | None, snapshot: str) -> int:
    """Goes back to a snapshot: the next start of a synchronizer goes on from it."""
    with contextlib.closing(DiskStore(store, run_id, snapshots=snapshots)) as disk:
        click.echo(go_back(disk, snapshot).describe())
    return EXIT_OK


def _load(
    cls: type[T],
    section: str,
    flags: dict[str, object],
    file: Path | None,
    defaults: dict[str, object] | None = None,
) -> T:
    others = {name: other for name, other in SECTIONS.items() if name != section}
    return load_settings(
        cls,
        flags=flags,
        environ=os.environ,
        file=file,
        section=section,
        others=others,
        defaults=defaults or {},
    ).value


async def _serve(run: RunSettings, settings: ServerSettings) -> int:
    return await Server(run, settings).serve()


def _tune_collector(num_learners: int) -> None:
    """Makes full collections, which hold the event loop up, short and rare.

    They need not walk through torch's modules. And the pushes of a round are alive all at once: in
    a large fleet they would pass for old objects, and cause full collections in every round.
    """
    gc.freeze()
    gc.set_threshold(max(gc.get_threshold()[0], 50 * min(num_learners, 2000)))


def _loop_factory() -> Callable[[], asyncio.AbstractEventLoop] | None:
    """Uvloop where it is installed; asyncio's own loop otherwise."""
    try:
        import uvloop
    except ImportError:
        return None
    factory: Callable[[], asyncio.AbstractEventLoop] = uvloop.new_event_loop
    return factory


@cli_errors
def main() -> object:
    """Runs the command line."""
    fault_points.arm(os.environ)
    return cli.main(standalone_mode=False)


if __name__ == "__main__":
    main()
