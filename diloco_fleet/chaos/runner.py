"""Runs a scenario: samples the fleet, injects faults, always heals them, and judges the run."""

import errno
import hashlib
import signal
import socket
import sys
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field
from typing import Final

from decoupled_diloco.errors import DilocoError, conflict
from diloco_fleet.chaos.conductor import Action, Conductor, Heal, Phase
from diloco_fleet.chaos.injector import Injector
from diloco_fleet.chaos.judge import Verdict, check_all, compute_figures, decide, describe_spikes
from diloco_fleet.chaos.record import Record
from diloco_fleet.chaos.result import Result
from diloco_fleet.chaos.scenario import FaultKind, Scenario
from diloco_fleet.chaos.schedule import draw_schedule
from diloco_fleet.chaos.targets import is_learner
from diloco_fleet.report.records import RunMetrics

LOOK_S: Final = 0.2
"""Time between two samples."""

_LOG_S: Final = 10.0
"""Time between two log lines about what the scenario is waiting for."""

_STEP_LOOKS: Final = 10
_STEP_LOOK_S: Final = 0.5


@dataclass(slots=True)
class Interruption:
    """A request to end the scenario. It is safe to set from a signal handler.

    Attributes:
        why: the reason; empty if there is no request.
        times: the number of requests.
    """

    why: str = ""
    times: int = 0

    def on_signal(self, number: signal.Signals) -> None:
        """Counts a signal as a request."""
        self.why = number.name
        self.times += 1


@dataclass(frozen=True, slots=True, kw_only=True)
class Runtime:
    """The runner's output, clock (Unix time) and stop request; replaced in tests."""

    echo: Callable[[str], None]
    wall: Callable[[], float] = time.time
    sleep: Callable[[float], None] = time.sleep
    interruption: Interruption = field(default_factory=Interruption)


def run_scenario(
    scenario: Scenario, injector: Injector, runtime: Runtime, *, seed: int
) -> tuple[Result, RunMetrics]:
    """Runs a scenario with an injector that has been entered, and returns the result and metrics.

    It heals all faults before it returns or raises. ``seed`` draws the schedule.
    """
    schedule = draw_schedule(scenario, seed)
    conductor = Conductor(scenario=scenario, schedule=schedule, names=injector.names)
    try:
        runtime.echo(f"{scenario.name}: waiting for a steady state, {scenario.ready_s:g} s at most")
        begin = _conduct(conductor, injector, runtime)
    finally:
        unhealed = injector.heal_all()
    end = runtime.wall()
    runtime.echo(f"not healed: {'; '.join(unhealed)}" if unhealed else "everything is healed")
    try:
        injector.settle()
        metrics = _metrics_beyond(end, injector, runtime)
    except (DilocoError, OSError) as error:  # The result is still written.
        runtime.echo(_message(error))
        metrics = RunMetrics(problems=(_message(error),))
    figures = compute_figures(
        metrics,
        num_learners=sum(map(is_learner, injector.names)),
        begin=begin,
        end=end,
        restarts=sum(conductor.restarts.values()),
    )
    checks = check_all(conductor, figures, injector.sync_interval())
    verdict = decide(checks, stopped=conductor.stopped, interrupted=bool(runtime.interruption.why))
    if unhealed and verdict is Verdict.PASSED:
        verdict = Verdict.FAILED
    result = Result(
        scenario=scenario,
        injector=injector.name,
        recipe=injector.recipe(),
        seed=seed,
        verdict=verdict,
        stopped=conductor.stopped,
        figures=figures,
        checks=tuple(checks),
        records=tuple(conductor.records),
        unhealed=tuple(unhealed),
        unreadable=metrics.problems,
        spikes=tuple(describe_spikes(metrics, conductor.records, begin)),
        begin=begin,
        end=end,
    )
    return result, metrics


def _message(error: DilocoError | OSError) -> str:
    return error.message if isinstance(error, DilocoError) else str(error)


