"""The `process` injector: injects faults into a fleet on this machine.

A fleet that it starts itself connects through proxies. A running fleet is found by its run
directory and has no proxies, so only its processes can be targets.
"""

import re
import time
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from dataclasses import replace
from pathlib import Path
from typing import ClassVar, Final

from decoupled_diloco.errors import Reason, UsageError
from decoupled_diloco.telemetry.records import Evaluation, Mark, Round, Step
from diloco_fleet.chaos import pidfd
from diloco_fleet.chaos.conductor import Arm, Begin
from diloco_fleet.chaos.injector import Injector
from diloco_fleet.chaos.process.faults import (
    ProcessFaults,
    no_such_fault_because,
    open_child,
)
from diloco_fleet.chaos.process.own_fleet import OwnFleet, resolve_shape
from diloco_fleet.chaos.process.point_faults import PointFaults, Skew
from diloco_fleet.chaos.sample import Sample
from diloco_fleet.chaos.scenario import SCRIPTED, Fault, FaultKind, Scenario
from diloco_fleet.chaos.schedule import Injection
from diloco_fleet.chaos.targets import REST, is_relay, targets_shards, targets_synchronizers
from diloco_fleet.chaos.watch import Watch, with_answers
from diloco_fleet.local.plan import check_machine
from diloco_fleet.local.process import Restart
from diloco_fleet.local.settings import Resolved, begun_in, resolve_resumed
from diloco_fleet.local.standby import REDIS, find_redis_server
from diloco_fleet.local.supervisor import Phase
from diloco_fleet.local.user_command import describe_command
from diloco_fleet.report.records import RunMetrics, read_metrics
from diloco_fleet.run_files import (
    EVALUATOR,
    SYNCHRONIZER,
    ProcessInfo,
    RunFiles,
    is_running,
    is_synchronizer,
    read_fleet,
    relay_name,
    shard_name,
)

_OF_PAYLOAD_LINKS: Final = frozenset({FaultKind.PARTITION, FaultKind.LATENCY, FaultKind.BANDWIDTH})

_SLACK_S: Final = 1.0


class _Processes(Injector):
    """Common base of the injectors for a new and a running fleet."""

    name: ClassVar[str] = "process"
    _fleet: OwnFleet | RunningFleet
    _resolved: Resolved
    _faults: ProcessFaults
    _points: PointFaults | None = None

    def look(self) -> Sample:
        """See `Injector.look`."""
        pids = self._fleet.pids()
        sample = Sample(
            at_s=time.monotonic(),
            running=frozenset(name for name, pid in pids.items() if pid is not None),
            restarts=self._fleet.restarts(),
            triggered=self._points.triggered() if self._points is not None else {},
            ended=self._fleet.ended,
        )
        return with_answers(sample, self._watch.answers())

    def begin(self, action: Begin) -> None:
        """See `Injector.begin`."""
        self._faults.begin(action)

    def arm(self, action: Arm) -> None:
        """See `Injector.arm`."""
        self._faults.arm(action)

    def heal(self, number: int) -> None:
        """See `Injector.heal`."""
        self._faults.heal(number)

    def heal_all(self) -> list[str]:
        """See `Injector.heal_all`."""
        return self._faults.heal_all()

    def metrics(self) -> RunMetrics:
        """See `Injector.metrics`."""
        metrics = read_metrics(self._fleet.files.metrics)
        return metrics if self._points is None else with_true_times(metrics, self._points.skews())

    def sync_interval(self) -> int:
        """See `Injector.sync_interval`."""
        expected = self._resolved.run.value.sync_interval
        return int(begun_in(self._fleet.files).get("sync_interval", expected))

    def recipe(self) -> str:
        """See `Injector.recipe`."""
        return self._resolved.run.value.recipe


