"""The evaluator, which measures a run's published model and exports it at the end."""

import asyncio
import dataclasses
import logging
import os
import subprocess
import threading
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from functools import partial
from typing import Final

import torch

from decoupled_diloco import presence
from decoupled_diloco.config.fields import settings_of
from decoupled_diloco.errors import EXIT_OK, EXIT_TERMINATED, DilocoError, Reason
from decoupled_diloco.security.settings import SecuritySettings
from decoupled_diloco.storage import objects
from decoupled_diloco.telemetry.journal import Journal
from decoupled_diloco.values.urls import Url
from learner_client.config.addresses import read_addresses
from learner_client.config.settings import EvaluatorSettings
from learner_client.core.retry import is_fatal
from learner_client.evaluator import Evaluator, PublishedCopy
from learner_client.launcher.environment import setting_variables, start_command
from learner_client.published.export import write_export
from learner_client.published.served import download
from learner_client.published.sources import TIMEOUT_S
from learner_client.train.device import claim_device
from learner_client.train.evaluate import EvaluationResult, evaluate
from learner_client.train.export import export_model, upload_model
from learner_client.train.model import Model
from learner_client.train.setup import Setup, setup_of
from learner_client.train.stopping import StopRequest
from learner_client.transport.grpc import GrpcTransport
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

_STATUS_EVERY_S: Final = 1.0
_LAST_BUFFERS_S: Final = 60.0
"""Longest wait for a learner to leave a complete run. It offers the final buffers before that."""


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
    names = ("address", "every", "run_dir", *(x.name for x in settings_of(SecuritySettings)))
    values = {name: x for name in names if (x := getattr(settings, name))}
    variables = {**os.environ, **setting_variables(values)}
    start = partial(start_command, "evaluate_command", settings.evaluate_command, variables)
    run_ended = threading.Event()
    with ThreadPoolExecutor(1) as pool:
        running = pool.submit(_supervise, start(), start, stop, run_ended)
        try:
            exit_code = export()
        except BaseException:
            stop.set()
            raise
        finally:
            run_ended.set()
        running.result()
    return exit_code


def _supervise(
    process: subprocess.Popen[bytes],
    start: Callable[[], subprocess.Popen[bytes]],
    stop: threading.Event,
    run_ended: threading.Event,
) -> None:
    pause_s = _FIRST_PAUSE_S
    is_last_try = False
    while True:
        while process.poll() is None and not stop.wait(_POLL_S):
            pass
        process.terminate()  # It does nothing to one that has ended.
        if (code := process.wait()) == EXIT_OK or stop.is_set():
            return
        if is_last_try:
            raise DilocoError(
                Reason.COMMAND_FAILED,
                f"the model is exported, but evaluate_command ended with exit code {code}; "
                "its output above has the cause",
            )
        logger.error("evaluate_command ended with exit code %d; it starts again", code)
        is_last_try = run_ended.wait(pause_s)
        pause_s = min(2 * pause_s, _LONGEST_PAUSE_S)
        if stop.is_set():
            return
        process = start()


def _evaluate_and_export(
    setup: Setup,
    settings: EvaluatorSettings,
    stop: StopRequest,
    metrics: Journal,
    *,
    seed_known: bool,
) -> int:
    """Measures the shipped trainer's model on held-out data, and exports the last copy.

    With ``seed_known``, an earlier evaluator process has recorded the initial model's result.
    """
    device = claim_device(settings.device)
    model = setup.build_model().to(device)
    measure = _measurer(model, setup, settings.max_tokens, device)
    losses = []
    stop.defer_exit()
    last: PublishedCopy | None = None
    with Evaluator(
        model,
        address=settings.address,
        security=settings.security(),
        every=settings.every,
        scratch=settings.run_dir,
        stop=stop,
        on_move=lambda move: metrics.write("moved", **dataclasses.asdict(move)),
    ) as evaluator:
        if (first := evaluator.peek()) is not None and first.global_step > 0:
            # No copy is loaded yet, and every process of a run builds the same initial model.
            losses.append((initial := measure()).loss)
            if not seed_known:
                _record(dataclasses.replace(first, global_step=0, num_tokens=0), initial, metrics)
        for last in evaluator:
            losses.append((result := measure()).loss)
            _record(last, result, metrics)
            if settings.once:
                break
    if last is None:
        return EXIT_TERMINATED
    metadata = {
        "run_id": setup.run.run_id,
        "global_step": last.global_step,
        "evaluation_loss_before": losses[0],
        "evaluation_loss_after": losses[-1],
        "corpus_hash": setup.corpus.info.hash,
    }
    folder = settings.run_dir / "model"
    export_model(model, folder, tokenizer=setup.corpus.tokenizer(), metadata=metadata)
    metrics.write("export", global_step=last.global_step, folder=str(folder))
    logger.info("the model is in %s", folder)
    if isinstance(url := settings.upload_to, Url):
        upload_model(folder, url)
        logger.info("the model is also in %s", url)
    return EXIT_OK if settings.once or last.is_final else EXIT_TERMINATED


