"""Runs a user's command in place of the shipped trainer, as the main process of a container.

The command gets this learner's id, certificate, journal and checkpoint folder as variables. Its
outcome becomes one of our exit codes, by which an orchestrator decides whether a restart can help.

The launcher waits until an earlier island has ended, starts the command, and forwards stop signals
to it. If another machine of the island fails, the command gets its stop timeout and is then ended.
`judge` turns the outcome into a verdict, and the machines agree on one. With ``min_nodes``, all but
the first of these steps repeat after each interruption.
"""

import logging
import os
import signal
import subprocess
import sys
import threading
import time
from collections import deque
from contextlib import closing, suppress
from io import BufferedReader
from pathlib import Path
from typing import Final

from decoupled_diloco.config.fields import settings_of
from decoupled_diloco.config.loading import ENV_PREFIX, variable_of
from decoupled_diloco.errors import EXIT_OK, EXIT_TOLD_TO_LEAVE, EXIT_USAGE, conflict
from decoupled_diloco.processes import adopt_orphans, describe_exit, end_descendants
from learner_client.config.settings import LearnerSettings, split_command
from learner_client.launcher.attempt import Attempt
from learner_client.launcher.elastic import ElasticNode
from learner_client.launcher.environment import (
    EXIT_S,
    command_variables,
    setting_variables,
    start_command,
)
from learner_client.launcher.machines import Machines
from learner_client.launcher.old_island import wait_for_old_island
from learner_client.launcher.output import failure_in, has_lost_rendezvous, spans_machines, tail_of
from learner_client.launcher.verdict import judge
from learner_client.monitoring.failures import tell_hub

logger = logging.getLogger(__name__)

_CONSUMED: Final = (
    "command", "join_code", "learner_id_file", "learner_id_pool", "min_nodes", "tls_pool",
)  # fmt: skip
"""Settings that this process has acted on, and that the command must not act on again."""
_KEPT_LINES: Final = 4000
_MAX_LINE_BYTES: Final = 4096
_FLUSH_S: Final = 2.0
_RESTART_S: Final = 0.5

_POLL_S: Final = 0.1
_SI_KERNEL: Final = 0x80
"""On Linux, the ``si_code`` of a signal that a terminal has sent."""


class StopSignals:
    """From now on, SIGTERM and SIGINT set ``stopped`` and go to ``process``. Main thread only."""

    def __init__(self, process: subprocess.Popen[bytes], stopped: threading.Event) -> None:
        self._process = process
        self._stopped = stopped
        for number in (signal.SIGTERM, signal.SIGINT):
            signal.signal(number, lambda number, _frame: self._stop(number))
        signal.signal(signal.SIGALRM, lambda *_: None)

    def pause(self) -> None:
        """Sleeps briefly, and meanwhile tells a terminal's Ctrl-C from any other SIGINT.

        A terminal interrupts our whole process group. A second interrupt from us would cut short
        a script that is saving its state. A handler cannot see the sender, but a wait can.
        """
        if sys.platform != "linux":
            time.sleep(_POLL_S)
            return
        # Python's sigtimedwait returns garbage if the process is frozen beyond the timeout.
        signal.setitimer(signal.ITIMER_REAL, _POLL_S, _POLL_S)
        received = signal.sigwaitinfo({signal.SIGINT, signal.SIGALRM})
        signal.setitimer(signal.ITIMER_REAL, 0)
        if received.si_signo == signal.SIGINT:
            has_it = received.si_code == _SI_KERNEL and self._is_in_our_group()
            self._stop(signal.SIGINT, forwards=not has_it)

    def _is_in_our_group(self) -> bool:
        return self._process.poll() is None and os.getpgid(self._process.pid) == os.getpgrp()

    def _stop(self, number: int, *, forwards: bool = True) -> None:
        self._stopped.set()
        if sys.platform == "linux":
            adopt_orphans()
        if forwards:
            self._process.send_signal(number)


def run_command(settings: LearnerSettings, given: frozenset[str]) -> int:
    """Runs ``settings.command`` to its end, forwards stop signals, and returns the exit code.

    The settings have a learner id. Those that the user has ``given`` are passed on as variables.

    Raises:
        UsageError: CONFIG_INVALID if the command cannot be started, CONFIG_CONFLICT if it ends
            without using the library that ``settings.integration`` names, or as `ElasticNode`.
        DilocoError: a permanent error that ended the command, or ENDED_EARLY with
            ``fail_if_ended_early``.
    """
    stopped = threading.Event()
    variables = _variables(settings, given)
    if settings.min_nodes:
        result = _run_elastic(settings, variables, stopped)
    else:
        wait_for_old_island(os.environ)
        with closing(Machines(stopped)) as machines:
            result = machines.agree(_run_here(settings, variables, machines, stopped))
    return settings.drained_exit_code if result == EXIT_TOLD_TO_LEAVE else result


