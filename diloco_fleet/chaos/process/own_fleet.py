"""Starts a ``diloco run`` fleet for a scenario, with proxies before its synchronizers and Redis.

The constructor of `OwnFleet` writes and locks the run directory, opens the proxies, and starts the
supervisor in a thread. The scenario then reads ``pids``, ``restarts`` and ``ended`` from its own
thread. `OwnFleet.drain` shuts the fleet down in order, so that its metrics are complete.
`OwnFleet.close` follows in any case, and kills whatever is left.
"""

import os
import tempfile
import threading
import time
from collections.abc import Callable, Mapping, Sequence
from contextlib import ExitStack
from pathlib import Path
from typing import Final

from decoupled_diloco.config.fields import toml_value
from decoupled_diloco.errors import Reason, UsageError
from decoupled_diloco.telemetry.stepping import GAP_FACTOR
from diloco_fleet.chaos.network.proxy import Proxies
from diloco_fleet.chaos.process.disks import Disks
from diloco_fleet.chaos.process.wiring import Wiring
from diloco_fleet.chaos.scenario import FleetShape
from diloco_fleet.local.journal import FleetJournal
from diloco_fleet.local.plan import Plan, make_plan
from diloco_fleet.local.prepare import new_run, with_corpus, write_run
from diloco_fleet.local.process import RestartPolicy
from diloco_fleet.local.settings import SECTIONS, TRAINER_ONLY, Resolved, resolve
from diloco_fleet.local.standby import write_standby
from diloco_fleet.local.supervisor import Bounds, RunOutcome, Supervisor, describe_log_tail
from diloco_fleet.report.records import last_step
from diloco_fleet.run_files import FLEET, RunFiles, hold_run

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
            raise UsageError(
                Reason.CONFIG_CONFLICT,
                f"[fleet.{section}]: {name} is set by the scenario; see learners, standby, "
                "shards and sites in [fleet]",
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


class OwnFleet:
    """A fleet's processes, their supervisor thread, and the proxies between them.

    Args:
        root: the run directory; it must not exist.
        resolved: settings.
        faults: returns extra environment variables for the processes, given the run directory.
        disks: whether to put the stores on small temporary disks.
        echo: prints a line for the user.

    Attributes:
        leader: the leader's name, which determines the shutdown order. The caller sets it.
        parent_pid: the pid of the supervisor that started the processes.

    Raises:
        UsageError: as ``diloco run`` does.
    """

    def __init__(
        self,
        root: Path,
        resolved: Resolved,
        *,
        faults: Callable[[RunFiles], Mapping[str, str]],
        disks: bool,
        echo: Callable[[str], None],
    ) -> None:
        self._stack = ExitStack()
        self._disks = Disks()
        self._outcome: RunOutcome | None = None
        self._error: BaseException | None = None
        with new_run(root) as files:
            self.files = files
            self.resolved = with_corpus(files, resolved)
            echo(resolved.recipe)
            for note in self.resolved.notes:
                echo(note)
            self.plan = make_plan(self.resolved, files, {**os.environ, **faults(files)})
            write_run(files, self.resolved)
            if self.plan.redis is not None:
                write_standby(files, self.plan.redis)
            if disks:
                for index in range(len(self.plan.synchronizers)):
                    self._disks.mount(files.store_of(index))
        self.leader: str | None = None
        self.parent_pid = os.getpid()
        try:
            self._stack.enter_context(hold_run(files))
            self.wiring = Wiring(self._stack.enter_context(Proxies()), self.plan)
            self._journal = FleetJournal(files.metrics_of(FLEET), echo)
            self._stack.callback(self._journal.close)
            self._supervisor = self._make_supervisor(self.plan)
            self.wiring.reserve_peer_links(lambda name: self.pids()[name])
            self._journal.record("start", address=self.plan.address, pid=os.getpid())
            self._thread = threading.Thread(target=self._run, name="supervisor", daemon=True)
            self._thread.start()
        except BaseException:
            self._stack.close()
            raise

    def _make_supervisor(self, plan: Plan) -> Supervisor:
        fleet = self.resolved.fleet.value
        return Supervisor(
            plan.with_clients(self.wiring.wired),
            # Every target must come back, also a script that handles SIGTERM by exiting with 0.
            policy=RestartPolicy(
                max_restarts=_RESTARTS, max_wait_s=_RESTART_WAIT_S, restart_left=True
            ),
            bounds=Bounds(drain_s=fleet.time_to_kill_s, finish_s=fleet.finish_s),
            journal=self._journal,
            is_complete=lambda: False,
            leader=lambda: self.leader,
        )

    def _run(self) -> None:
        try:
            outcome = self._supervisor.run(lambda: None)
            for line in describe_log_tail(outcome):
                self._journal.warn(line)
            self._outcome = outcome
        except BaseException as error:
            self._error = error

    def pids(self) -> dict[str, int | None]:
        """Returns each process's pid by name; None if it is not running."""
        return {process.name: process.pid for process in self._supervisor.processes}

    def restarts(self) -> dict[str, int]:
        """Returns the number of restarts per process."""
        return {process.name: process.num_restarts for process in self._supervisor.processes}

    @property
    def ended(self) -> str:
        """Why the fleet has ended; empty while it runs."""
        if self._thread.is_alive():
            return ""
        if self._error is not None:
            return str(self._error)
        outcome = self._outcome
        assert outcome is not None, "the thread has ended"
        return outcome.error.message if outcome.error is not None else f"run {outcome.name}"

    def drain(self, times_asked: Callable[[], int]) -> None:
        """Shuts the fleet down in order and waits for it. Every stage has a timeout.

        Args:
            times_asked: returns the number of stop requests so far. A further request kills the
                processes.
        """
        if self._thread.is_alive():
            before = times_asked()
            if self.resolved.command and not before:
                paths = [self.files.metrics_of(spec.name) for spec in self.plan.learners]
                wait_for_steps_in_flight(paths, lambda: times_asked() > before)
            self._supervisor.request_stop()
            while self._thread.is_alive():
                self._thread.join(_LOOK_S)
                if times_asked() > before:
                    self._supervisor.request_stop()
                    before = times_asked()
            outcome = self._outcome.name if self._outcome is not None else "failed"
            self._journal.record("end", outcome=outcome)
            self._disks.keep()

    def close(self) -> None:
        """Kills all remaining processes and releases the fleet's resources."""
        while self._thread.is_alive():
            self._supervisor.request_stop()
            self._thread.join(_LOOK_S)
        try:
            self._disks.keep()
        finally:
            self._stack.close()
