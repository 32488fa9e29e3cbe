"""Starts a local fleet, restarts processes that die, and shuts the fleet down in order.

A run is ``running`` and then either ``finishing`` (the last global step is committed) or
``draining`` (a stop was requested, or the run cannot continue). Both endings are a list of stages.
A stage is polled until it is over. Most are a `Stage`, which waits for processes with timeouts.
"""

import math
import os
import signal
import time
from collections.abc import Callable, Sequence
from dataclasses import KW_ONLY, dataclass, field
from enum import StrEnum
from functools import partial
from pathlib import Path
from typing import Final

from decoupled_diloco.errors import (
    EXIT_OK,
    EXIT_RETRY,
    EXIT_TERMINATED,
    EXIT_TOLD_TO_LEAVE,
    DilocoError,
    Reason,
)
from decoupled_diloco.processes import describe_exit, file_bytes, written_bytes
from decoupled_diloco.telemetry.journal import Journal
from diloco_fleet.local.plan import Plan
from diloco_fleet.local.process import Process, ProcessSpec, RestartPolicy, State
from diloco_fleet.run_files import FleetFile
from learner_client.launcher.output import library_error_in
from learner_client.monitoring.failures import without_secrets

CLEAN_STOP_CODES: Final = (EXIT_OK, EXIT_TOLD_TO_LEAVE, EXIT_TERMINATED, -signal.SIGTERM)
"""Exit codes of a process that stopped cleanly on SIGTERM."""

ENDED_EARLY: Final = "ended early"
"""Outcome of a run whose commands exited with 0 before the last global step."""

_SURVEY_S: Final = 1.0

KILL_WAIT_S: Final = 10.0
"""How long to wait for a killed process to exit."""

_LEAST_BYTES: Final = 1 << 27
"""A process that moves fewer bytes within a step's time is not working on the model's files."""

Step = tuple[signal.Signals | None, float]
"""A signal to send (None only waits), and how long to wait afterwards in seconds."""


class FleetJournal(Journal):
    """Records events in ``metrics/fleet.jsonl``, and shows them. ``warn`` only shows one."""

    def __init__(self, path: Path, warn: Callable[[str], None]) -> None:
        super().__init__(path, time.time)
        self.warn = warn

    def record(self, kind: str, message: str = "", **values: object) -> None:
        """Records an event with JSON values, and shows its message if it has one.

        A full disk does not raise.
        """
        if message:
            self.warn(message)
        self.write(kind, **values)


@dataclass(slots=True)
class Stage:
    """A group of processes to wait for, and the signals to send if they take too long.

    Attributes:
        choose: returns the processes; called when the stage begins.
        escalation: the steps to take, in order.
        exempt: returns whether a process may take as long as it needs.
        count_bytes: returns the bytes that a process has moved. A step's time begins again while
            that rises fast, as for a checkpoint, an export or the last check of a store.
        show: receives a message about processes that took too long.
    """

    choose: Callable[[], Sequence[Process]]
    escalation: list[Step]
    exempt: Callable[[Process], bool] = lambda _: False
    count_bytes: Callable[[int], int] = file_bytes
    show: Callable[[str], None] = field(kw_only=True)
    _bound_s: float = 0.0
    _file_bytes: dict[str, int] = field(default_factory=dict)
    _processes: Sequence[Process] = ()
    _deadline: float | None = None
    _tried: str = ""

    def __call__(self, now: float) -> bool:
        """Advances the stage to a monotonic time; returns whether all its processes have ended."""
        if self._deadline is None:
            self._processes = self.choose()
        if self._deadline is None or now >= self._deadline:
            if working := self._working():
                self.show(f"waiting for {', '.join(working)} to finish with the model's files")
                self._deadline = now + self._bound_s
            else:
                self._escalate(now)
        # Stopping a process that awaits its restart ends it at once.
        return all(process.ended for process in self._processes)

    def _working(self) -> list[str]:
        """Returns the processes that have moved many bytes since the last call."""
        before = self._file_bytes
        self._file_bytes = {x.name: self.count_bytes(x.pid) for x in self._processes if x.pid}
        return [
            name
            for name, count in self._file_bytes.items()
            if count - before.get(name, count) >= _LEAST_BYTES
        ]

    def _escalate(self, now: float) -> None:
        number, bound_s = self.escalation.pop(0) if self.escalation else (signal.SIGKILL, 1.0)
        late = [x for x in self._processes if not x.ended and not self.exempt(x)]
        if self._deadline is not None and late and number is not None:
            names = ", ".join(process.name for process in late)
            self.show(f"{names} did not end {self._tried}; next: {number.name}")
        self._bound_s = bound_s
        self._deadline = now + bound_s
        self._tried = f"within {bound_s:g} s" + (f" of {number.name}" if number else "")
        if number is not None:
            for process in late:
                process.stop(number)