def _run_elastic(
    settings: LearnerSettings, variables: dict[str, str], stopped: threading.Event
) -> int:
    """Runs the command again whenever another node interrupts it, and returns its last verdict."""
    node = ElasticNode(settings, os.environ)
    node.check_run()
    node.wait_out_failures()
    while True:
        node.record_start()
        began = time.monotonic()
        attempt = Attempt(None, _journal_of(settings))
        with closing(Machines(stopped)) as machines:
            own = _run_here(settings, variables | node.variables, machines, stopped)
            node.record_end(own, lasted_s=time.monotonic() - began)
            result = machines.agree(own)
        # Only the first node has a journal. If it gives up, the others are never linked again.
        has_trained = attempt.progress().num_steps > 0 if node.is_first else machines.is_linked
        if stopped.is_set() or not node.should_restart(result, has_trained=has_trained):
            return result
        time.sleep(_RESTART_S)


def _run_here(
    settings: LearnerSettings,
    variables: dict[str, str],
    machines: Machines,
    stopped: threading.Event,
) -> int:
    """Runs the command, and returns the verdict on this machine alone."""
    attempt = Attempt(None, _journal_of(settings))
    environ = variables | machines.variables
    process = start_command("command", settings.command, environ, subprocess.PIPE)
    code, output = _supervise(process, settings.stop_timeout_s, machines, stopped)
    has_remote_ranks = spans_machines(split_command(settings.command), variables)
    progress = attempt.progress()
    if progress.is_over:
        machines.report_end_of_run()
    was_ended = code is None or (settings.min_nodes > 0 and has_lost_rendezvous(output))
    failure = failure_in(output, has_remote_ranks=has_remote_ranks, was_ended=was_ended)
    verdict = judge(1 if code is None else code, failure, progress, is_stopped=stopped.is_set())
    if verdict.error is not None:
        raise verdict.error
    result = verdict.exit_code
    if code:
        # After a signal, the last line is whatever the command happened to print.
        why = f": {failure.error}" if failure.error and code > 0 else ""
        tell_hub(settings, result, describe_exit(code) + why, tail_of(output))
    # Only the machine of rank 0 has a journal.
    if result == EXIT_OK and settings.integration and not (progress.joined or has_remote_ranks):
        raise conflict(
            f"the command ended without training with {settings.integration}, so it never joined "
            "the run; name the library that it uses, and let it keep the inherited PYTHONPATH. "
            "A Fabric loop needs a Learner"
        )
    if result == EXIT_OK and settings.fail_if_ended_early:
        progress.check_not_early()
    if result == EXIT_USAGE:
        why = failure.error or f"code {code}"
        logger.error("the command failed, and a restart cannot help: %s", why)
    return result


def _supervise(
    process: subprocess.Popen[bytes],
    stop_timeout_s: float,
    machines: Machines,
    stopped: threading.Event,
) -> tuple[int | None, str]:
    """Returns the process's exit code and the end of its error output. A signal sets ``stopped``.

    The code is None if the process was ended because another machine of its island had failed.
    """
    signals = StopSignals(process, stopped)
    if stopped.is_set():  # The signal came between two runs of the command.
        process.terminate()
    lines: deque[bytes] = deque(maxlen=_KEPT_LINES)
    copier = threading.Thread(target=_copy, args=(process.stderr, lines), daemon=True)
    copier.start()
    # It gets no signal before the timeout, which would end a script that is saving its state.
    grace_s = stop_timeout_s + EXIT_S
    while (code := process.poll()) is None and time.monotonic() < machines.failed_at + grace_s:
        signals.pause()
        machines.poll(0.0)
    if code is None:
        logger.error(
            "the command still runs %g s after another machine's failure, and is ended; if it "
            "needs longer to save its state, raise DILOCO_STOP_TIMEOUT_S",
            grace_s,
        )
        adopt_orphans()
        end_descendants(EXIT_S)
        process.wait()
    elif stopped.is_set() and sys.platform == "linux":
        # A shell ends at once, and our exit would end the container before the script has saved.
        end_descendants(grace_s)
    elif code != EXIT_OK:
        machines.report_failure()
    copier.join(_FLUSH_S)  # An orphaned descendant may keep the pipe open.
    return code, b"".join(lines.copy()).decode(errors="replace")


def _journal_of(settings: LearnerSettings) -> Path:
    return settings.journal or settings.run_dir / "metrics" / f"{settings.learner_id}.jsonl"


def _variables(settings: LearnerSettings, given: frozenset[str]) -> dict[str, str]:
    # A script has no default address, and another default for `recover`.
    passed = {
        x.name: getattr(settings, x.name)
        for x in settings_of(LearnerSettings)
        if x.name in {*given, "address", "recover"} or getattr(settings, x.name) != x.default
    }
    variables = {**os.environ, **setting_variables(passed)}
    if folder := settings.find_default_checkpoints(variables):
        variables[f"{ENV_PREFIX}CHECKPOINTS"] = str(folder)
    for name in _CONSUMED:
        variables.pop(variable_of(name), None)
    return variables | command_variables(
        os.environ,
        journal=_journal_of(settings),
        integration=settings.integration,
        stop_timeout_s=settings.stop_timeout_s,
    )


def _copy(source: BufferedReader, lines: deque[bytes]) -> None:
    """Copies the command's stderr to ours without delay, and keeps its last lines."""
    while chunk := source.read1():
        with suppress(OSError):  # The command would block if we stopped reading.
            sys.stderr.buffer.write(chunk)
            sys.stderr.buffer.flush()
        lines.extend(line[-_MAX_LINE_BYTES:] for line in chunk.splitlines(keepends=True))
