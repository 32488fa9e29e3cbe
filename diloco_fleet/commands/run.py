"""``diloco run``: a whole fleet on this machine, from the settings to the report."""

from __future__ import annotations

import os
import random
import signal
from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing, contextmanager
from datetime import datetime
from pathlib import Path
from typing import cast

import click
from rich.console import Console

from decoupled_diloco.config.loading import click_options
from decoupled_diloco.errors import EXIT_OK, DilocoError, Reason, UsageError
from decoupled_diloco.settings import RunSettings
from decoupled_diloco.telemetry.logs import LOG_FORMATS
from diloco_fleet.admin.status import StatusPoller
from diloco_fleet.local.command_argument import TakesCommand
from diloco_fleet.local.journal import FleetJournal
from diloco_fleet.local.plan import Plan, check_machine, make_plan
from diloco_fleet.local.prepare import check_stores, existing_run, new_run, with_corpus, write_run
from diloco_fleet.local.process import Restart, RestartPolicy
from diloco_fleet.local.restore import forget_resume, resume_from
from diloco_fleet.local.settings import FleetSettings, Resolved, resolve, stored_fleet
from diloco_fleet.local.standby import write_key, write_standby
from diloco_fleet.local.supervisor import (
    ENDED_EARLY,
    Bounds,
    Outcome,
    Supervisor,
    describe_log_tail,
)
from diloco_fleet.local.user_command import describe_command, directory_on_resume
from diloco_fleet.report.records import Round, last_outcome, last_round
from diloco_fleet.report.text import summary_lines
from diloco_fleet.report.writing import make_report
from diloco_fleet.run_files import (
    FLEET,
    RUNS_FOLDER,
    RunFiles,
    hold_run,
    new_run_id,
    refuse_running,
)
from diloco_fleet.view.director import Director
from diloco_fleet.view.live import pages_line
from diloco_fleet.view.screen import Screen, open_screen
from learner_client.train.presets import PRESETS
from learner_client.train.settings import TrainSettings

_RUN_FLAGS = (
    "quorum",
    "grace",
    "num_fragments",
    "sync_interval",
    "merge",
    "outer_optimizer",
    "codec_up",
    "codec_down",
    "error_feedback",
    "replication",
    "data_mode",
)
_FLEET_FLAGS = (
    *("data", "pace", "slow_learner", "restart", "max_restarts", "recover", "tape"),
    *("redis", "standby", "owners", "device", "evaluate_every", "port", "tracker"),
    "gpus_per_learner",
)

_TRAINER = TrainSettings()


@click.command(cls=TakesCommand)
@click.option(
    "--config",
    type=click.Path(path_type=Path),
    help="TOML file with sections [run], [trainer], [fleet].",
)
@click.option("--learners", "num_learners", type=int, help="planned learners, M [default: 4]")
@click.option(
    "--global-steps",
    "total_global_steps",
    type=int,
    help="length of the run, T; 0 is without end [default: 800]",
)
@click_options(RunSettings, include=_RUN_FLAGS)
@click.option("--preset", help=f"the model: {', '.join(PRESETS)} [default: {_TRAINER.preset}]")
@click.option(
    "--batch-size", type=int, help=f"sequences per inner step [default: {_TRAINER.batch_size}]"
)
@click.option(
    "--sequence-length",
    type=int,
    help=f"tokens per sequence [default: {_TRAINER.sequence_length}]",
)
@click.option(
    "--learning-rate",
    type=float,
    help=f"peak of the inner learning rate [default: {_TRAINER.learning_rate}]",
)
@click.option("--inner-optimizer", help=f"adamw or muon [default: {_TRAINER.inner_optimizer}]")
@click.option("--precision", help=f"fp32 or bf16 [default: {_TRAINER.precision}]")
@click.option("--seed", type=int, help=f"of model and data order [default: {_TRAINER.seed}]")
@click_options(FleetSettings, include=_FLEET_FLAGS)
@click.option("--name", "run_id", help="id of the run [default: date and a word]")
@click.option(
    "--run-dir",
    type=click.Path(path_type=Path),
    help="directory of the run [default: runs/NAME]",
)
@click.option("--resume", is_flag=True, help="go on with the run of --name or --run-dir")
@click.option(
    "--snapshot",
    help="with --resume: go back to this snapshot of the whole fleet: latest, TERM.STEP or STEP",
)
@click.option(
    "--log-format",
    type=click.Choice(LOG_FORMATS),
    default="text",
    show_default=True,
    help="format of the logs of all processes",
)
def command(
    config: Path | None,
    run_dir: Path | None,
    resume: bool,
    snapshot: str | None,
    log_format: str,
    **flags: object,
) -> int:
    """Train a model with a whole fleet on this machine.

    Each learner is a copy of COMMAND, such as `python train.py` or `torchrun --nproc-per-node 2
    train.py`, with the variables DILOCO_ADDRESS, DILOCO_LEARNER_ID and so on set for it. Without a
    command, the learners are the shipped trainer, and an evaluator measures and exports the model.

    Starts a synchronizer (with --standby two, and a Redis for them to meet on) and the learners,
    restarts what dies, shows what happens, and leaves logs, figures and a picture in the run
    directory. Ctrl-C drains, a second one kills.

    A setting comes from its flag, else from the variable DILOCO_..., else from the file, else
    it has its default. Settings without a flag go into the file.
    """
    if snapshot is not None and not resume:
        raise UsageError(
            Reason.CONFIG_CONFLICT, "--snapshot goes with --resume: a new run has no snapshot"
        )
    prepare = _resume if resume else _begin
    with prepare(config, run_dir, flags) as (files, given):
        total, is_shipped = given.run.value.total_global_steps, not given.command
        if resume and snapshot is None and has_ended(files, total, needs_model=is_shipped):
            return _nothing_to_resume(files)
        check_machine(given, os.environ)
        resolved = with_corpus(files, given)
        if resume:
            check_stores(files, resolved)
        plan = make_plan(resolved, files, os.environ, log_format=log_format)
        write_run(files, resolved)
        if plan.redis is not None:
            write_standby(files, plan.redis)
        if plan.owners:
            write_key(files.key)
        forget_resume(files)
        if snapshot is not None:
            resume_from(files, resolved.run.value.run_id, snapshot, click.echo)
    return _run(files, resolved, plan)