def terminate_then_kill(drain_s: float) -> list[Step]:
    """Returns the steps that send SIGTERM and, after ``drain_s`` seconds, SIGKILL."""
    return [(signal.SIGTERM, drain_s), (signal.SIGKILL, KILL_WAIT_S)]


class Phase(StrEnum):
    """Phase of the fleet; the state in ``fleet.json``."""

    RUNNING = "running"
    FINISHING = "finishing"
    DRAINING = "draining"
    ENDED = "ended"


@dataclass(frozen=True, slots=True, kw_only=True)
class Bounds:
    """Timeouts of the supervisor, in seconds.

    Attributes:
        drain_s: from SIGTERM to SIGKILL, per stage.
        finish_s: for the last learners after the first has finished, and for the evaluator.
        interval_s: between two polls of the processes.
        join_s: until a warning about a user's command that has not joined.
        takeover_s: for another synchronizer to lead, once one has ended for good.
    """

    drain_s: float = 30.0
    finish_s: float = 300.0
    interval_s: float = 0.1
    join_s: float = 60.0
    takeover_s: float = 300.0


@dataclass(frozen=True, slots=True, kw_only=True)
class RunOutcome:
    """How a run ended.

    Attributes:
        name: ``complete``, ``ended early``, ``drained``, ``killed`` or ``failed``.
        exit_code: for the supervisor to return.
        error: the cause, if the run failed.
        log_tail: the last output of the user's command that made it fail.
    """

    name: str
    exit_code: int
    error: DilocoError | None = None
    log_tail: tuple[str, ...] = ()

    def describe_log_tail(self) -> list[str]:
        """Returns the lines that show the last output of a failed command, if there is one."""
        lines = [f"  {line}" for line in self.log_tail]
        return ["the last output of the command:", *lines] if lines else []