def _measurer(
    model: Model, setup: Setup, max_tokens: int, device: torch.device
) -> Callable[[], EvaluationResult]:
    is_default = max_tokens == EvaluatorSettings().max_tokens
    if setup.trainer.architecture and device.type == "cpu" and is_default:
        num_parameters = sum(parameter.numel() for parameter in model.parameters())
        max_tokens = min(max_tokens, _CPU_BUDGET // num_parameters)
    length = setup.trainer.sequence_length
    held_out = setup.corpus.held_out
    return partial(evaluate, model, held_out, sequence_length=length, max_tokens=max_tokens)


def _record(copy: PublishedCopy, result: EvaluationResult, metrics: Journal) -> None:
    """Adds a result to the journal, the run's curves and the log."""
    step = copy.global_step
    values = {"loss": result.loss}
    if result.accuracy is not None:
        values["accuracy"] = result.accuracy
    metrics.write("evaluation", global_step=step, num_tokens=result.num_tokens, **values)
    try:
        copy.record(values)
    except DilocoError as error:  # The export matters more than the curve.
        logger.warning("the run's curves lack global step %d: %s", step, error)
    what = "text" if result.accuracy is None else f"images, accuracy {result.accuracy:.1%}"
    logger.info("global step %d: %.4f nats per token on held-out %s", step, result.loss, what)


def run_exporter(settings: EvaluatorSettings, stop: StopRequest, metrics: Journal) -> int:
    """Exports the published model once the run is complete or this process is asked to stop.

    This is for a user's own model, which the evaluator cannot measure. With ``once``, it exports at
    once. Returns the exit code.

    Raises:
        DilocoError: a permanent refusal, or the export failed.
    """
    if not settings.evaluate_command.strip():
        logger.info("the learners train a model of their own, which this process only exports")
    stop.defer_exit()
    is_done = settings.once or asyncio.run(_wait_for_end(settings, stop))
    try:
        model = download(settings.address, settings.security(), TIMEOUT_S, settings.run_dir)
    except DilocoError as error:
        if is_done or is_fatal(error):
            raise
        logger.warning("stopping without an export: %s", error)
        return EXIT_TERMINATED
    folder = settings.run_dir / "model"
    write_export(model, folder)
    metrics.write("export", global_step=model.global_step, folder=str(folder))
    logger.info("the model of global step %d is in %s", model.global_step, folder)
    if settings.upload_to is not None:
        write_export(model, settings.upload_to)
        logger.info("the model is also in %s", settings.upload_to)
    return EXIT_OK if is_done else EXIT_TERMINATED


async def _wait_for_end(settings: EvaluatorSettings, stop: StopRequest) -> bool:
    """Returns True when the run is complete, or False on a stop request."""
    security = settings.security()
    transports = [GrpcTransport(x, security) for x in read_addresses(settings.address)]
    give_up = None
    try:
        while not stop.is_set():
            calls = (transport.get_status() for transport in transports)
            for status in await asyncio.gather(*calls, return_exceptions=True):
                if isinstance(status, BaseException):
                    if not isinstance(status, DilocoError) or is_fatal(status):
                        raise status
                elif status.role in {"", "leading"} and status.state == "complete":
                    give_up = give_up or time.monotonic() + _LAST_BUFFERS_S
                    is_training = any(x.state in {"joined", "live"} for x in status.learners)
                    if not is_training or time.monotonic() >= give_up:
                        return True
            await asyncio.sleep(_STATUS_EVERY_S)
        return False
    finally:
        for transport in transports:
            await transport.aclose()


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
    seed_known = presence.exists(path) and b'"kind": "evaluation"' in path.read_bytes()
    with closing(Journal(path)) as metrics:
        metrics.write("start", pid=os.getpid())
        run = wait_for_settings(
            settings.address, timeout_s=_JOIN_TIMEOUT_S, security=settings.security()
        )
        if settings.evaluate_command.strip() and not settings.once:
            stop.defer_exit()
            return run_beside(settings, stop, lambda: run_exporter(settings, stop, metrics))
        if run.trainer_json:
            setup = setup_of(run, settings.run_dir / "data")
            try:
                return _evaluate_and_export(setup, settings, stop, metrics, seed_known=seed_known)
            except DilocoError as error:
                # A user's script may have seeded a run that was prepared for the shipped trainer.
                if error.reason is not Reason.LAYOUT_MISMATCH:
                    raise
        return run_exporter(settings, stop, metrics)
