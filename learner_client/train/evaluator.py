"""The evaluator, which measures a run's published model and exports it at the end."""

from __future__ import annotations

import dataclasses
import logging
import os
import subprocess
import threading
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from typing import Final

from decoupled_diloco.config.fields import settings_of
from decoupled_diloco.errors import EXIT_OK, EXIT_TERMINATED, DilocoError, Reason, UsageError
from decoupled_diloco.security.settings import SecuritySettings
from decoupled_diloco.storage import objects
from decoupled_diloco.telemetry.journal import Journal
from decoupled_diloco.values.urls import Url
from learner_client.config.command_line import split_command
from learner_client.config.settings import EvaluatorSettings
from learner_client.core.leadership import Move
from learner_client.evaluator import Evaluator, PublishedCopy
from learner_client.launcher.environment import setting_variables
from learner_client.published.export import upload_model
from learner_client.train.device import claim_device
from learner_client.train.evaluate import EvaluationResult, evaluate
from learner_client.train.export import export_trained
from learner_client.train.exporter import run_exporter
from learner_client.train.setup import Setup, setup_of
from learner_client.train.stopping import StopRequest
from learner_client.transport.run_info import wait_for_settings

logger = logging.getLogger(__name__)

_JOIN_TIMEOUT_S = 300.0
_CPU_BUDGET = 10**12
"""Parameters times tokens of one evaluation: about a minute of one core.

A longer one would delay the export beyond the time that ``diloco run`` waits for it.
"""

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


class Measurements:
    """Measures the shipped trainer's model on held-out data, and exports it.

    Args:
        setup: the run.
        settings: settings of this process.
        metrics: receives one line per evaluation.

    Attributes:
        model: as it was built, until an `Evaluator` loads a published copy into it.
    """

    def __init__(self, setup: Setup, settings: EvaluatorSettings, metrics: Journal) -> None:
        self._setup = setup
        self._settings = settings
        self._metrics = metrics
        device = claim_device(settings.device)
        self.model = setup.build_model().to(device)
        self._max_tokens = settings.max_tokens
        on_cpu = device.type == "cpu"
        if (
            setup.trainer.architecture
            and on_cpu
            and self._max_tokens == EvaluatorSettings().max_tokens
        ):
            num_parameters = sum(x.numel() for x in self.model.parameters())
            self._max_tokens = min(self._max_tokens, _CPU_BUDGET // num_parameters)
        self._first: EvaluationResult | None = None
        self._last: EvaluationResult | None = None

    def measure(self, copy: PublishedCopy) -> None:
        """Evaluates the model, which holds this copy."""
        self._last = self._evaluate()
        self._first = self._first or self._last
        self._record(copy, self._last)

    def measure_seed(self, later: PublishedCopy, *, known: bool) -> None:
        """Evaluates the initial model, for an evaluator that connected after global step 0.

        The model is still as built, and every process of a run builds the same one.

        Args:
            later: the first copy, which is not loaded yet.
            known: True if an earlier evaluator process has already recorded the result.
        """
        assert self._last is None, "the model is as it was built"
        self._first = self._evaluate()
        if not known:
            self._record(dataclasses.replace(later, global_step=0, num_tokens=0), self._first)

    def _evaluate(self) -> EvaluationResult:
        return evaluate(
            self.model,
            self._setup.corpus.held_out,
            sequence_length=self._setup.trainer.sequence_length,
            max_tokens=self._max_tokens,
        )

    def _record(self, copy: PublishedCopy, result: EvaluationResult) -> None:
        global_step = copy.global_step
        values = {"loss": result.loss}
        if result.accuracy is not None:
            values["accuracy"] = result.accuracy
        self._metrics.write(
            "evaluation", global_step=global_step, num_tokens=result.num_tokens, **values
        )
        try:
            copy.record(values)
        except DilocoError as error:  # The export matters more than the curve.
            logger.warning("the run's curves lack global step %d: %s", global_step, error)
        what = "text" if result.accuracy is None else f"images, accuracy {result.accuracy:.1%}"
        logger.info(
            "global step %d: %.4f nats per token on held-out %s", global_step, result.loss, what
        )

    def moved(self, move: Move) -> None:
        """Records a switch to another synchronizer."""
        self._metrics.write("moved", **dataclasses.asdict(move))

    def export(self, global_step: int) -> None:
        """Writes the model that was measured last."""
        assert self._first is not None, "measured"
        assert self._last is not None, "measured"
        folder = self._settings.run_dir / "model"
        export_trained(
            self.model,
            folder,
            tokenizer=self._setup.corpus.tokenizer(),
            metadata={
                "run_id": self._setup.run.run_id,
                "global_step": global_step,
                "evaluation_loss_before": self._first.loss,
                "evaluation_loss_after": self._last.loss,
                "corpus_hash": self._setup.corpus.info.hash,
            },
        )
        self._metrics.write("export", global_step=global_step, folder=str(folder))
        logger.info("the model is in %s", folder)
        if isinstance(url := self._settings.upload_to, Url):
            upload_model(folder, url)
            logger.info("the model is also in %s", url)


def _run(
    measurements: Measurements, settings: EvaluatorSettings, stop: StopRequest, *, seed_known: bool
) -> int:
    stop.defer_exit()
    last: PublishedCopy | None = None
    with Evaluator(
        measurements.model,
        address=settings.address,
        security=settings.security(),
        every=settings.every,
        scratch=settings.run_dir,
        stop=stop,
        on_move=measurements.moved,
    ) as evaluator:
        if (first := evaluator.peek()) is not None and first.global_step > 0:
            measurements.measure_seed(first, known=seed_known)
        for last in evaluator:
            measurements.measure(last)
            if settings.once:
                break
    if last is None:
        return EXIT_TERMINATED
    measurements.export(last.global_step)
    return EXIT_OK if settings.once or last.is_final else EXIT_TERMINATED


def run_evaluator(settings: EvaluatorSettings, stop: StopRequest) -> int:
    """Runs the evaluator until the run is complete, or until it is asked to stop.

    In both cases it exports the newest published copy. With ``once``, it exports the first copy
    that it receives. A user's own model is evaluated only by ``evaluate_command``.
    Returns the exit code.

    Raises:
        DilocoError: watching or exporting failed.
    """
    if isinstance(settings.upload_to, Url):
        objects.check_writable(settings.upload_to)
    # A one-off export may run beside the evaluator, and each journal needs a single writer.
    name = "export" if settings.once else "evaluator"
    path = settings.run_dir / "metrics" / f"{name}.jsonl"
    seed_known = path.exists() and '"kind": "evaluation"' in path.read_text(errors="replace")
    metrics = Journal(path)
    try:
        metrics.write("start", pid=os.getpid())
        run = wait_for_settings(
            settings.address, timeout_s=_JOIN_TIMEOUT_S, security=settings.security()
        )
        if settings.evaluate_command.strip() and not settings.once:
            stop.defer_exit()
            return run_beside(settings, stop, lambda: run_exporter(settings, stop, metrics))
        if run.trainer_json:
            measurements = Measurements(setup_of(run, settings.run_dir / "data"), settings, metrics)
            try:
                return _run(measurements, settings, stop, seed_known=seed_known)
            except DilocoError as error:
                # A user's script may have seeded a run that was prepared for the shipped trainer.
                if error.reason is not Reason.LAYOUT_MISMATCH:
                    raise
        return run_exporter(settings, stop, metrics)
    finally:
        metrics.close()
