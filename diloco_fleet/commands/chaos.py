"""``diloco chaos``: injects faults into a fleet, checks invariants and gives a verdict."""

import os
import sys
from collections.abc import Mapping
from contextlib import ExitStack, closing, suppress
from datetime import datetime
from functools import partial
from pathlib import Path
from typing import Any, Final

import click

from decoupled_diloco import presence
from decoupled_diloco.config.flags import ADDRESSES, INTEGER
from decoupled_diloco.errors import (
    EXIT_OK,
    EXIT_TERMINATED,
    DilocoError,
    Reason,
    UsageError,
    conflict,
    invalid,
)
from decoupled_diloco.files import storage_errors
from diloco_fleet.admin import compose
from diloco_fleet.admin.kubernetes.cluster import NAMESPACE, Cluster, open_cluster
from diloco_fleet.admin.target import copy_operator, or_operator, security_of, security_options
from diloco_fleet.chaos.injector import Injector, refuse_impossible
from diloco_fleet.chaos.result import RESULT_NAME, summary_lines, write_result
from diloco_fleet.chaos.runner import Runtime, lock_fleet, run_scenario
from diloco_fleet.chaos.scenario import Scenario
from diloco_fleet.chaos.scenario_file import ON_FILES, SHIPPED, load_scenario
from diloco_fleet.chaos.schedule import draw_schedule
from diloco_fleet.chaos.targets import missing_role
from diloco_fleet.local.command_argument import TakesCommand
from diloco_fleet.local.signals import on_stop_signals
from diloco_fleet.run_files import RUNS_FOLDER, RunFiles

EXIT_NOT_PASSED: Final = 1
"""Exit code of a scenario whose verdict is failed or aborted."""

_ALL: Final = "all"


@click.group()
def command() -> None:
    """Inject faults into a fleet and check that it recovers."""


@command.command("list")
def list_command() -> None:
    """List the shipped scenarios and what each one tests."""
    width = max(map(len, SHIPPED))
    for name in SHIPPED:
        click.echo(f"{name:<{width}}  {load_scenario(name).about}")


@command.command("run", cls=TakesCommand)
@click.argument("scenarios", nargs=-1, required=True, metavar="SCENARIO...")
@click.option("--short", is_flag=True, help="inject faults for less than a minute")
@click.option(
    "--injector",
    type=click.Choice(["process", "docker", "kubernetes"]),
    default="process",
    help="where to inject faults: local processes, containers or pods",
)
@click.option("--seed", type=INTEGER, default=0, help="seed of the fault schedule")
@click.option(
    "--attach",
    type=click.Path(path_type=Path),
    metavar="RUN",
    help="directory or id of a running fleet to use [default: start a new fleet]",
)
@click.option(
    "--project",
    help="docker: Compose project of the fleet [default: the one of this folder]",
)
@click.option("--namespace", default=NAMESPACE, help="kubernetes: namespace of the fleet")
@click.option(
    "--context",
    multiple=True,
    help="kubernetes: kubeconfig context; repeat it for each cluster of the fleet [default: the "
    "current one]",
)
@click.option(
    "--partition",
    type=click.Choice(["auto", "filter", "policy"]),
    default="auto",
    help="kubernetes: cut pods off with a packet filter inside them or with NetworkPolicies; auto "
    "takes the filter where the clusters admit it",
)
@click.option(
    "--address",
    type=ADDRESSES,
    help="kubernetes: comma-separated host:port of each synchronizer, in pod order [default: "
    "connect through the cluster]",
)
@click.option(
    "--out",
    type=click.Path(path_type=Path),
    help="folder for the result [default: runs/chaos-SCENARIO-DATE]",
)
@security_options
def run_command(*, scenarios: tuple[str, ...], short: bool, **flags: object) -> int:
    """Run scenarios in order. SCENARIO is a shipped name, a TOML file or `all`.

    With --injector process, each scenario starts its own fleet unless --attach is given. The docker
    and kubernetes injectors use a running fleet. A scenario waits for a steady state, injects its
    faults, always undoes them, and writes its verdict to chaos.json, chaos.md and chaos.png.

    The exit code is 0 if all scenarios pass, 1 if any does not, 64 if one is rejected before the
    first begins, and 143 if interrupted.

    With a COMMAND, such as `python train.py`, the learners of the new fleet are copies of it.
    """
    experiments = _Experiments(flags)
    loaded = _load(scenarios, short=short, has_out=experiments.out is not None)
    with ExitStack() as stack:
        experiments.lock_fleet(stack)
        # A signal only requests the stop, so that faults are still undone.
        stack.enter_context(on_stop_signals(experiments.runtime.interruption.on_signal, forced=()))
        if scenarios == (_ALL,) and not experiments.starts_fleet:
            loaded = experiments.applicable(loaded)
        return experiments.run_all(loaded)


