"""``diloco run``: starts and supervises a fleet on this machine, then writes its report."""

import os
import shlex
import signal
import sys
from collections.abc import Callable
from contextlib import ExitStack, closing
from functools import partial
from pathlib import Path
from typing import Any, cast

import click
from rich.console import Console

from decoupled_diloco import presence
from decoupled_diloco.config.fields import Group, settings_of
from decoupled_diloco.config.flags import INTEGER, GroupedCommand, GroupedOption
from decoupled_diloco.config.loading import click_options
from decoupled_diloco.errors import EXIT_OK, DilocoError, Reason, conflict, invalid
from decoupled_diloco.files import make_private_folder, storage_errors
from decoupled_diloco.recipe_choice import describe_defaults
from decoupled_diloco.recipes import recipe_of_branch
from decoupled_diloco.security.credentials import PLAINTEXT
from decoupled_diloco.settings import RunSettings
from decoupled_diloco.telemetry.logs import LOG_FORMATS
from decoupled_diloco.values.endings import LOOP_ADVICE, RunProgress
from decoupled_diloco.values.urls import Url, path_or_url
from diloco_fleet.admin.operator_client import FinalSnapshot
from diloco_fleet.admin.status import StatusPoller
from diloco_fleet.admin.target import Target
from diloco_fleet.commands.importing import importing
from diloco_fleet.local.command_argument import TakesCommand, TakesFiles
from diloco_fleet.local.final_model import name_final_model
from diloco_fleet.local.output import lossy_output
from diloco_fleet.local.plan import Plan, check_machine, make_plan
from diloco_fleet.local.prepare import (
    check_stores,
    existing_run,
    new_run,
    refuse_on_resume,
    with_corpus,
    write_run,
    write_settled,
)
from diloco_fleet.local.process import Restart, RestartPolicy
from diloco_fleet.local.restore import (
    begun_at,
    branch_from,
    resolve_branch,
    resume_from,
    snapshots_in,
    source_of_new_run,
)
from diloco_fleet.local.settings import (
    SECTIONS,
    Resolved,
    read_values,
    resolve,
    resolve_resumed,
    stored_fleet,
)
from diloco_fleet.local.signals import on_stop_signals
from diloco_fleet.local.standby import write_standby
from diloco_fleet.local.supervisor import ENDED_EARLY, Bounds, FleetJournal, RunOutcome, Supervisor
from diloco_fleet.local.user_command import describe_command, directory_on_resume
from diloco_fleet.report.completion import describe_completion, is_complete
from diloco_fleet.report.records import last_outcome, last_round
from diloco_fleet.report.text import summary_lines
from diloco_fleet.report.writing import make_report
from diloco_fleet.run_files import (
    FLEET,
    RUNS_FOLDER,
    RunFiles,
    folder_of,
    hold_run,
    is_running,
    new_run_id,
    occupied_error,
)
from diloco_fleet.view.live import pages_line
from diloco_fleet.view.screen import Director, Screen, describe_layout, open_screen
from learner_client.monitoring.failures import report_failure
from synchronizer_server.membership.redis_address import require_secure_redis

_MAIN_OPTIONS = (
    *("num_learners", "total_global_steps", "total_tokens", "epochs", "run_id", "resume", "config"),
    *("integration", "device", "recipe", "standby", "data"),
)
_UNTRAINED = (
    "every learner ended before the first round was merged, so the fleet's model is untrained; "
    f"{LOOP_ADVICE}"
)
_UNTRAINED_BRANCH = (
    "the branch has trained nothing; if its parent has already made the passes over this data, "
    "raise --epochs or the script's epochs, or give a budget"
)


def _grouped_options[CommandT: Callable[..., Any]](command: CommandT) -> CommandT:
    """Adds a flag for each setting that has a group."""
    for cls in reversed([*SECTIONS.values()]):
        names = [x.name for x in settings_of(cls) if x.group and x.name != "epochs"]  # See below.
        command = click_options(cls, include=names, shown_defaults=describe_defaults())(command)
    return command


class _RunCommand(GroupedCommand, TakesCommand, TakesFiles):
    """Groups the options in ``--help`` and accepts a trailing ``-- COMMAND``."""