def _metrics_beyond(end: float, injector: Injector, runtime: Runtime) -> RunMetrics:
    """Reads the metrics, waiting briefly for steps that were in flight at the end."""
    metrics = injector.metrics()
    for _ in range(_STEP_LOOKS):
        newest = max((steps[-1].time for steps in metrics.steps.values()), default=end)
        if newest >= end:
            break
        runtime.sleep(_STEP_LOOK_S)
        metrics = injector.metrics()
    return metrics


def _conduct(conductor: Conductor, injector: Injector, runtime: Runtime) -> float:
    """Runs the conductor to its end. Returns the Unix time of the steady state, or the start."""
    begin = logged_at = runtime.wall()
    while not conductor.is_over:
        if runtime.interruption.why:
            runtime.echo(f"{runtime.interruption.why}: healing everything")
            actions = conductor.stop(f"by {runtime.interruption.why}")
        else:
            before = conductor.phase
            try:
                actions = conductor.handle(injector.look())
            except DilocoError as error:
                actions = conductor.stop(f"cannot observe the fleet: {error.message}")
            if before is Phase.STEADYING and conductor.phase is Phase.INJECTING:
                begin = runtime.wall()
            if conductor.phase is not before:
                _log_phase(runtime, conductor)
            if conductor.phase is not before or not conductor.awaited:
                logged_at = runtime.wall()
            elif runtime.wall() >= logged_at + _LOG_S:
                logged_at = runtime.wall()
                runtime.echo(f"         {conductor.awaited}")
        for action in actions:
            _act(action, injector, conductor.records[action.number], runtime)
        if not conductor.is_over:
            runtime.sleep(LOOK_S)
    return begin


def _log_phase(runtime: Runtime, conductor: Conductor) -> None:
    if conductor.phase is Phase.INJECTING:
        num_injections = len(conductor.schedule)
        injections = f"{num_injections} fault{'' if num_injections == 1 else 's'}"
        runtime.echo(f"the fleet is steady; {injections} in {conductor.scenario.duration_s:g} s")
    elif conductor.phase is Phase.SETTLING:
        runtime.echo(
            f"no more faults; waiting for recoveries, {conductor.scenario.settle_s:g} s at most"
        )
    elif conductor.stopped:
        runtime.echo(conductor.stopped)


def _act(action: Action, injector: Injector, record: Record, runtime: Runtime) -> None:
    """Carries out an action. A failure becomes the problem of its injection."""
    try:
        if isinstance(action, Heal):
            injector.heal(action.number)
            armed = record.healed_s is None
            when = "        " if armed else f"{record.healed_s:6.1f} s"
            # The failed injection was already logged. It is healed in case it partly succeeded.
            if not record.problem:
                runtime.echo(f"{when}  {'disarmed' if armed else 'healed'}: {record.fault.fault}")
            return
        fault = action.fault
        targets = " from ".join(", ".join(group) for group in action.groups)
        if fault.at_point:
            runtime.echo(f"         armed: {fault.fault} {targets} at {fault.on}")
        else:
            runtime.echo(f"{record.began_s:6.1f} s  {fault.title} {targets}")
        asked_at = runtime.wall()
        injector.begin(action)
        # A partition that takes effect late also ends late.
        if fault.fault is FaultKind.PARTITION and record.began_s is not None:
            record.began_s += runtime.wall() - asked_at
    except (DilocoError, OSError) as error:
        record.problem = _message(error)
        runtime.echo(f"         {record.problem}")


@contextmanager
def lock_fleet(fleet: str) -> Iterator[None]:
    """Locks a fleet against other experiments on this machine.

    The lock is an abstract socket. It needs no world-writable file, and the kernel releases it when
    the process exits. On systems other than Linux nothing is locked.

    Args:
        fleet: a readable name for the fleet. It is also the lock's key.

    Raises:
        UsageError: CONFIG_CONFLICT if another experiment holds the lock.
    """
    if sys.platform != "linux":
        yield
        return
    name = b"\0decoupled-diloco-chaos-" + hashlib.sha256(fleet.encode()).hexdigest().encode()
    with socket.socket(socket.AF_UNIX) as held:
        try:
            held.bind(name)
        except OSError as error:
            if error.errno != errno.EADDRINUSE:
                raise
            raise conflict(
                f"another `diloco chaos run` is running on {fleet}; wait for it to end, or stop it"
            ) from error
        yield
