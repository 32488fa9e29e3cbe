"""One supervised process: starting it, interpreting its exit and restarting it."""

import os
import re
import signal
import subprocess
import sys
from collections.abc import Mapping
from contextlib import suppress
from dataclasses import dataclass, replace
from enum import StrEnum
from pathlib import Path
from typing import Final

from decoupled_diloco.errors import (
    EXIT_OK,
    EXIT_STORAGE,
    EXIT_TERMINATED,
    EXIT_TOLD_TO_LEAVE,
    PERMANENT_EXIT_CODES,
    DilocoError,
    invalid,
)
from decoupled_diloco.files import storage_errors
from decoupled_diloco.processes import describe_exit
from decoupled_diloco.telemetry.segments import copy_to_segment
from diloco_fleet.local.launch import launch_command
from diloco_fleet.local.process_tree import KILL_TREE, reaper_command
from diloco_fleet.run_files import ProcessInfo
from learner_client.launcher.attempt import Attempt, AttemptProgress
from learner_client.launcher.output import failure_in
from learner_client.launcher.verdict import judge

STABLE_S: Final = 30.0
"""A process that ran this long has its restart backoff reset."""

LOG_BYTES: Final = 32 << 20
"""Size at which a log is rotated. One earlier segment is kept."""

_BACKOFF_FIRST_S = 0.5
_TRIES_WITHOUT_A_STEP: Final = 2
_TRIES_AT_THE_SAME_STEP: Final = 3
_IMPORT_ERROR: Final = re.compile(r"\b(ModuleNotFound|Import)Error\b")
_TORCHRUN_STOP: Final = re.compile(r"SignalException: Process \d+ got signal: 15\b")
_RANK_FAILURE: Final = re.compile(r"\[rank\d+\]: ?(Traceback|[\w.]+Error)\b")


class Restart(StrEnum):
    """Which exits are followed by a restart."""

    ALWAYS = "always"
    ON_FAILURE = "on-failure"
    NEVER = "never"


class State(StrEnum):
    """State of one process."""

    RUNNING = "running"
    WAITING = "waiting"
    DONE = "done"
    DRAINED = "drained"
    LEFT = "left"
    """A user's command exited with 0 before the run was complete."""
    STOPPED = "stopped"
    FAILED = "failed"


@dataclass(frozen=True, slots=True, kw_only=True)
class ProcessSpec:
    """Specification of a process to start.

    Attributes:
        name: ``synchronizer``, ``evaluator``, ``learner-0`` and so on; with a standby
            ``synchronizer-0``, ``synchronizer-1`` and ``redis``.
        command: program and arguments.
        log: file to which its output is appended.
        environment: its whole environment.
        finishes: whether exit code 0 means that its work is done.
        directory: its working directory; None for the supervisor's.
        journal: for a user's command, the file in which the library records its progress. Such a
            command does not follow our exit codes and may start processes of its own.
        is_user_command: whether it is a user's training or evaluation script, not our program.
    """

    name: str
    command: tuple[str, ...]
    log: Path
    environment: Mapping[str, str]
    finishes: bool = True
    directory: Path | None = None
    journal: Path | None = None
    is_user_command: bool = False


@dataclass(frozen=True, slots=True, kw_only=True)
class RestartPolicy:
    """Decides whether and when a process that exited is restarted.

    Attributes:
        restart: which exits are followed by a restart. The ``final_codes`` never are.
        max_restarts: limit on consecutive runs that are shorter than ``STABLE_S``.
        max_wait_s: upper bound of the backoff, which doubles with each restart.
        restart_left: also restart a user's command that exits with 0 before the run is complete.
        final_codes: exit codes that a restart would repeat, and that of a drained learner.
    """

    restart: Restart = Restart.ALWAYS
    max_restarts: int = 10
    max_wait_s: float = 15.0
    restart_left: bool = False
    final_codes: frozenset[int] = PERMANENT_EXIT_CODES | {EXIT_TOLD_TO_LEAVE}

    def for_learners(self) -> RestartPolicy:
        """Returns a policy that also restarts after a storage error: a learner has no store."""
        return replace(self, final_codes=self.final_codes - {EXIT_STORAGE})

    def delay_s(self, exit_code: int, num_short_runs: int) -> float | None:
        """Returns the delay before the restart, or None for no restart.

        Args:
            exit_code: exit code of the process, or the negated signal number.
            num_short_runs: consecutive runs shorter than ``STABLE_S``, including this one.
        """
        if exit_code in self.final_codes or self.restart is Restart.NEVER:
            return None
        on_purpose = exit_code in (EXIT_OK, EXIT_TERMINATED, -signal.SIGTERM)
        if on_purpose and self.restart is Restart.ON_FAILURE:
            return None
        if num_short_runs > self.max_restarts:
            return None
        return min(_BACKOFF_FIRST_S * 2.0 ** min(max(num_short_runs - 1, 0), 30), self.max_wait_s)


