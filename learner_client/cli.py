"""``diloco-learner``: commands that run the shipped trainer and the evaluator."""

import os
import socket
import traceback
from pathlib import Path
from typing import Any

import click

from decoupled_diloco import fault_points
from decoupled_diloco.config.flags import CONTEXT_SETTINGS, config_option
from decoupled_diloco.config.loading import (
    Loaded,
    cli_errors,
    click_options,
    load_settings,
    variable_of,
    variables_for,
)
from decoupled_diloco.errors import DilocoError
from decoupled_diloco.rpc.channel import tune_allocator
from decoupled_diloco.telemetry.logs import configure_logging
from learner_client.config.settings import EvaluatorSettings, LearnerSettings
from learner_client.launcher.container import run_command
from learner_client.monitoring.failures import tell_hub
from learner_client.train.stopping import stop_on_signals

SECTIONS: dict[str, type[Any]] = {"learner": LearnerSettings, "evaluator": EvaluatorSettings}


@click.group(context_settings=CONTEXT_SETTINGS)
def cli() -> None:
    """Run the shipped trainer or evaluator of Decoupled DiLoCo."""


@cli.command("train")
@config_option
@click_options(LearnerSettings)
def train_command(config_file: Path | None, **flags: object) -> int:
    """Train one learner until the run is complete.

    With --command, run your own script instead. It gets the other settings as DILOCO_* variables.
    """
    stop = stop_on_signals()
    with stop.held_back():  # importing torch takes seconds, and aborts if it is interrupted
        from learner_client.launcher.identity import enrolled, identified

        loaded = _load(LearnerSettings, "learner", "command", flags, config_file)
        settings = identified(loaded.value)
        _begin(settings.log_format, settings.learner_id)
        if not settings.command.strip():
            from learner_client.train.loop import train

    given = frozenset(name for name, origin in loaded.origins.items() if origin != "default")
    settings = enrolled(settings, has_address="address" in given)
    try:
        return run_command(settings, given) if settings.command.strip() else train(settings, stop)
    except DilocoError as error:
        tell_hub(settings, error.exit_code, str(error))
        raise
    except Exception as error:
        cause = f"{type(error).__name__}: {error}"
        tell_hub(settings, 1, cause, traceback.format_exc().splitlines())
        raise


@cli.command("evaluate")
@config_option
@click_options(EvaluatorSettings)
def evaluate_command(config_file: Path | None, **flags: object) -> int:
    """Evaluate a run's shared model as it trains, and export it at the end.

    The model of your own script is evaluated by --evaluate-command, and otherwise only exported.
    """
    stop = stop_on_signals()
    settings = _load(EvaluatorSettings, "evaluator", "evaluate_command", flags, config_file).value
    _begin(settings.log_format, "evaluator")
    with stop.held_back():
        from learner_client.train.evaluator import run_evaluator

    return run_evaluator(settings, stop)


@cli.command("serve-checkpoints")
@click.argument("folder", type=click.Path(exists=True, file_okay=False, path_type=Path))
@click.option("--key", type=click.Path(path_type=Path), help="The island's --tls-key.")
@click.option("--insecure", is_flag=True, help="Without --key, admit every client.")
def serve_checkpoints_command(folder: Path, key: Path | None, insecure: bool) -> None:
    """Share a folder among the machines of an island, as --checkpoints diloco://HOST.

    It listens on port 8090. Its traffic is not encrypted, like that among the island's ranks.
    """
    from decoupled_diloco.storage.folder_server import PORT, FolderServer

    if key is None and not insecure:
        raise click.UsageError("give the island's --key, or --insecure if the network is trusted")
    FolderServer(("::" if socket.has_dualstack_ipv6() else "", PORT), folder, key).serve_forever()


def _load[T](
    cls: type[T], section: str, command: str, flags: dict[str, object], file: Path | None
) -> Loaded[T]:
    """Loads a section's settings. ``command`` names the setting that runs a user's program."""
    environ = dict(os.environ)
    if flags.get(command) or environ.get(variable_of(command), "").strip():
        environ = variables_for(cls, environ)
    return load_settings(
        cls, flags=flags, environ=environ, file=file, section=section, others=SECTIONS
    )


def _begin(log_format: str, process: str) -> None:
    tune_allocator()
    configure_logging(log_format=log_format, process=process)


@cli_errors
def main() -> object:
    """Runs the command line."""
    fault_points.arm(os.environ)
    return cli.main(standalone_mode=False)


if __name__ == "__main__":
    main()