@click.command(cls=_RunCommand, main_options=_MAIN_OPTIONS, is_brief=True)
@click.option(
    "--config",
    type=click.Path(path_type=Path),
    help="TOML file with sections [run], [trainer] and [fleet]",
)
@click.option(
    "--learners",
    "--num-learners",
    "num_learners",
    type=INTEGER,
    help="number of learners, M [default: 4]",
)
@click.option(
    "--global-steps",
    "--total-global-steps",
    "total_global_steps",
    type=INTEGER,
    help="length of the run, T; 0 runs until the scripts end or are stopped "
    "[default: 800 without a command]",
)
@click.option(
    "--epochs",
    type=INTEGER,
    help="passes over the data that the fleet makes in each call of learner.batches "
    "[default: 1 for a command without another length]",
)
@click_options(RunSettings, include=("total_tokens", "recipe"), shown_defaults=describe_defaults())
@_grouped_options
@click.option(
    "--name", "--run-id", "run_id", help="id of the run [default: the date and a random word]"
)
@click.option(
    "--run-dir",
    type=click.Path(path_type=Path),
    help="run directory [default: runs/NAME]",
)
@click.option("--resume", is_flag=True, help="resume the run given by --name or --run-dir")
@click.option(
    "--snapshot",
    cls=GroupedOption,
    group=Group.SAVING,
    help="restore this snapshot of the fleet: latest, TERM.STEP or STEP; needs --resume, or "
    "--name and --snapshots if the run directory is lost",
)
@click.option(
    "--branch-from",
    "parent",
    cls=GroupedOption,
    group=Group.SAVING,
    metavar="RUN|URL",
    help="begin at --snapshot, or the latest, of another run, which is only read; a run directory "
    "also gives the settings that are not given again",
)
@click.option(
    "--skip-data",
    cls=GroupedOption,
    group=Group.SAVING,
    metavar="discarded|SAMPLES",
    help="with --snapshot, skip the data of the discarded rounds, or with data leases this many "
    "samples",
)
@click.option(
    "--log-format",
    cls=GroupedOption,
    group=Group.MONITORING,
    type=click.Choice(LOG_FORMATS),
    default="text",
    help="log format of all processes",
)
@click.option(
    "--insecure",
    is_flag=True,
    cls=GroupedOption,
    group=Group.SECURITY,
    help="admit every account of this machine, and allow plaintext to a Redis elsewhere",
)
@lossy_output()
def command(
    *,
    config: Path | None,
    run_dir: Path | None,
    resume: bool,
    snapshot: str | None,
    parent: str | None,
    skip_data: str | None,
    log_format: str,
    insecure: bool,
    **flags: object,
) -> int:
    """Train a model with a whole fleet on this machine.

    Each learner is a copy of COMMAND, such as `python train.py` or `torchrun --nproc-per-node 2
    train.py`, with DILOCO_ADDRESS, DILOCO_LEARNER_ID and related variables set. Without a command,
    the learners run the shipped trainer, and an evaluator measures and exports the model.

    Starts a synchronizer and the learners, restarts processes that die, shows progress, and writes
    logs and a report to the run directory. Press Ctrl-C once to stop cleanly, twice to kill.

    Flags override DILOCO_* environment variables, which override the --config file. With
    --resume, a setting that is not given keeps its value.
    """
    source = path_or_url(parent) if parent else None
    if isinstance(source, Path):
        source = folder_of(source)
    if source is not None:
        if resume:
            raise conflict("--branch-from begins a new run; resume a branch without it")
        snapshot = snapshot or "latest"
    if skip_data is not None and snapshot is None:
        raise conflict("--skip-data applies to a restore; also give --snapshot")
    with ExitStack() as stack:  # A new run directory is removed if its preparation fails.
        if resume:
            files, given = _resume(config, run_dir, flags)
            if snapshot is None and has_ended(files, given):
                return _nothing_to_resume(files, given)
        else:
            given = _resolve_new(config, flags, source, snapshot)
            files = stack.enter_context(new_run(run_dir or RUNS_FOLDER / given.run.value.run_id))
            if snapshot is not None and source is None:
                given, source = source_of_new_run(given)
        _check_surroundings(given, insecure=insecure)
        resolved = with_corpus(files, given)
        if resume:
            check_stores(files, resolved)
        plan = make_plan(resolved, files, os.environ, log_format=log_format, insecure=insecure)
        if snapshot is not None:  # First, so that a refused restore leaves the settings alone.
            _restore(files, resolved, snapshot, skip_data, source)
        write_run(files, resolved)
        if plan.redis is not None:
            write_standby(files, plan.redis)
    return _run(files, resolved, plan, is_branch=source is not None)


def _restore(
    files: RunFiles,
    resolved: Resolved,
    snapshot: str,
    skip_data: str | None,
    parent: Path | Url | None,
) -> None:
    """Restores a snapshot, of the run or its parent, into the store of every synchronizer."""
    fleet = resolved.fleet.value
    run_id = resolved.run.value.run_id
    with storage_errors(files.root, "writing"):
        for index in range(2 if fleet.standby else 1):
            make_private_folder(files.store_of(index))
    if parent is not None:
        source = snapshots_in(parent)
        click.echo(branch_from(files, resolved, source, snapshot, skip_data=skip_data))
        return
    resume_from(files, run_id, snapshot, click.echo, snapshots=fleet.snapshots, skip_data=skip_data)