def _check_options(flags: Mapping[str, Any]) -> None:
    """Rejects options that do not go with the chosen injector."""
    injector = flags["injector"]
    if flags["attach"] and injector != "process":
        raise conflict("--attach requires --injector process")
    if flags["command"] and (flags["attach"] or injector != "process"):
        other = "--attach" if flags["attach"] else f"--injector {injector}"
        raise conflict(
            f"a command starts a new fleet, but {other} uses a running one; leave out one of them"
        )
    given = {"context": len(flags["context"]) > 1, "partition": flags["partition"] != "auto"}
    flag = "address" if flags["address"] else next(filter(given.get, given), "")
    if flag and injector != "kubernetes":
        raise conflict(f"--{flag} requires --injector kubernetes")


def _load(names: tuple[str, ...], *, short: bool, has_out: bool) -> list[Scenario]:
    if _ALL in map(str.lower, names):
        if len(names) > 1:
            raise conflict("`all` runs every scenario; give it alone")
        names = tuple(SHIPPED)
    if has_out and len(names) > 1:
        raise conflict("--out takes the result of one scenario")
    return [load_scenario(name, short=short) for name in names]


class _Experiments:
    """Runs scenarios as the command's options ask. Only Kubernetes has ``clusters``."""

    def __init__(self, flags: Mapping[str, Any]) -> None:
        _check_options(flags)
        self.injector: str = flags["injector"]
        self.attach: Path | None = flags["attach"]
        if self.attach is not None and not _exists(self.attach):
            self.attach = RUNS_FOLDER / self.attach
        self.starts_fleet = self.injector == "process" and self.attach is None
        self.project: str = flags["project"] or compose.project_here() or compose.DEFAULT_PROJECT
        self.security = security_of(flags, is_run_dir=self.injector == "process")
        self.seed: int = flags["seed"]
        self.out: Path | None = flags["out"]
        self.runtime = Runtime(echo=_echo)
        self.clusters: list[Cluster] = []
        self._flags = flags

    def lock_fleet(self, stack: ExitStack) -> None:
        """Locks an existing fleet against other chaos runs, and gets its operator's TLS files."""
        if self.injector == "kubernetes":
            from diloco_fleet.chaos.kubernetes.lease import lock_namespace

            namespace = self._flags["namespace"]
            for context in dict.fromkeys(self._flags["context"] or ("",)):
                self.clusters.append(stack.enter_context(closing(open_cluster(namespace, context))))
            lost = partial(setattr, self.runtime.interruption, "why")
            # In a fixed order, two experiments cannot each hold a Lease that the other one needs.
            for cluster in sorted(self.clusters, key=lambda x: x.context):
                stack.enter_context(lock_namespace(cluster, lost=lost, echo=_echo))
        elif not self.starts_fleet:
            name = f"{self.attach.resolve()}" if self.attach else f"project {self.project}"
            stack.enter_context(lock_fleet(name))
        self.security = stack.enter_context(or_operator(self.security, self._copy_operator))

    def _copy_operator(self, folder: Path) -> None:
        copy_operator(self.clusters, _echo, folder)
        if self.injector == "docker" and (found := compose.synchronizers_of(self.project)):
            compose.copy_operator(next(iter(found.values())), folder)

    def applicable(self, scenarios: list[Scenario]) -> list[Scenario]:
        """Leaves out the scenarios that a running fleet does not suit."""
        _echo(f"{', '.join(ON_FILES)}: skipped, because they disturb the fleet's files")
        suited = []
        with closing(self._make_injector(scenarios[0], self._folder(scenarios[0]))) as injector:
            for scenario in (x for x in scenarios if x.name not in ON_FILES):
                if why := _why_skipped(scenario, injector):
                    _echo(f"{scenario.name}: skipped, because {why}")
                else:
                    suited.append(scenario)
        return suited

    def run_all(self, scenarios: list[Scenario]) -> int:
        """Checks every scenario, and then runs one after the other. Returns the exit code."""
        for scenario in scenarios:
            self._refuse(scenario)
        verdicts = []
        for index, scenario in enumerate(scenarios):
            if self.runtime.interruption.why:
                break
            folder = self._folder(scenario, scenarios[:index].count(scenario))
            try:
                verdicts.append(self._run_one(scenario, folder))
            except DilocoError as error:
                if len(scenarios) == 1:
                    raise
                # An error in one of several scenarios does not stop the others.
                _echo(f"error: {error}")
                verdicts.append(f"{error.reason}")
        for scenario, verdict in zip(scenarios, verdicts, strict=False) if scenarios[1:] else ():
            _echo(f"{scenario.name}: {verdict}")
        if self.runtime.interruption.why:
            return EXIT_TERMINATED
        return EXIT_OK if all(x == "passed" for x in verdicts) else EXIT_NOT_PASSED

    def _refuse(self, scenario: Scenario) -> None:
        """Raises if a scenario cannot run. Nothing is started."""
        with closing(self._make_injector(scenario, self._folder(scenario))) as injector:
            refuse_impossible(injector, scenario)
            injector.check_machine()
        if not draw_schedule(scenario, self.seed):
            raise invalid(
                f"scenario {scenario.name}: seed {self.seed} schedules no fault within "
                f"{scenario.duration_s:g} s; choose another --seed, or a shorter mtbf_s"
            )

    def _run_one(self, scenario: Scenario, folder: Path) -> str:
        """Runs one scenario and writes its result; returns its verdict."""
        # Imported late, so that `diloco chaos list` does not import torch.
        from diloco_fleet.chaos.timeline import write_timeline

        with self._make_injector(scenario, folder) as injector:
            with storage_errors(folder, "creating"):
                folder.mkdir(parents=True, exist_ok=True)
            result, metrics = run_scenario(scenario, injector, self.runtime, seed=self.seed)
            # Write the result before closing the injector, which may fail.
            for line in summary_lines(result):
                _echo(line)
            write_result(folder, result)
            write_timeline(folder, result, metrics)
            _echo(f"result: {folder}")
        return str(result.verdict)

    def _folder(self, scenario: Scenario, num_before: int = 0) -> Path:
        name = f"{scenario.name}-{num_before}" if num_before else scenario.name
        return self.out or RUNS_FOLDER / f"chaos-{name}-{datetime.now():%Y%m%d-%H%M%S}"

    def _make_injector(self, scenario: Scenario, folder: Path) -> Injector:
        _check_folder(folder, is_new=self.starts_fleet)
        if self.clusters:
            from diloco_fleet.chaos.kubernetes.injector import KubernetesInjector

            addresses = given.split(",") if (given := self._flags["address"]) else ()
            partition = self._flags["partition"]
            return KubernetesInjector(self.clusters, addresses, self.security, partition=partition)
        if self.injector == "docker":
            try:
                from diloco_fleet.chaos.docker.injector import connect
            except ImportError as error:
                why = "injector docker needs the Python package docker: pip install docker"
                raise UsageError(Reason.ENGINE_UNAVAILABLE, why) from error
            return connect(self.project, self.security)
        if sys.platform != "linux":
            raise UsageError(
                Reason.FAULT_IMPOSSIBLE,
                "chaos on local processes needs Linux 5.3 or later, for /proc and pidfds; run it "
                "in a Linux container or virtual machine, or use --injector kubernetes",
            )
        from diloco_fleet.chaos.process.injector import AttachedInjector
        from diloco_fleet.chaos.process.own_fleet import ProcessInjector

        if self.attach is not None:
            return AttachedInjector(RunFiles(self.attach.resolve()))
        return ProcessInjector(
            scenario,
            folder,
            os.environ,
            _echo,
            seed=self.seed,
            times_asked=lambda: self.runtime.interruption.times,
            command=self._flags["command"],
        )


