"""``diloco prepare``: writes the settings, corpus and key for a fleet that you start yourself."""

import os
from pathlib import Path

import click

from decoupled_diloco import presence
from decoupled_diloco.config.loading import click_options
from decoupled_diloco.files import make_private_folder, storage_errors, write_file
from decoupled_diloco.recipes import OF_STORES
from decoupled_diloco.settings import RunSettings
from diloco_fleet.admin.compose_settings import check_compose_variables
from diloco_fleet.local.command_argument import TakesFiles
from diloco_fleet.local.prepare import corpus_options, with_corpus, with_known_hash, write_run
from diloco_fleet.local.settings import resolve
from diloco_fleet.local.standby import write_key
from diloco_fleet.report.completion import describe_completion, is_complete
from diloco_fleet.run_files import RunFiles, hold_run
from learner_client.train.stopping import stop_on_signals


@click.command(cls=TakesFiles)
@click.option(
    "--run-dir",
    type=click.Path(path_type=Path),
    required=True,
    help="run directory; an existing corpus in it is kept",
)
@click.option(
    "--key-file",
    type=click.Path(path_type=Path),
    help="file for the secret that synchronizers share; an existing file is kept",
)
@click.option(
    "--config",
    type=click.Path(path_type=Path),
    help="TOML file with sections [run], [trainer] and [fleet]; overrides the run's config.toml",
)
@click.option(
    "--settings-only",
    is_flag=True,
    help="for a synchronizer: write no corpus if --data is a prepared one or corpus_hash is set",
)
@click.option("--compose", is_flag=True, help="refuse variables that have no effect in Compose")
@click_options(RunSettings, include=("data_mode",))
@corpus_options
def command(
    *,
    run_dir: Path,
    key_file: Path | None,
    config: Path | None,
    settings_only: bool,
    compose: bool,
    **flags: object,
) -> None:
    """Prepare a run directory for a fleet that `diloco run` does not start.

    Writes the corpus, config.toml (the settings), and synchronizer.toml and trainer.json for
    `diloco-synchronizer serve --config ... --trainer-json-file ...`. Pass the directory to the
    learners and the evaluator as --run-dir.

    If the learners run your own script, set DILOCO_COMMAND to its command line. No corpus is
    written then, and trainer.json is empty.

    Flags override DILOCO_* environment variables, which override the file.
    """
    # A stop signal then removes partly written files.
    stop_on_signals()
    if compose:
        check_compose_variables(os.environ)
    files = RunFiles(run_dir.resolve())
    kept = files.config if presence.is_file(files.config) else None
    resolved = resolve(flags, os.environ, config, default_run_id=files.root.name, stored=kept)
    resolved = resolved.leave_open(*OF_STORES)
    with storage_errors(files.root, "creating"):
        make_private_folder(files.root)
    run = resolved.run.value
    is_over = kept is not None and is_complete(files, run)
    ending = describe_completion(files, run, resolved.command) if is_over else ""
    with hold_run(files):
        known = with_known_hash(files, resolved) if settings_only else None
        resolved = known or with_corpus(files, resolved, is_only_copy=False)
        write_run(files, resolved)
        with storage_errors(files.synchronizer_config, "writing"):
            write_file(files.synchronizer_config, resolved.to_synchronizer_toml())
            if resolved.command:  # The synchronizer's command line stays the same.
                write_file(files.trainer, "")
        if key_file is not None:
            write_key(key_file)
    for line in resolved.describe():
        click.echo(line)
    if "recipe" in resolved.left_open:
        click.echo("a run that is already in the synchronizer's store keeps its own recipe")
    click.echo(f"run {run.run_id} is prepared in {files.root}")
    if ending:
        click.echo(
            f"warning: {ending}. Unless you have restored a snapshot, raise the run's length to "
            "continue it. For a new run, use new folders: with Compose, set another "
            "COMPOSE_PROJECT_NAME, or delete this run with `docker compose down --volumes`",
            err=True,
        )