def _check_surroundings(given: Resolved, *, insecure: bool) -> None:
    with importing():  # Torch counts the GPUs.
        check_machine(given, os.environ)
    if redis := given.fleet.value.redis:
        require_secure_redis(redis, insecure=insecure)


def _resolve_new(
    config: Path | None, flags: dict[str, object], parent: Path | Url | None, snapshot: str | None
) -> Resolved:
    """Resolves the settings of a new run, which may begin at a snapshot."""
    if isinstance(parent, Path) and presence.is_file(RunFiles(parent).config):
        _keep_command(RunFiles(parent), flags)
        return resolve_branch(flags, config, RunFiles(parent), new_run_id())
    load = partial(resolve, flags, os.environ, config, default_run_id=new_run_id())
    resolved = load()
    if snapshot is None:
        return resolved
    begun = begun_at(parent or resolved.fleet.value.snapshots, snapshot)
    resolved = load(begun=recipe_of_branch(begun) if parent else begun)
    return resolved.leave_open("data_mode")  # The snapshot's record shows it.


def _resume(
    config: Path | None, run_dir: Path | None, flags: dict[str, object]
) -> tuple[RunFiles, Resolved]:
    """Finds the run directory and loads its settings; those that are given override them."""
    name = flags.pop("run_id")
    if run_dir is None and name is None:
        raise invalid("--resume needs --name or --run-dir to find the run")
    refuse_on_resume(flags)
    root = run_dir or (Path(str(name)) if os.sep in str(name) else RUNS_FOLDER / str(name))
    if is_running(RunFiles(root)):
        raise occupied_error(RunFiles(root))
    files = existing_run(root)
    _keep_command(files, flags)
    return files, resolve_resumed(flags, os.environ, config, files.config)


def _keep_command(files: RunFiles, flags: dict[str, object]) -> None:
    """Adds an existing run's command to the flags, unless they have one."""
    stored = stored_fleet(files.config)
    typed = cast("tuple[str, ...]", flags["command"])
    if stored.command:
        flags["command"] = typed or stored.command
        flags["directory"] = directory_on_resume(typed, stored) if typed else stored.directory
    elif typed:
        raise conflict(
            f"{files.root} is a run of the shipped trainer; continue it without a command, or "
            "begin a new run"
        )


def _run(files: RunFiles, resolved: Resolved, plan: Plan, *, is_branch: bool) -> int:
    """Supervises the fleet and writes the report; returns the exit code."""
    screen = open_screen(Console(), click.echo)
    journal = FleetJournal(files.metrics_of(FLEET), screen.show)
    with closing(journal), hold_run(files):
        outcome = _supervise(resolved, plan, screen, journal)
        newest = last_round(files.metrics)
        has_figures = newest is not None or not resolved.command
        if outcome.name != "killed" and has_figures:
            finish(files, screen, outcome.name)
        if newest is not None and resolved.command and outcome.exit_code == EXIT_OK:
            for line in name_final_model(files, newest):
                screen.show(line)
    for line in outcome.describe_log_tail():
        screen.show(line)
    if outcome.error is not None:
        raise outcome.error
    if outcome.exit_code == EXIT_OK and resolved.command and newest is None:
        raise DilocoError(Reason.COMMAND_FAILED, _UNTRAINED_BRANCH if is_branch else _UNTRAINED)
    if outcome.name == ENDED_EARLY and newest is not None:
        progress = _progress(resolved.run.value, newest.global_step, newest.run_tokens)
        message = progress.describe_early_end("the commands")
        if resolved.fleet.value.fail_if_ended_early and progress.is_early:
            raise DilocoError(Reason.ENDED_EARLY, message)
        screen.show(message)
    return outcome.exit_code


def _make_supervisor(
    resolved: Resolved, plan: Plan, poller: StatusPoller, journal: FleetJournal
) -> Supervisor:
    fleet = resolved.fleet.value
    run = resolved.run.value

    def gives_up(num_learners: int) -> bool:
        """Whether the run must fail because the learners that remain would never be a quorum."""
        status = poller.snapshot().status
        if not fleet.fail_if_ended_early or status is None or num_learners >= status.quorum:
            return False
        return _progress(run, status.global_step, status.num_tokens).is_early

    return Supervisor(
        plan,
        leader=lambda: plan.synchronizer_at(poller.snapshot().leader),
        policy=RestartPolicy(
            restart=Restart(fleet.restart),
            max_restarts=fleet.max_restarts,
            max_wait_s=fleet.restart_wait_s,
        ),
        bounds=Bounds(drain_s=fleet.time_to_kill_s, finish_s=fleet.finish_s),
        journal=journal,
        is_complete=lambda: is_complete(plan.files, run),
        gives_up=gives_up,
        ends_with_commands=bool(resolved.command) and not run.has_end,
        after_training=FinalSnapshot(plan.address, journal.warn).poll,
        on_failure=partial(report_failure, plan.address, PLAINTEXT),
    )