@dataclass(eq=False)
class Supervisor:
    """Runs the processes of one fleet.

    Attributes:
        plan: the processes. The run fails once each synchronizer has ended, or has a shard that
            has ended. It continues without relays and Redis. The learners and the evaluator exit
            after the last global step, and a user's evaluation script does not decide the outcome.
        policy: when to restart a process.
        bounds: the timeouts.
        journal: records the events.
        is_complete: returns whether the last global step has been committed.
        leader: returns the name of the leading synchronizer, if known.
        gives_up: given the number of commands that still train after one has ended by itself,
            returns whether to end the run instead of waiting for them.
        ends_with_commands: whether the run is complete once all commands have ended by themselves.
        after_training: is polled until it returns True, before the synchronizers of a run stop
            whose learners have all finished.
        on_failure: gets the name, the cause and the last output of a learner that has failed.
        processes: every process, in the order in which they are started.
    """

    plan: Plan
    _: KW_ONLY
    policy: RestartPolicy
    bounds: Bounds
    journal: FleetJournal
    is_complete: Callable[[], bool]
    leader: Callable[[], str | None] = lambda: None
    gives_up: Callable[[int], bool] = lambda _: False
    ends_with_commands: bool = False
    after_training: Callable[[], bool] = lambda: True
    on_failure: Callable[[str, str, list[str]], None] = lambda *_: None

    def __post_init__(self) -> None:
        def supervised(*specs: ProcessSpec | None) -> list[Process]:
            return [Process(spec, self.policy) for spec in specs if spec is not None]

        plan = self.plan
        self.phase = Phase.RUNNING
        self._redis = supervised(plan.redis.process if plan.redis else None)
        self._synchronizers = supervised(*plan.synchronizers)
        self._shards_of = {name: supervised(*specs) for name, specs in plan.shards.items()}
        self._shards = [shard for group in self._shards_of.values() for shard in group]
        self._relays = supervised(*plan.relays)
        self._evaluators = supervised(plan.evaluator)
        self._scripts = supervised(plan.evaluate_command)
        self._learners = [Process(spec, self.policy.for_learners()) for spec in plan.learners]
        serving = [*self._redis, *self._shards, *self._synchronizers, *self._relays]
        self.processes = [*serving, *self._evaluators, *self._scripts, *self._learners]
        self._started = time.time()
        self._stages: list[Callable[[float], bool]] = []
        self._num_requests = 0
        self._culprit: Process | None = None
        self._killed = False
        self._asked = False
        self._completed = False
        self._was_incomplete = False
        self._ended_early = False
        self._survey_due = time.monotonic()
        self._leader_due = math.inf
        self._join_due: float | None = time.monotonic() + self.bounds.join_s

    def request_stop(self, number: signal.Signals | None = None) -> None:
        """Requests a drain; a second call kills the fleet. Safe in a signal handler."""
        # A terminal that closes sends SIGHUP twice, which must not kill.
        if number is not signal.SIGHUP or not self._num_requests:
            self._num_requests += 1

    def run(self, tick: Callable[[], None]) -> RunOutcome:
        """Runs the fleet to its end.

        Args:
            tick: called between polls, about ten times a second.

        Raises:
            DilocoError: when a process cannot be started at all.
        """
        self.plan.files.trained.unlink(missing_ok=True)
        try:
            for process in self.processes:
                process.start(time.monotonic())
                self.journal.record("spawn", process=process.name, pid=process.pid)
            self._publish()
            while self.phase is not Phase.ENDED:
                self._poll()
                tick()
                time.sleep(self.bounds.interval_s)
        finally:
            self._kill_rest()
        self._publish()
        return self._outcome()

    def _poll(self) -> None:
        """Handles exits, restarts, stop requests and shutdown stages once."""
        now = time.monotonic()
        changed = False
        for process in self.processes:
            if process.poll(now):
                changed = True
                self._note_end(process)
                if self._join_due is not None and process in (*self._synchronizers, *self._shards):
                    self._join_due = now + self.bounds.join_s  # No script could have joined.
            if self.phase is not Phase.DRAINING and process.restart_if_due(now):
                changed = True
                self.journal.record(
                    "restart",
                    f"{process.name} started again as pid {process.pid} "
                    f"(restart {process.num_restarts})",
                    process=process.name,
                    pid=process.pid,
                )
        phase = self.phase
        self._obey_requests()
        if self.phase is Phase.RUNNING and not self._evaluators and now >= self._survey_due:
            self._survey_due = now + _SURVEY_S
            self._survey_commands(now)
        if self.phase is Phase.RUNNING:
            self._check_progress(now)
        if self.phase in (Phase.FINISHING, Phase.DRAINING):
            while self._stages and self._stages[0](now):
                self._stages.pop(0)
            if not self._stages:
                self.phase = Phase.ENDED
        if changed or phase is not self.phase:
            self._publish()

    def _note_end(self, process: Process) -> None:
        assert process.exit_code is not None
        how = describe_exit(process.exit_code)
        raised = process.exit_code > 0 and process.exit_code not in CLEAN_STOP_CODES
        detail = process.attempt.last_error() if raised or process.state is State.FAILED else ""
        detail = f": {process.error or detail}" if process.error or detail else ""
        message = {
            State.DONE: f"{process.name} has finished",
            State.DRAINED: f"{process.name} is drained: it has left and is not started again",
            State.LEFT: f"{process.name} has finished"
            if self.ends_with_commands
            else f"{process.name} has ended by itself and is not started again",
            State.STOPPED: f"{process.name} has stopped"
            + ("" if process.exit_code in CLEAN_STOP_CODES else f" ({how})"),
            State.WAITING: f"{process.name} died ({how}){detail}; it starts again"
            + (f"; see {process.spec.log}" if raised else ""),
            State.FAILED: f"{process.name} {process.describe_end()} and is not started again"
            f"{detail}; see {process.spec.log}",
        }[process.state]
        self.journal.record(
            "exit",
            message,
            process=process.name,
            exit_code=process.exit_code,
            state=process.state.value,
            detail=without_secrets(detail, os.environ),
        )
        is_own = process.exit_code not in (*CLEAN_STOP_CODES, EXIT_RETRY, -signal.SIGKILL)
        if is_own and process in self._learners and process.state in (State.WAITING, State.FAILED):
            self.on_failure(process.name, how + detail, process.attempt.log_tail())

    def _obey_requests(self) -> None:
        if self._num_requests > 1 and not self._killed:
            self._killed = True
            self.journal.record("kill", "second stop request: killing every process")
            self._kill_rest()
            self.phase = Phase.ENDED
        elif self._num_requests == 1 and not self._asked and self.phase is not Phase.DRAINING:
            self._asked = True
            if self.phase is Phase.FINISHING or self._reached_end():
                self._hurry()
            else:
                self._drain("draining: learners finish their step and leave; Ctrl-C again kills")

    def _reached_end(self) -> bool:
        """Whether the last global step has been committed.

        Without an evaluator to confirm it, that must have happened since this start: after a
        snapshot was restored, the journals still end with the rounds that were discarded.
        """
        is_complete = self.is_complete()
        self._was_incomplete |= not is_complete
        return is_complete and (self._was_incomplete or bool(self._evaluators))

    def _survey_commands(self, now: float) -> None:
        """Detects user commands that ignore the end of the run or never join it."""
        if self._reached_end():
            self._finish()
        elif self._join_due is not None and now >= self._join_due:
            self._join_due = None
            for learner in self._learners:
                if learner.pid is not None and not learner.has_joined():
                    self.journal.warn(
                        f"{learner.name} has not joined the fleet yet. If it is not still "
                        "starting, check that it enters a Learner or Island, or uses a callback. "
                        f"Its output: {learner.spec.log}"
                    )

    def _find_missing_leader(self, now: float) -> Process | None:
        """Returns a process that has ended for good, if no synchronizer can lead without it."""
        ended = [
            [x for x in (process, *self._shards_of.get(process.name, ())) if x.ended]
            for process in self._synchronizers
        ]
        if not any(ended) or self.leader() is not None:
            self._leader_due = math.inf
        else:
            # The survivor would wait for ever, because its peer's store may have more rounds.
            self._leader_due = min(self._leader_due, now + self.bounds.takeover_s)
        if all(ended) or now >= self._leader_due:
            return next(group[0] for group in ended if group)
        return None

    def _check_progress(self, now: float) -> None:
        """Detects that the run is complete or cannot continue."""
        if missing := self._find_missing_leader(now):
            self._fail(missing)
        elif culprit := next((x for x in self._learners if x.error is not None), None):
            self._culprit = culprit
            self._drain(f"{culprit.name} has met an error that no restart can mend: draining")
        elif any(learner.state is State.DONE for learner in self._learners):
            self._finish()
        elif all(learner.ended for learner in self._learners):
            if failed := [x for x in self._learners if x.state not in (State.DRAINED, State.LEFT)]:
                self._fail(failed[0])
            elif all(learner.state is State.DRAINED for learner in self._learners):
                self._asked = True
                self._drain("an operator has drained every learner: draining the fleet")
            elif self.ends_with_commands or self._reached_end():
                self._finish()
            else:
                self._ended_early = True
                self._drain("every learner has ended before the last global step: draining")
        elif any(x.state is State.LEFT for x in self._learners) and self.gives_up(
            sum(not x.ended for x in self._learners)
        ):
            self._ended_early = True
            self._drain(
                "too few learners remain for a round: draining",
                # A script that has left the run is probably saving its results.
                exempt=lambda learner: learner.attempt.progress().has_left,
            )

    def _fail(self, process: Process) -> None:
        self._culprit = process
        self._drain(f"the run cannot continue without {process.name}: draining")

    def _finish(self) -> None:
        self.phase = Phase.FINISHING
        self._completed = True
        if not self._evaluators:
            self.journal.warn("the run is complete; waiting for the commands to end")
        if any(not x.ended for x in self._scripts):
            self.journal.warn("the evaluator may take as long as it needs; Ctrl-C stops it")
        self._end_with(
            learners_s=self.bounds.finish_s,
            evaluator_s=self.bounds.finish_s,
            # Only a signal tells it of the end of a run without a length.
            script=[(signal.SIGTERM if self.ends_with_commands else None, math.inf)],
            # A script that has left the complete run may evaluate and save for as long as it needs.
            exempt=lambda learner: learner.attempt.progress().finished,
        )

    def _hurry(self) -> None:
        """Ends a complete run as soon as the model is exported."""
        self.phase = Phase.FINISHING
        self._completed = True
        export = ", the evaluator exports the model" if self._evaluators else ""
        self.journal.record(
            "drain", f"the run is complete: learners leave{export}; Ctrl-C again kills"
        )
        self._end_with(evaluator_s=self.bounds.drain_s)

    def _drain(self, message: str, exempt: Callable[[Process], bool] = lambda _: False) -> None:
        self.phase = Phase.DRAINING
        self.journal.record("drain", message)
        self._end_with(exempt=exempt)

    def _end_with(
        self,
        *,
        learners_s: float = 0.0,
        evaluator_s: float = 0.0,
        script: list[Step] | None = None,
        exempt: Callable[[Process], bool] = lambda _: False,
    ) -> None:
        """Orders the shutdown: learners, evaluator, standbys, leader, then the others.

        The learners and the evaluator get the given seconds to end by themselves.
        """

        def stop(after_s: float = 0.0) -> list[Step]:
            wait: list[Step] = [(None, after_s)] if after_s else []
            return wait + terminate_then_kill(self.bounds.drain_s)

        is_trained = self._completed or (self._ended_early and all(x.ended for x in self._learners))
        # After SIGTERM, it still evaluates the newest copy.
        is_awaited = is_trained and not self._num_requests
        script_s = self.bounds.finish_s if is_awaited else self.bounds.drain_s
        stage = partial(Stage, show=partial(self.journal.record, "late"))
        self._stages = [
            # A script that ignores the stop would read its data for ever, so only writes count.
            stage(lambda: self._learners, stop(learners_s), exempt, written_bytes),
            stage(lambda: self._evaluators, stop(evaluator_s)),
            lambda _: not (is_trained and self._scripts) or self._announce_end(),
            stage(lambda: self._scripts, script or terminate_then_kill(script_s)),
            lambda _: not is_trained or bool(self._num_requests) or self.after_training(),
            stage(self._followers, stop()),
            stage(lambda: self._synchronizers, stop()),
            # Shards outlive the leader, which needs them to commit its rounds in flight.
            stage(lambda: [*self._shards, *self._relays, *self._redis], stop()),
        ]

    def _announce_end(self) -> bool:
        """Lets the evaluation script tell the end of the training from a stop. Returns True."""
        try:
            self.plan.files.trained.touch()
        except OSError as error:
            self.journal.warn(f"the evaluator may not learn that its last copy is final: {error}")
        return True

    def _followers(self) -> list[Process]:
        """Returns the synchronizers other than the leader; none if the leader is unknown."""
        leader = self.leader()
        others = [process for process in self._synchronizers if process.name != leader]
        return others if len(others) < len(self._synchronizers) else []

    def _kill_rest(self) -> None:
        for process in self.processes:
            process.stop(signal.SIGKILL)
        give_up = time.monotonic() + KILL_WAIT_S
        while time.monotonic() < give_up:
            for process in self.processes:
                process.poll(time.monotonic())
            if all(process.pid is None for process in self.processes):
                return
            time.sleep(0.01)

    def _outcome(self) -> RunOutcome:
        if self._killed:
            return RunOutcome(name="killed", exit_code=EXIT_TERMINATED)
        culprit = self._culprit
        if self._evaluators:
            # The evaluator is done once it has exported the model of the last global step.
            is_complete = self._evaluators[0].state is State.DONE
            if culprit is None and not self._asked and not is_complete:
                culprit = self._evaluators[0]
        else:
            is_complete = self._completed or self._reached_end()
            # A script that fails after the last step has probably not saved its results.
            failed = [
                x for x in self._learners if x.error or (x.failure and x.attempt.progress().is_over)
            ]
            culprit = culprit or next(iter(failed), None)
        if culprit is not None:
            error = _error_of(culprit)
            return RunOutcome(
                name="failed",
                exit_code=error.reason.handling.exit_code,
                error=error,
                log_tail=tuple(culprit.attempt.log_tail()) if culprit.spec.journal else (),
            )
        if is_complete:
            return RunOutcome(name="complete", exit_code=EXIT_OK)
        if self._ended_early:
            return RunOutcome(name=ENDED_EARLY, exit_code=EXIT_OK)
        return RunOutcome(name="drained", exit_code=EXIT_TERMINATED)

    def describe(self) -> FleetFile:
        """Returns the fleet as ``fleet.json`` shows it."""
        return FleetFile(
            run_id=self.plan.run_id,
            address=self.plan.address,
            pid=os.getpid(),
            state=self.phase.value,
            started=self._started,
            processes=tuple(process.info(self.plan.files.root) for process in self.processes),
            pages=self.plan.pages,
        )

    def _publish(self) -> None:
        try:
            self.describe().write(self.plan.files.fleet)
        except DilocoError as error:
            self.journal.warn(f"{error.message}; the fleet keeps running")


def _error_of(process: Process) -> DilocoError:
    """Returns why a process failed, using its own error if it recorded or printed one."""
    last_error = process.attempt.last_error()
    if (ours := process.error or library_error_in(last_error)) is not None:
        return DilocoError(ours.reason, f"{process.name}: {ours.message}")
    end = f"{process.name} {process.describe_end()}"
    cause = f": {last_error}" if last_error and process.exit_code else ""
    reason = Reason.INTERNAL if process.spec.journal is None else Reason.COMMAND_FAILED
    return DilocoError(reason, f"{end}{cause}; see {process.spec.log}")