@contextmanager
def _begin(
    config: Path | None, run_dir: Path | None, flags: dict[str, object]
) -> Iterator[tuple[RunFiles, Resolved]]:
    """Resolves the settings and creates the run directory; undone if the body fails."""
    run_id = new_run_id(datetime.now(), random.Random())
    resolved = resolve(flags, os.environ, config, default_run_id=run_id)
    with new_run(run_dir or RUNS_FOLDER / resolved.run.value.run_id) as files:
        yield files, resolved


@contextmanager
def _resume(
    config: Path | None, run_dir: Path | None, flags: dict[str, object]
) -> Iterator[tuple[RunFiles, Resolved]]:
    """Finds the run directory and takes the settings from it, except for those given."""
    name = flags.pop("run_id")
    if run_dir is None and name is None:
        raise UsageError(Reason.CONFIG_INVALID, "--resume needs --name or --run-dir: which run?")
    if flags["data"]:
        raise UsageError(
            Reason.CONFIG_CONFLICT,
            "--data cannot be given with --resume: a run keeps its corpus; begin a new run",
        )
    files = existing_run(run_dir or RUNS_FOLDER / str(name))
    refuse_running(files)
    stored = stored_fleet(files.config)
    typed = cast("tuple[str, ...]", flags["command"])
    if stored.command:
        flags["command"] = typed or stored.command
        flags["directory"] = directory_on_resume(typed, stored) if typed else stored.directory
    elif typed:
        raise UsageError(
            Reason.CONFIG_CONFLICT,
            f"{files.root} is a run of the shipped trainer; resume it without a command, or begin "
            "a new run",
        )
    yield files, resolve(flags, os.environ, config or files.config, default_run_id=files.root.name)


def _run(files: RunFiles, resolved: Resolved, plan: Plan) -> int:
    """Supervises the fleet and writes the report; returns the exit code."""
    console = Console()
    screen = open_screen(console, click.echo)
    journal = FleetJournal(files.metrics_of(FLEET), screen.say)
    fleet = resolved.fleet.value
    poller = StatusPoller(plan.address)
    supervisor = Supervisor(
        files=files,
        run_id=resolved.run.value.run_id,
        address=plan.address,
        pages=plan.pages,
        synchronizers=plan.synchronizers,
        redis=plan.redis.process if plan.redis is not None else None,
        leader=lambda: plan.synchronizer_at(poller.snapshot().leader),
        owners=plan.owners,
        evaluator=plan.evaluator,
        learners=plan.learners,
        policy=RestartPolicy(
            restart=Restart(fleet.restart),
            max_restarts=fleet.max_restarts,
            max_wait_s=fleet.restart_wait_s,
        ),
        bounds=Bounds(drain_s=fleet.drain_s, finish_s=fleet.finish_s),
        journal=journal,
        is_complete=lambda: is_complete(files, resolved.run.value.total_global_steps),
    )
    with closing(journal), hold_run(files):
        outcome = _supervise(
            files=files,
            resolved=resolved,
            plan=plan,
            supervisor=supervisor,
            poller=poller,
            screen=screen,
            journal=journal,
        )
        newest = last_round(files.metrics)
        has_figures = newest is not None or not resolved.command
        if outcome.word != "killed" and has_figures:
            finish(files, screen, outcome.word)
    for line in describe_log_tail(outcome):
        screen.say(line)
    if outcome.error is not None:
        raise outcome.error
    if outcome.word == ENDED_EARLY:
        _explain_early_end(resolved.run.value, newest, screen)
    return outcome.exit_code


