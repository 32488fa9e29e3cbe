"""Starts a ``diloco run`` fleet for a scenario, with proxies before its synchronizers and Redis.

Entering the injector writes and locks the run directory, opens the proxies, and starts the
supervisor in a thread. `ProcessInjector.settle` shuts the fleet down in order, so that its metrics
are complete. Leaving the injector follows in any case, and kills whatever is left.
"""

import os
import re
import signal
import tempfile
import threading
import time
from collections.abc import Callable, Mapping, Sequence
from contextlib import closing, suppress
from dataclasses import replace
from pathlib import Path
from typing import Final

from decoupled_diloco.config.fields import toml_value
from decoupled_diloco.errors import DilocoError, UsageError, conflict
from decoupled_diloco.telemetry.stepping import GAP_FACTOR
from diloco_fleet.chaos import pidfd
from diloco_fleet.chaos.conductor import Begin
from diloco_fleet.chaos.network.proxy import Proxies
from diloco_fleet.chaos.process.disks import Disks, no_disk_because
from diloco_fleet.chaos.process.injector import ON_LINKS, LocalInjector
from diloco_fleet.chaos.process.point_faults import PointFaults, with_true_times
from diloco_fleet.chaos.process.wiring import NO_LINK, Wiring
from diloco_fleet.chaos.sample import Sample
from diloco_fleet.chaos.scenario import Fault, FaultKind, FleetShape, Scenario
from diloco_fleet.chaos.schedule import draw_schedule
from diloco_fleet.chaos.targets import REST, SHARD, is_learner, is_relay, role_of
from diloco_fleet.chaos.undo import ActiveFault
from diloco_fleet.chaos.watch import Watch
from diloco_fleet.local.plan import Plan, check_machine, make_plan
from diloco_fleet.local.prepare import new_run, with_corpus, write_run
from diloco_fleet.local.process import RestartPolicy
from diloco_fleet.local.settings import SECTIONS, TRAINER_ONLY, Resolved, resolve
from diloco_fleet.local.standby import REDIS, find_redis_server, write_standby
from diloco_fleet.local.supervisor import Bounds, FleetJournal, Supervisor
from diloco_fleet.local.user_command import describe_command
from diloco_fleet.report.records import RunMetrics, last_step
from diloco_fleet.run_files import (
    EVALUATOR,
    FLEET,
    SYNCHRONIZER,
    FleetFile,
    hold_run,
    relay_name,
    shard_name,
)

_OWN: Final = {
    "run": frozenset({"num_learners", "total_global_steps", "run_id"}),
    "fleet": frozenset({"standby", "shards", "sites", "command", "directory"}),
}
"""Settings that a scenario may not set, by section."""

_COMMAND_GLOBAL_STEPS: Final = 10_000_000
"""Beyond any scenario, but not 0: scripts derive their schedules from the length of the run."""

_RESTARTS: Final = 1_000_000
_RESTART_WAIT_S: Final = 1.0
_LOOK_S: Final = 0.2
_STEP_WAIT_S: Final = 300.0


def resolve_shape(
    shape: FleetShape, run_id: str, environ: Mapping[str, str], command: Sequence[str] = ()
) -> Resolved:
    """Resolves the settings of a scenario's fleet.

    The run is set to outlast the scenario, unless the scenario gives it a budget of tokens.

    With a command, the scenario's settings for the shipped trainer are left out, and so is the
    device that it chose for that trainer.

    Raises:
        UsageError: as ``diloco run`` does.
    """
    has_budget = "total_tokens" in shape.settings.get("run", ())
    length = {"total_global_steps": _COMMAND_GLOBAL_STEPS if command else 0, "total_tokens": 0}
    flags: dict[str, object] = {
        "num_learners": shape.learners,
        "standby": shape.standby,
        "shards": shape.shards,
        "sites": shape.sites,
        **({} if has_budget else length),
        "command": tuple(command),
        "run_id": run_id,
    }
    for section, own in _OWN.items():
        for name in own.intersection(shape.settings.get(section, ())):
            raise conflict(
                f"[fleet.{section}]: {name} is set by the scenario; see learners, standby, "
                "shards and sites in [fleet]"
            )
    settings = dict(shape.settings)
    if command:
        unused = {*TRAINER_ONLY, "device"}
        settings["trainer"] = {}
        settings["fleet"] = {k: v for k, v in settings.get("fleet", {}).items() if k not in unused}
    text = "\n".join(
        f"[{section}]\n" + "".join(f"{toml_value(k)} = {_toml(v)}\n" for k, v in values.items())
        for section, values in settings.items()
        if section in SECTIONS
    )
    with tempfile.TemporaryDirectory(prefix="diloco-chaos-") as folder:
        file = Path(folder) / "scenario.toml"
        file.write_text(text, encoding="utf-8")
        try:
            return resolve(flags, environ, file, default_run_id=run_id)
        except UsageError as error:
            # Do not name the temporary file, which is deleted before the user reads this.
            message = error.message.replace(str(file), "[fleet] of the scenario")
            raise UsageError(error.reason, message) from error