class ProcessInjector(_Processes):
    """Starts the fleet that a scenario asks for.

    Args:
        scenario: the scenario to run.
        schedule: the planned injections.
        root: run directory of the fleet; it must not exist.
        environ: this process's environment.
        echo: prints a line for the user.
        times_asked: returns the number of stop requests so far.
        command: the user's command that each learner runs; empty for the shipped trainer.

    Raises:
        UsageError: the scenario's settings are invalid, or a program is missing.
    """

    _fleet: OwnFleet

    def __init__(
        self,
        scenario: Scenario,
        schedule: Sequence[Injection],
        root: Path,
        environ: Mapping[str, str],
        echo: Callable[[str], None],
        *,
        times_asked: Callable[[], int] = lambda: 0,
        command: Sequence[str] = (),
    ) -> None:
        super().__init__()
        self._scenario = scenario
        self._schedule = schedule
        self._root = root
        self._echo = echo
        self._times_asked = times_asked
        # A scenario's file name may contain characters that a run id may not.
        run_id = re.sub(r"[^\w.-]+", "-", root.name)
        self._resolved = resolve_shape(scenario.fleet, run_id, environ, command)
        self._environ = environ

    def refusal(self, fault: Fault) -> str:
        """See `Injector.refusal`."""
        shape = self._scenario.fleet
        if fault.fault in _OF_PAYLOAD_LINKS and not self._cuts_only_proxied_links(fault):
            if shape.shards > 1:
                return "the links to shards have no proxy; set shards = 1, or use injector docker"
            if shape.sites and not is_relay(fault.who):
                return (
                    "the links within a site have no proxy; target its relay, or use injector "
                    "docker"
                )
        return no_such_fault_because(fault, attached=False)

    def _cuts_only_proxied_links(self, fault: Fault) -> bool:
        """Whether a partition cuts synchronizers off, from anything but shards."""
        may_name_shards = any(x == REST or targets_shards(x) for x in fault.targets)
        if may_name_shards and self._scenario.fleet.shards > 1:
            return False
        return any(all(map(targets_synchronizers, group)) for group in fault.groups)

    def check_machine(self) -> None:
        """See `Injector.check_machine`."""
        check_machine(self._resolved, self._environ)
        fleet = self._resolved.fleet.value
        if fleet.standby and not fleet.redis:
            find_redis_server(
                self._environ, otherwise="write a scenario with standby = false in [fleet]"
            )

    def names(self) -> frozenset[str]:
        """See `Injector.names`."""
        shape = self._scenario.fleet
        learners = [f"learner-{index}" for index in range(shape.learners)]
        if shape.standby:
            synchronizers = [f"{SYNCHRONIZER}-0", f"{SYNCHRONIZER}-1", REDIS]
        else:
            synchronizers = [SYNCHRONIZER]
        indices = range(shape.shards if shape.shards > 1 else 0)
        shards = [shard_name(r, i) for r in range(2 if shape.standby else 1) for i in indices]
        relays = map(relay_name, range(shape.sites))
        has_evaluator = not self._resolved.command or self._resolved.fleet.value.evaluate_command
        evaluator = [EVALUATOR] if has_evaluator else []
        return frozenset([*learners, *synchronizers, *shards, *relays, *evaluator])

    def _reach_fleet(self) -> Watch:
        kinds = {fault.fault for fault in self._scenario.faults}
        at_points = [x for x in self._schedule if self._scenario.faults[x.fault_index].at_point]

        def script(files: RunFiles) -> dict[str, str]:
            if not at_points and not kinds & SCRIPTED:
                return {}
            self._points = PointFaults(files.root / "faults", self._scenario, at_points)
            return self._points.environment()

        self._fleet = OwnFleet(
            self._root,
            self._resolved,
            faults=script,
            disks=FaultKind.DISK_FULL in kinds,
            echo=self._echo,
        )
        self._stack.callback(self._fleet.close)
        if self._resolved.command:
            for line in describe_command(self._fleet.files, self._environ):
                self._echo(line)
        plan = self._fleet.plan
        self._faults = ProcessFaults(
            self._fleet,
            self._fleet.wiring,
            self._points,
            plan.redis.url if plan.redis is not None else "",
        )
        names = [spec.name for spec in plan.synchronizers]
        return Watch(dict(zip(names, plan.addresses, strict=True)))

    def look(self) -> Sample:
        """See `Injector.look`."""
        sample = super().look()
        self._fleet.leader = sample.leader
        return sample

    def settle(self) -> None:
        """See `Injector.settle`."""
        self._fleet.drain(self._times_asked)


