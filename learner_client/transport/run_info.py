"""Fetches a run's settings without joining it, for example to build the model."""

import asyncio
import logging
import os
import socket
from collections.abc import Sequence
from functools import partial

from decoupled_diloco.errors import DilocoError, Reason
from decoupled_diloco.rpc.settings_proto import settings_from_proto
from decoupled_diloco.rpc.tensor_lists import unpacked
from decoupled_diloco.rpc.wire import run_request
from decoupled_diloco.security.credentials import Security
from decoupled_diloco.settings import RunSettings
from decoupled_diloco.v1 import admin_pb2
from learner_client.config.environment import read_environment
from learner_client.core.retry import Backoff
from learner_client.transport.grpc import Transport
from learner_client.transport.leaders import LeaderSearch

_LOG = logging.getLogger(__name__)


async def describe_run(transport: Transport) -> admin_pb2.GetRunResponse:
    """Returns the description of a run, with the lists of tensors that an observer needs."""
    request = run_request()
    request.lists_unshared = True
    return unpacked(await transport.get_run(request))


def wait_for_settings(
    address: str | Sequence[str] = "",
    *,
    timeout_s: float | None = 300.0,
    security: Security | None = None,
) -> RunSettings:
    """Returns a run's settings, retrying until a leader responds. Do not call it in an event loop.

    Args:
        address: ``host:port`` of the synchronizer, or several as a sequence or separated by commas.
            Defaults to ``DILOCO_ADDRESS``.
        timeout_s: seconds to keep trying. They begin anew whenever a synchronizer has loaded more
            of its store. None waits forever.
        security: TLS and authentication settings. Defaults to the ``DILOCO_*`` variables.

    Raises:
        DilocoError: a permanent error, or the last error once ``timeout_s`` has passed.
    """
    defaults = read_environment(os.environ)
    address = address or defaults.required("address")
    # A standby replaces an unreachable leader only for callers that it can count.
    caller = defaults.learner_id or f"{os.getpid()}@{socket.gethostname()}"
    security = security or defaults.security()
    search = LeaderSearch(address, name="settings", learner_id=caller, security=security)
    return asyncio.run(_wait(search, timeout_s))


async def _wait(search: LeaderSearch, timeout_s: float | None) -> RunSettings:
    address = ",".join(search.leadership.addresses)
    backoff = Backoff()
    last = None
    try:
        async with asyncio.timeout(timeout_s) as deadline:
            search.loads.on_advance = partial(_extend, deadline, timeout_s)
            while True:
                try:
                    return settings_from_proto((await search.find()).settings)
                except DilocoError as error:
                    if not error.entry.retry:
                        raise
                    if last is None or last.reason is not error.reason:
                        _LOG.info("waiting for the synchronizer at %s: %s", address, error)
                    last = error
                await search.back_off(backoff)
    except TimeoutError:
        raise last or DilocoError(
            Reason.UNAVAILABLE, f"{address} did not answer within {timeout_s} s"
        ) from None
    finally:
        await search.transport.aclose()


def _extend(deadline: asyncio.Timeout, timeout_s: float | None) -> None:
    if timeout_s is not None and not deadline.expired():
        deadline.reschedule(asyncio.get_running_loop().time() + timeout_s)