def _toml(value: object) -> str:
    return toml_value(tuple(value) if isinstance(value, list) else value)


def wait_for_steps_in_flight(journals: Sequence[Path], is_interrupted: Callable[[], bool]) -> None:
    """Waits until every learner that is stepping has recorded its current step.

    SIGTERM ends a user's script within a step. That step would be missing from the journal, and
    the last moments of the scenario would count as downtime.
    """
    begin = time.time()
    deadline = time.monotonic() + _STEP_WAIT_S
    for journal in journals:
        while not is_interrupted() and time.monotonic() < deadline:
            step = last_step(journal)
            if step is None or step.time >= begin:
                break
            if time.time() > step.time + max(GAP_FACTOR * step.step_s, 1.0):
                break  # it is not stepping
            time.sleep(_LOOK_S)


class ProcessInjector(LocalInjector):
    """Starts the fleet that a scenario asks for.

    Args:
        scenario: the scenario to run.
        root: run directory of the fleet; it must not exist.
        environ: this process's environment.
        echo: prints a line for the user.
        seed: the seed of the scenario's schedule.
        times_asked: returns the number of stop requests so far.
        command: the user's command that each learner runs; empty for the shipped trainer.

    Raises:
        UsageError: the scenario's settings are invalid, or a program is missing.
    """

    def __init__(
        self,
        scenario: Scenario,
        root: Path,
        environ: Mapping[str, str],
        echo: Callable[[str], None],
        *,
        seed: int = 0,
        times_asked: Callable[[], int] = lambda: 0,
        command: Sequence[str] = (),
    ) -> None:
        super().__init__()
        self._scenario = scenario
        self._root = root
        self._environ = environ
        self._echo = echo
        self._times_asked = times_asked
        # A scenario's file name may contain characters that a run id may not.
        run_id = re.sub(r"[^\w.-]+", "-", root.name)
        self._resolved = resolve_shape(scenario.fleet, run_id, environ, command)
        self.names = _names(self._resolved)
        self._points = PointFaults(
            root.resolve() / "faults", scenario, draw_schedule(scenario, seed)
        )
        self._disks = Disks()
        self._leader: str | None = None
        self._outcome = "failed"
        self._why_ended = ""

    def refusal(self, fault: Fault) -> str:
        """See `Injector.refusal`."""
        kind = fault.fault
        shape = self._scenario.fleet
        if kind in ON_LINKS - {FaultKind.REDIS_LOSS} and not self._cuts_only_proxied_links(fault):
            if shape.shards > 1:
                return "the links to shards have no proxy; set shards = 1, or use injector docker"
            if shape.sites and not is_relay(fault.who):
                return (
                    "the links within a site have no proxy; target its relay, or use injector "
                    "docker"
                )
        # Every link has a synchronizer at one end.
        if fault.between and {REST, SYNCHRONIZER}.isdisjoint(map(role_of, fault.targets)):
            return NO_LINK
        return no_disk_because() if kind is FaultKind.DISK_FULL else super().refusal(fault)

    def _cuts_only_proxied_links(self, fault: Fault) -> bool:
        """Whether this is a partition that cuts synchronizers off, from anything but shards."""
        may_name_shards = not {REST, SHARD}.isdisjoint(map(role_of, fault.targets))
        if not fault.between or (may_name_shards and self._scenario.fleet.shards > 1):
            return False
        return any(set(map(role_of, group)) == {SYNCHRONIZER} for group in fault.groups)

    def check_machine(self) -> None:
        """See `Injector.check_machine`."""
        check_machine(self._resolved, self._environ)
        fleet = self._resolved.fleet.value
        if fleet.standby and not fleet.redis:
            find_redis_server(
                self._environ, otherwise="write a scenario with standby = false in [fleet]"
            )

    def _reach_fleet(self) -> Watch:
        plan = self._write_run()
        stack = self._stack
        stack.enter_context(hold_run(self.files))
        self._wiring = Wiring(stack.enter_context(Proxies()), plan)
        journal = FleetJournal(self.files.metrics_of(FLEET), self._echo)
        self._journal = stack.enter_context(closing(journal))
        fleet = self._resolved.fleet.value
        self._supervisor = Supervisor(
            plan.with_clients(self._wiring.wired),
            # Every target must come back, also a script that handles SIGTERM by exiting with 0.
            policy=RestartPolicy(
                max_restarts=_RESTARTS, max_wait_s=_RESTART_WAIT_S, restart_left=True
            ),
            bounds=Bounds(drain_s=fleet.time_to_kill_s, finish_s=fleet.finish_s),
            journal=journal,
            is_complete=lambda: False,
            leader=lambda: self._leader,
        )
        self._wiring.reserve_peer_links(lambda name: self.pids().get(name))
        journal.record("start", address=plan.address, pid=os.getpid())
        self._thread = threading.Thread(target=self._supervise, name="supervisor", daemon=True)
        self._thread.start()
        stack.callback(self._kill)
        for line in describe_command(self.files, self._environ) if fleet.command else ():
            self._echo(line)
        names = [spec.name for spec in plan.synchronizers]
        return Watch(dict(zip(names, plan.addresses, strict=True)))

    def _write_run(self) -> Plan:
        with new_run(self._root) as self.files:
            resolved = with_corpus(self.files, self._resolved)
            for line in (resolved.recipe, *resolved.notes):
                self._echo(line)
            plan = make_plan(resolved, self.files, {**self._environ, **self._points.environment()})
            write_run(self.files, resolved)
            if plan.redis is not None:
                write_standby(self.files, plan.redis)
                self._redis_url = plan.redis.url
            if any(fault.fault is FaultKind.DISK_FULL for fault in self._scenario.faults):
                for index in range(len(plan.synchronizers)):
                    self._disks.mount(self.files.store_of(index))
        return plan

    def _supervise(self) -> None:
        try:
            outcome = self._supervisor.run(lambda: None)
            for line in outcome.describe_log_tail():
                self._journal.warn(line)
            self._outcome = outcome.name
            self._why_ended = outcome.error.message if outcome.error else f"run {outcome.name}"
        except BaseException as error:
            self._why_ended = str(error)

    def describe(self) -> FleetFile:
        """See `LocalInjector.describe`."""
        return self._supervisor.describe()

    @property
    def ended(self) -> str:
        """See `LocalInjector.ended`."""
        return "" if self._thread.is_alive() else self._why_ended

    def look(self) -> Sample:
        """See `Injector.look`."""
        sample = replace(super().look(), triggered=self._points.triggered())
        self._leader = sample.leader  # It determines the order of the shutdown.
        return sample

    def metrics(self) -> RunMetrics:
        """See `Injector.metrics`."""
        return with_true_times(super().metrics(), self._points.skews)

    def _inject(self, action: Begin, active: ActiveFault) -> None:
        fault = action.fault
        if fault.fault in ON_LINKS:
            self._wiring.inject(action, active.keep)
        elif fault.at_point:
            self._points.arm(action.number, action.groups[0][0], active.keep)
        elif fault.fault is FaultKind.DISK_HANG:
            for name in action.groups[0]:
                self._points.hang_disk(name, self._store_of(name), active.keep)
        elif fault.offset_s is not None:
            for name in action.groups[0]:
                self._points.skew_clock(name, fault.offset_s, active.keep)
        else:
            super()._inject(action, active)

    def heal(self, number: int) -> None:
        """See `Injector.heal`."""
        try:
            super().heal(number)
        finally:
            self._thaw_at_points(number)

    def heal_all(self) -> list[str]:
        """See `Injector.heal_all`."""
        unhealed = super().heal_all()
        self._thaw_at_points(None)
        return unhealed

    def _thaw_at_points(self, number: int | None) -> None:
        """Resumes processes that stopped themselves at a fault point, even after healing."""
        for name in [who for x, who in self._points.triggered().items() if number in {None, x}]:
            # A process that has exited needs no signal.
            with suppress(DilocoError):
                self._each_in_tree(name, lambda x: pidfd.send_signal(x, signal.SIGCONT))

    def settle(self) -> None:
        """See `Injector.settle`. Every stage has a timeout, and a further stop request kills."""
        if not self._thread.is_alive():
            return
        before = self._times_asked()
        if self._resolved.command and not before:
            paths = [self.files.metrics_of(name) for name in sorted(self.names) if is_learner(name)]
            wait_for_steps_in_flight(paths, lambda: self._times_asked() > before)
        self._supervisor.request_stop()
        while self._thread.is_alive():
            self._thread.join(_LOOK_S)
            if self._times_asked() > before:
                self._supervisor.request_stop()
                before = self._times_asked()
        self._journal.record("end", outcome=self._outcome)
        self._disks.keep()

    def _kill(self) -> None:
        while self._thread.is_alive():
            self._supervisor.request_stop()
            self._thread.join(_LOOK_S)
        self._disks.keep()


def _names(resolved: Resolved) -> frozenset[str]:
    """Returns the names of the processes that `make_plan` will plan."""
    fleet = resolved.fleet.value
    learners = [f"learner-{index}" for index in range(resolved.run.value.num_learners)]
    hub = [f"{SYNCHRONIZER}-0", f"{SYNCHRONIZER}-1", REDIS] if fleet.standby else [SYNCHRONIZER]
    indices = range(fleet.shards if fleet.shards > 1 else 0)
    shards = [shard_name(r, i) for r in range(2 if fleet.standby else 1) for i in indices]
    evaluator = [EVALUATOR] if not fleet.command or fleet.evaluate_command else []
    return frozenset([*learners, *hub, *shards, *map(relay_name, range(fleet.sites)), *evaluator])