class RunningFleet:
    """A running ``diloco run`` fleet, found by its run directory.

    Raises:
        UsageError: RUN_NOT_FOUND if no fleet is running there.
    """

    def __init__(self, files: RunFiles) -> None:
        self.files = files
        self.address = read_fleet(files.fleet).address
        if not is_running(files):
            raise UsageError(
                Reason.RUN_NOT_FOUND, f"no fleet is running in {files.root}; start one first"
            )

    @property
    def parent_pid(self) -> int:
        """The pid of the supervisor that started the processes."""
        return read_fleet(self.files.fleet).pid

    @property
    def ended(self) -> str:
        """Why the fleet has ended; empty while it runs."""
        if not is_running(self.files):
            return "its `diloco run` has ended"
        with suppress(UsageError):
            state = read_fleet(self.files.fleet).state
            return "" if state == Phase.RUNNING else f"its `diloco run` is {state}"
        return "its run directory is gone"

    def pids(self) -> dict[str, int | None]:
        """Returns each process's pid by name; None if it is not running."""
        return {info.name: info.pid for info in self._processes()}

    def restarts(self) -> dict[str, int]:
        """Returns the number of restarts per process."""
        return {info.name: info.restarts for info in self._processes()}

    def _processes(self) -> tuple[ProcessInfo, ...]:
        try:
            return read_fleet(self.files.fleet).processes
        except UsageError:
            return ()  # the run directory is gone, and with it the fleet: see `ended`

    def out_of_reach(self) -> str:
        """Returns why the fleet's processes cannot be signalled from here; empty if they can."""
        for pid in filter(None, self.pids().values()):
            try:
                with open_child(pid, self.parent_pid) as process:
                    pidfd.send_signal(process, 0)
            except ProcessLookupError:
                continue
            except PermissionError:
                return "its processes belong to another user"
            return ""
        return "its processes are not on this machine; run `diloco chaos` on theirs"


class AttachedInjector(_Processes):
    """Injects faults into the fleet of a run directory, and leaves it running.

    Raises:
        UsageError: RUN_NOT_FOUND if no fleet is running there, CONFIG_INVALID for its settings.
    """

    _fleet: RunningFleet

    def __init__(self, files: RunFiles) -> None:
        super().__init__()
        self._fleet = RunningFleet(files)
        self._resolved = resolve_resumed({}, {}, None, files.config)

    def refusal(self, fault: Fault) -> str:
        """See `Injector.refusal`."""
        if fault.fault is FaultKind.REDIS_EMPTY and not self._redis_url():
            return "the fleet uses an external Redis, which must not be emptied"
        if fault.fault in {FaultKind.KILL, FaultKind.RESTART} and not self._comes_back(fault):
            restart = self._resolved.fleet.value.restart
            return f"the target would not be restarted: the fleet runs with --restart {restart}"
        return no_such_fault_because(fault, attached=True) or self._fleet.out_of_reach()

    def _comes_back(self, fault: Fault) -> bool:
        restart = Restart(self._resolved.fleet.value.restart)
        killed = fault.fault is FaultKind.KILL
        return restart is Restart.ALWAYS or (restart is Restart.ON_FAILURE and killed)

    def names(self) -> frozenset[str]:
        """See `Injector.names`."""
        return frozenset(self._fleet.pids())

    def _reach_fleet(self) -> Watch:
        names = [name for name in self._fleet.pids() if is_synchronizer(name)]
        addresses = self._fleet.address.split(",")
        self._faults = ProcessFaults(self._fleet, None, None, self._redis_url())
        return Watch(dict(zip(names, addresses, strict=True)))

    def _redis_url(self) -> str:
        """Returns the URL of the Redis that the fleet started; empty if it started none."""
        try:
            lines = self._fleet.files.redis_config.read_text(encoding="utf-8").splitlines()
        except OSError:
            return ""
        values = dict(line.partition(" ")[::2] for line in lines)
        return f"redis://:{values['requirepass']}@{values['bind']}:{values['port']}"


def with_true_times(metrics: RunMetrics, skews: Sequence[Skew]) -> RunMetrics:
    """Returns the metrics with the injected clock offsets removed.

    A record is corrected if its timestamp lies in the skewed interval as the skewed clock showed
    it. If the offset is shorter than the interval, records near the edges are ambiguous.
    """
    if not skews:
        return metrics

    def right[T: (Step, Round, Mark, Evaluation)](process: str, record: T) -> T:
        for skew in skews:
            true = record.time - skew.offset_s
            if skew.process == process and skew.begin - _SLACK_S <= true <= skew.end + _SLACK_S:
                return replace(record, time=true)
        return record

    return replace(
        metrics,
        steps={
            name: tuple(right(name, step) for step in steps)
            for name, steps in metrics.steps.items()
        },
        rounds=tuple(right(entry.synchronizer, entry) for entry in metrics.rounds),
        marks={
            name: tuple(right(name, mark) for mark in marks)
            for name, marks in metrics.marks.items()
        },
        evaluations=tuple(right(EVALUATOR, entry) for entry in metrics.evaluations),
    )