def _why_skipped(scenario: Scenario, injector: Injector) -> str:
    """Names a role that the fleet lacks, or why it cannot be cut exactly; otherwise empty."""
    roles = (missing_role(x, injector.names) for fault in scenario.faults for x in fault.targets)
    if role := next(filter(None, roles), ""):
        return f"the fleet has no {role}s"
    refusals = (injector.refusal(fault) for fault in scenario.faults if fault.must_be_exact)
    return next(filter(None, refusals), "")


def _check_folder(folder: Path, *, is_new: bool) -> None:
    """Rejects an output path that is not a folder or would overwrite another result."""
    if not _exists(folder):
        return
    if not presence.is_dir(folder):
        why = "is not a folder"
    elif is_new:
        why = "already exists"
    elif _exists(folder / f"{RESULT_NAME}.json"):
        why = "has a result already"
    else:
        return
    raise conflict(f"{folder} {why}; choose another --out", path=folder)


def _exists(path: Path) -> bool:
    """Returns whether a path exists.

    Raises:
        UsageError: CONFIG_INVALID if the name is too long or its folder is not accessible.
    """
    try:
        return presence.exists(path)
    except OSError as error:
        raise invalid(f"{path} cannot be accessed: {error.strerror}", path=path) from error


def _echo(line: str) -> None:
    # A closed terminal or pipe must not abort a scenario.
    with suppress(OSError):
        click.echo(line)
