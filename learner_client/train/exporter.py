"""The evaluator's job in a run of a user's own model, which it can export but not evaluate."""

import asyncio
import logging
import time
from typing import Final

from decoupled_diloco.errors import EXIT_OK, EXIT_TERMINATED, DilocoError
from decoupled_diloco.telemetry.journal import Journal
from decoupled_diloco.v1 import admin_pb2
from learner_client.config.addresses import read_addresses
from learner_client.config.settings import EvaluatorSettings
from learner_client.core.retry import is_fatal
from learner_client.published.export import write_export
from learner_client.published.served import download
from learner_client.published.sources import TIMEOUT_S
from learner_client.train.stopping import StopRequest
from learner_client.transport.grpc import GrpcTransport

logger = logging.getLogger(__name__)

_POLL_S: Final = 1.0
_LAST_BUFFERS_S: Final = 60.0
"""Longest wait for a learner to leave a complete run. It offers the final buffers before that."""


def run_exporter(settings: EvaluatorSettings, stop: StopRequest, metrics: Journal) -> int:
    """Exports the published model once the run is complete or this process is asked to stop.

    With ``once``, it exports at once. Returns the exit code.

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
            for status in await asyncio.gather(*map(_status, transports)):
                if status is not None and status.state == "complete":
                    give_up = give_up or time.monotonic() + _LAST_BUFFERS_S
                    is_training = any(x.state in {"joined", "live"} for x in status.learners)
                    if not is_training or time.monotonic() >= give_up:
                        return True
            await asyncio.sleep(_POLL_S)
        return False
    finally:
        for transport in transports:
            await transport.aclose()


async def _status(transport: GrpcTransport) -> admin_pb2.GetStatusResponse | None:
    """Returns the status of a leader; None for a standby or an unreachable synchronizer."""
    try:
        status = await transport.get_status()
    except DilocoError as error:
        if is_fatal(error):
            raise
        return None
    return status if status.role in {"", "leading"} else None
