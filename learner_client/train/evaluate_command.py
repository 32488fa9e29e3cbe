"""Runs a user's evaluation script beside the exporter, in the evaluator's container."""

from __future__ import annotations

import logging
import os
import subprocess
import threading
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from typing import Final

from decoupled_diloco.config.fields import settings_of
from decoupled_diloco.errors import EXIT_OK, DilocoError, Reason, UsageError
from decoupled_diloco.security.settings import SecuritySettings
from learner_client.config.command_line import split_command
from learner_client.config.settings import EvaluatorSettings
from learner_client.launcher.environment import setting_variables

logger = logging.getLogger(__name__)

_POLL_S: Final = 0.2
_FIRST_PAUSE_S: Final = 1.0
_LONGEST_PAUSE_S: Final = 300.0


def run_beside(
    settings: EvaluatorSettings, stop: threading.Event, export: Callable[[], int]
) -> int:
    """Runs ``evaluate_command`` and ``export`` to their ends, and returns the latter's exit code.

    A command that fails is started again, and never prevents the export. It gets SIGTERM once
    ``stop`` is set.

    Raises:
        UsageError: CONFIG_INVALID if the command cannot be started.
        DilocoError: COMMAND_FAILED if it fails again after the export; the errors of ``export``.
    """
    command = _Command(settings, stop)
    with ThreadPoolExecutor(1) as pool:
        running = pool.submit(command.supervise, command.start())
        try:
            exit_code = export()
        except BaseException:
            stop.set()
            raise
        finally:
            command.run_ended.set()
        running.result()
    return exit_code


class _Command:
    def __init__(self, settings: EvaluatorSettings, stop: threading.Event) -> None:
        self._words = split_command(settings.evaluate_command)
        names = ("address", "every", "run_dir", *(x.name for x in settings_of(SecuritySettings)))
        values = {name: x for name in names if (x := getattr(settings, name))}
        self._variables = {**os.environ, **setting_variables(values)}
        self._stop = stop
        self.run_ended = threading.Event()

    def start(self) -> subprocess.Popen[bytes]:
        try:
            return subprocess.Popen(self._words, env=self._variables)
        except OSError as error:
            raise UsageError(
                Reason.CONFIG_INVALID,
                f"evaluate_command {self._words[0]!r} cannot be started ({error.strerror}); name a "
                "program that is on PATH, as in: python evaluate.py",
            ) from error

    def supervise(self, process: subprocess.Popen[bytes]) -> None:
        pause_s = _FIRST_PAUSE_S
        is_last_try = False
        while (code := self._wait(process)) != EXIT_OK and not self._stop.is_set():
            if is_last_try:
                raise DilocoError(
                    Reason.COMMAND_FAILED,
                    f"the model is exported, but evaluate_command ended with exit code {code}; "
                    "its output above has the cause",
                )
            logger.error("evaluate_command ended with exit code %d; it starts again", code)
            is_last_try = self.run_ended.wait(pause_s)
            pause_s = min(2 * pause_s, _LONGEST_PAUSE_S)
            if self._stop.is_set():
                return
            process = self.start()

    def _wait(self, process: subprocess.Popen[bytes]) -> int:
        while process.poll() is None:
            if self._stop.wait(_POLL_S):
                process.terminate()
                break
        return process.wait()