def _explain_early_end(run: RunSettings, newest: Round | None, screen: Screen) -> None:
    """Says where a run stands whose commands ended by themselves.

    Raises:
        DilocoError: COMMAND_FAILED if none of their training is in the fleet's model.
    """
    advice = "iterate over learner.batches(loader), or loop until learner.finished"
    if newest is None:
        raise DilocoError(
            Reason.COMMAND_FAILED,
            "every learner ended before the first round was merged, so the fleet's model is "
            f"untrained; {advice}",
        )
    if run.total_global_steps:
        screen.say(
            f"the commands ended at global step {newest.global_step} of {run.total_global_steps}; "
            f"to train to the end, {advice}"
        )


def _supervise(
    *,
    files: RunFiles,
    resolved: Resolved,
    plan: Plan,
    supervisor: Supervisor,
    poller: StatusPoller,
    screen: Screen,
    journal: FleetJournal,
) -> Outcome:
    said = [f"run directory {files.root}", pages_line(plan.pages), *resolved.describe()]
    if resolved.command:
        said += describe_command(files, os.environ)
    for line in said:
        screen.say(line)
    journal.record("start", address=plan.address, pid=os.getpid())
    with ExitStack() as stack:
        stack.enter_context(_stop_signals(supervisor.request_stop))
        stack.enter_context(poller)
        stack.enter_context(screen)
        director = Director(
            files=files,
            run_id=resolved.run.value.run_id,
            address=plan.address,
            supervisor=supervisor,
            poller=poller,
            screen=screen,
            journal=journal,
        )
        outcome = supervisor.run(director.tick)
    journal.record("end", f"run {outcome.word}", outcome=outcome.word)
    return outcome


def is_complete(files: RunFiles, total_global_steps: int) -> bool:
    """Whether a synchronizer has committed the last global step."""
    newest = last_round(files.metrics)
    return newest is not None and 0 < total_global_steps <= newest.global_step


def has_ended(files: RunFiles, total_global_steps: int, *, needs_model: bool = True) -> bool:
    """Whether a run is complete and the evaluator, if it has one, has exported its model."""
    return (
        is_complete(files, total_global_steps)
        and last_outcome(files.metrics) == "complete"
        and (files.model.is_dir() or not needs_model)
    )


def _nothing_to_resume(files: RunFiles) -> int:
    newest = last_round(files.metrics)
    assert newest is not None
    click.echo(
        f"already complete at global step {newest.global_step}: {files.root}; a higher "
        "--global-steps goes on, --snapshot goes back"
    )
    if not files.report.is_file():
        finish(files, open_screen(Console(), click.echo), "complete")
    return EXIT_OK


@contextmanager
def _stop_signals(stop: Callable[[], None]) -> Iterator[None]:
    """Ctrl-C, SIGTERM and a closed terminal call ``stop``."""
    numbers = (signal.SIGINT, signal.SIGTERM, signal.SIGHUP)
    before = {number: signal.getsignal(number) for number in numbers}
    for number in numbers:
        signal.signal(number, lambda *_: stop())
    try:
        yield
    finally:
        for number, handler in before.items():
            signal.signal(number, handler)


def finish(files: RunFiles, screen: Screen, word: str) -> None:
    """Writes the report and shows its figures; a failure here is said and stops nothing.

    Args:
        files: the run directory.
        screen: takes lines for people.
        word: how the run ended; who does not wait for the report changes nothing in it.
    """
    screen.say("writing the report")
    try:
        with _stop_signals(_interrupt):
            report = make_report(files)
    except DilocoError as error:
        screen.say(f"no report: {error.message}")
        return
    except KeyboardInterrupt:
        screen.say(
            f"no report: interrupted; the run is {word} all the same, and `diloco report "
            f"{files.root}` makes the report"
        )
        return
    for line in summary_lines(report):
        screen.say(line)
    results = "report and picture" if report.export_command else "report, picture and model"
    screen.say(f"{results}: {files.root}")


def _interrupt() -> None:
    raise KeyboardInterrupt