def _progress(run: RunSettings, global_step: int, num_tokens: int) -> RunProgress:
    return RunProgress(global_step, run.total_global_steps, num_tokens, run.total_tokens)


def _supervise(resolved: Resolved, plan: Plan, screen: Screen, journal: FleetJournal) -> RunOutcome:
    files = plan.files
    lines = [f"run directory {files.root}", pages_line(plan.pages), *resolved.describe()]
    if resolved.command:
        lines += describe_command(files, os.environ)
    if sys.platform != "linux":
        lines.append(
            "note: only Linux is tested; here, a killed process leaves its children running"
        )
    for line in lines:
        screen.show(line)
    journal.record("start", address=plan.address, pid=os.getpid())
    poller = StatusPoller(plan.address)
    supervisor = _make_supervisor(resolved, plan, poller, journal)
    director = Director(Target(address=plan.address, security=PLAINTEXT), supervisor.describe)
    has_layout = has_round = False

    def tick() -> None:
        nonlocal has_layout, has_round
        snapshot = poller.snapshot()
        if not has_layout and snapshot.layout is not None:
            has_layout = True
            layout, settled = snapshot.layout
            sizes = {"num_parameters": layout.num_parameters, "num_fragments": layout.num_fragments}
            journal.record("layout", describe_layout(layout, settled, resolved.run.value), **sizes)
        if not has_round and snapshot.status is not None and snapshot.status.global_step:
            has_round = True
            _complete_config(files, resolved, screen)
        director.show(snapshot, screen)

    with on_stop_signals(supervisor.request_stop), poller, screen:
        outcome = supervisor.run(tick)
    if not has_round:  # A short run can end between two polls.
        _complete_config(files, resolved, screen)
    journal.record("end", f"run {outcome.name}", outcome=outcome.name)
    return outcome


def _complete_config(files: RunFiles, resolved: Resolved, screen: Screen) -> None:
    """A failure is only shown, because a resumed run takes these settings from its store."""
    try:
        write_settled(files, resolved)
    except DilocoError as error:
        screen.show(f"config.toml lacks {', '.join(sorted(resolved.left_open))}: {error.message}")


def has_ended(files: RunFiles, given: Resolved) -> bool:
    """Whether a run is complete and the evaluator, if it has one, has exported its model."""
    if last_outcome(files.metrics) != "complete" or last_round(files.metrics) is None:
        return False
    if given.run.value.epochs:
        # Its scripts have ended it, and would train over the final model if they ran again.
        return (
            given.run.origins["epochs"] != "flag"
            and given.run.value.epochs == read_values(files.config, "run").get("epochs")
            and given.command == stored_fleet(files.config).command
        )
    return is_complete(files, given.run.value) and (
        bool(given.command) or presence.is_dir(files.model)
    )


def _nothing_to_resume(files: RunFiles, given: Resolved) -> int:
    run = given.run.value
    flag = "--total-tokens" if run.total_tokens else "--global-steps"
    further = "--epochs runs the scripts again" if run.epochs else f"a higher {flag} continues it"
    click.echo(describe_completion(files, run, given.command))
    click.echo(
        f"{further}, --snapshot restores an earlier state, and a new --name without --resume "
        "begins a new run"
    )
    if not presence.is_file(files.report):
        finish(files, open_screen(Console(), click.echo), "complete")
    return EXIT_OK


def finish(files: RunFiles, screen: Screen, outcome: str) -> None:
    """Writes the report and shows its summary. A failure is shown, not raised.

    Interrupting the report does not change the run's ``outcome``.
    """
    screen.show("writing the report")
    try:
        with on_stop_signals(lambda number: signal.default_int_handler(number, None)):
            report = make_report(files)
    except DilocoError as error:
        screen.show(f"{_describe_unfinished(files)}: {error.message}")
        return
    except KeyboardInterrupt:
        screen.show(
            f"{_describe_unfinished(files)}: interrupted; the run is {outcome} anyway, and "
            f"`diloco report {shlex.quote(str(files.root))}` writes the report"
        )
        return
    for line in summary_lines(report):
        screen.show(line)
    results = "report and plot" if report.export_command else "report, plot and model"
    screen.show(f"{results}: {files.root}")
    if outcome == "drained":
        screen.show(f"to continue: diloco run --resume --run-dir {shlex.quote(str(files.root))}")


def _describe_unfinished(files: RunFiles) -> str:
    has_report = os.path.isfile(files.report)
    return "the report may be old or lack its plots" if has_report else "no report"