class Process:
    """A process and its restarts. ``now`` arguments are monotonic times in seconds."""

    def __init__(self, spec: ProcessSpec, policy: RestartPolicy) -> None:
        self.spec = spec
        self.name = spec.name
        self.state = State.WAITING
        self.num_restarts = 0
        self.pid: int | None = None
        """The command's process id while it runs, and not the id of its reaper."""
        self.exit_code: int | None = None
        self.attempt = Attempt(spec.log, spec.journal)
        self.failure = ""
        """Why the process is not restarted, if its exit code does not explain that."""
        self.error: DilocoError | None = None
        """The permanent error of the library that ended a user's command."""
        self._policy = policy
        self._has_reaper = spec.is_user_command and sys.platform == "linux"
        self._has_joined = False
        self._has_stepped = False
        self._failures: list[tuple[int, int]] = []
        self._popen: subprocess.Popen[bytes] | None = None
        self._started = 0.0
        self._due = 0.0
        self._num_short_runs = 0
        self._num_failed_imports = 0
        self._stop_requested = False

    @property
    def ended(self) -> bool:
        """True when it neither runs nor will be started again."""
        return self.state not in (State.RUNNING, State.WAITING)

    def has_joined(self) -> bool:
        """Whether a user's command has joined the fleet, in this start or an earlier one."""
        return self._has_joined or self.attempt.progress().joined

    def start(self, now: float) -> None:
        """Starts the process.

        Raises:
            UsageError: CONFIG_INVALID when the program is missing.
            DilocoError: DISK_FULL or STORAGE_FAILED for the log.
        """
        with storage_errors(self.spec.log, "opening"):
            log = self.spec.log.open("ab", buffering=0)
        self.attempt = Attempt(self.spec.log, self.spec.journal)
        try:
            with log:
                if self._has_reaper:
                    self.pid = self._spawn_under_reaper(log.fileno())
                else:
                    self.pid = self._spawn(launch_command(list(self.spec.command)), log.fileno())
        except OSError as error:
            raise invalid(f"{self.name} cannot be started: {error}") from error
        self._started = now
        self.state = State.RUNNING

    def _spawn(self, command: list[str], log: int, *pass_fds: int) -> int:
        # A new session keeps Ctrl-C at the terminal from reaching the child.
        self._popen = subprocess.Popen(
            command,
            stdin=subprocess.DEVNULL,
            stdout=log,
            stderr=subprocess.STDOUT,
            cwd=self.spec.directory,
            env=dict(self.spec.environment),
            pass_fds=pass_fds,
            start_new_session=True,
        )
        return self._popen.pid

    def _spawn_under_reaper(self, log: int) -> int:
        reading, writing = os.pipe()
        with os.fdopen(reading, "rb") as pipe:
            try:
                reaper = self._spawn(reaper_command(self.spec.command, writing), log, writing)
            finally:
                os.close(writing)
            return int(pipe.read() or reaper)

    def poll(self, now: float) -> bool:
        """Checks whether the process has exited; returns True once per exit. Rotates its log."""
        if self._popen is None:
            return False
        with suppress(OSError):  # A full disk must not stop the supervisor.
            if self.spec.log.stat().st_size >= LOG_BYTES:
                copy_to_segment(self.spec.log)
        if (exit_code := self._popen.poll()) is None:
            return False
        self._popen = self.pid = None
        if self._stop_requested and exit_code == 1 and self._is_torchrun_stop():
            exit_code = EXIT_TERMINATED
            with suppress(OSError), self.spec.log.open("a", encoding="utf-8") as log:
                log.write("diloco: a clean stop; torchrun prints this traceback at every SIGTERM\n")
        self.exit_code = exit_code
        short = now - self._started < STABLE_S
        self._num_short_runs = self._num_short_runs + 1 if short else 0
        if self.spec.journal is None:
            final = self._final_state(exit_code)
        else:
            final = self._final_state_of_command(exit_code, self.attempt.progress())
        delay_s = self._policy.delay_s(exit_code, self._num_short_runs)
        if final is not None:
            self.state = final
        elif delay_s is None:
            self.state = State.FAILED
        else:
            self.state = State.WAITING
            self._due = now + delay_s
        return True

    def _is_torchrun_stop(self) -> bool:
        """Whether torchrun has only raised its SIGTERM, after its ranks left the fleet in order."""
        output = self.attempt.output()
        if not _TORCHRUN_STOP.search(output) or _RANK_FAILURE.search(output):
            return False
        progress = self.attempt.progress()
        return progress.has_left or not progress.joined

    def _final_state(self, exit_code: int) -> State | None:
        """The state after an exit of one of our programs; None if the restart policy decides."""
        if exit_code == EXIT_OK and self.spec.finishes:
            return State.DONE
        if self._stop_requested:
            return State.STOPPED
        if exit_code == EXIT_TOLD_TO_LEAVE:
            return State.DRAINED
        # In a later start, an import may fail only because a package is just being upgraded.
        is_new = self.num_restarts == self._num_failed_imports
        if is_new and exit_code > 0 and _IMPORT_ERROR.search(self.attempt.last_error()):
            self._num_failed_imports += 1
        if self._num_failed_imports < _TRIES_WITHOUT_A_STEP:
            return None
        self.failure = "twice at an import"
        return State.FAILED

    def _final_state_of_command(self, exit_code: int, progress: AttemptProgress) -> State | None:
        """The state after an exit of a user's command; None if the restart policy decides."""
        self._has_joined |= progress.joined
        self._has_stepped |= progress.num_steps > 0
        failure = failure_in(self.attempt.output(), has_remote_ranks=False)
        verdict = judge(exit_code, failure, progress, is_stopped=self._stop_requested)
        if verdict.fails_run:
            self.error = verdict.error
            return State.FAILED
        if verdict.exit_code == EXIT_OK and progress.finished:
            return State.DONE
        if verdict.exit_code == EXIT_TOLD_TO_LEAVE:
            return State.DRAINED
        if self._stop_requested:
            return State.STOPPED
        if exit_code == EXIT_OK and progress.joined:
            return None if self._policy.restart_left else State.LEFT
        self.failure = self._why_hopeless(exit_code, progress)
        return State.FAILED if self.failure else None

    def _why_hopeless(self, exit_code: int, progress: AttemptProgress) -> str:
        """Returns why a restart would fail in the same way; empty if it might succeed."""
        if exit_code < 0:
            self._failures.clear()
            return ""
        if exit_code == EXIT_OK:
            return (
                "without joining the fleet; it must enter a Learner or Island, use a callback, or "
                "run the trainer that --integration names (a Fabric loop needs a Learner)"
            )
        if progress.is_over:
            return "after the run was complete"
        failure = (exit_code, progress.num_steps)
        self._failures = [*self._failures, failure] if failure in self._failures else [failure]
        if not self._has_stepped and len(self._failures) >= _TRIES_WITHOUT_A_STEP:
            return "twice before its first step"
        if progress.num_steps and len(self._failures) >= _TRIES_AT_THE_SAME_STEP:
            return f"three times after its step {progress.num_steps}"
        return ""

    def restart_if_due(self, now: float) -> bool:
        """Restarts the process if its backoff has elapsed; returns whether it did."""
        if self.state is not State.WAITING or now < self._due:
            return False
        self.num_restarts += 1
        self.start(now)
        return True

    def stop(self, number: signal.Signals) -> None:
        """Sends a signal or cancels a pending restart. The process is never restarted again."""
        self._stop_requested = True
        if self._popen is not None:
            kills_tree = self._has_reaper and number is signal.SIGKILL
            self._popen.send_signal(KILL_TREE if kills_tree else number)
        elif self.state is State.WAITING:
            self.state = State.STOPPED

    def info(self, root: Path) -> ProcessInfo:
        """Returns this process as ``fleet.json`` shows it, in the run directory ``root``."""
        return ProcessInfo(
            name=self.name,
            pid=self.pid,
            state=self.state.value,
            restarts=self.num_restarts,
            exit_code=self.exit_code,
            log=os.path.relpath(self.spec.log, root),
        )

    def describe_end(self) -> str:
        """Returns how the last start ended, as in ``ended (exit code 1) twice before ...``."""
        how = "never ran" if self.exit_code is None else describe_exit(self.exit_code)
        return f"ended ({how}) {self.failure}".strip()
