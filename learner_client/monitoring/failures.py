"""Tells the hub why a learner's process has failed, because its log may vanish with its pod."""

import logging
import os
import re
import time
from collections.abc import Mapping, Sequence
from contextlib import suppress
from typing import Final

import grpc

from decoupled_diloco.errors import (
    EXIT_RETRY,
    EXIT_TERMINATED,
    EXIT_TOLD_TO_LEAVE,
    PERMANENT_EXIT_CODES,
    DilocoError,
    Reason,
)
from decoupled_diloco.rpc.channel import open_blocking_channel
from decoupled_diloco.security.credentials import Security
from decoupled_diloco.text import MAX_OUTPUT_CHARS, without_credentials
from decoupled_diloco.v1 import synchronizer_pb2 as pb
from decoupled_diloco.v1.synchronizer_pb2_grpc import SynchronizerServiceStub
from learner_client.config.settings import LearnerSettings

logger = logging.getLogger(__name__)

_DEADLINE_S: Final = 3.0
_RETRY_S: Final = 0.5
_PATIENCE_S: Final = 25.0
"""Less than the 30 s in which Kubernetes expects a pod to stop."""
_MAX_CAUSE_CHARS: Final = 500
_MAX_LINES: Final = 15
_SECRET_NAME: Final = (
    "token(?![a-z])|secret|pass(?:word|wd)|[_-]key|credentials?|authorization|bearer"
)
_NAMED_SECRET: Final = re.compile(
    rf"((?:{_SECRET_NAME})['\"]?[=: ]+['\"]?(?:bearer |basic )?)[^\s'\"]{{6,}}", re.IGNORECASE
)
_RANDOM_WORD: Final = re.compile(
    r"-----BEGIN [^-]*KEY-----[^-]*"
    r"|\b(?:hf_|gh[pos]_|sk-|AKIA)[\w-]{16,}"
    r"|(?<![\w+-])(?=[\w+-]*\d[a-zA-Z]+\d)[\w+-]{20,}"
)


def tell_hub(
    settings: LearnerSettings, exit_code: int, cause: str, output: Sequence[str] = ()
) -> None:
    """Reports the end of a learner's process with one of our exit codes, if that is a failure."""
    is_local = settings.address == LearnerSettings().address  # Its log is at hand.
    if is_local or exit_code in {EXIT_RETRY, EXIT_TERMINATED, EXIT_TOLD_TO_LEAVE}:
        return
    # A pod may fail before the hub of the same installation leads, and never run again.
    is_last_chance = exit_code in PERMANENT_EXIT_CODES and "KUBERNETES_SERVICE_HOST" in os.environ
    patience_s = _PATIENCE_S if is_last_chance else 0.0
    with suppress(DilocoError):  # The failure may be that of the certificate.
        report_failure(
            settings.address,
            settings.security(),
            settings.learner_id,
            cause,
            output,
            patience_s=patience_s,
        )


def report_failure(
    address: str,
    security: Security,
    learner_id: str,
    cause: str,
    output: Sequence[str],
    *,
    patience_s: float = 0.0,
) -> None:
    """Gives the leader a warning with the end of the output. It never raises.

    Args:
        address: comma-separated host:port of the synchronizers. It waits 3 s for each at most.
        security: the learner's own credentials.
        learner_id: the learner, which need not have joined.
        cause: one line on how it ended.
        output: the last lines that it printed.
        patience_s: how long it tries again while no leader takes the warning.
    """
    cause = " ".join(without_secrets(cause, os.environ).split())[:_MAX_CAUSE_CHARS]
    lines = without_secrets("\n".join(output), os.environ).splitlines()[-_MAX_LINES:]
    message = f"{cause}\n" + "\n".join(lines)[-MAX_OUTPUT_CHARS:]
    warning = pb.LearnerWarning(reason=Reason.LEARNER_FAILED, message=message)
    request = pb.LeaveRequest(learner_id=learner_id, warnings=[warning])
    deadline = time.monotonic() + patience_s
    while not any(_deliver(request, x.strip(), security) for x in address.split(",")):
        if time.monotonic() >= deadline:
            logger.debug("no leader has taken the notice of the failure")
            return
        time.sleep(_RETRY_S)


def _deliver(request: pb.LeaveRequest, address: str, security: Security) -> bool:
    try:
        with open_blocking_channel(address, "status", security) as channel:
            SynchronizerServiceStub(channel).Leave(request, timeout=_DEADLINE_S)
    except grpc.RpcError, DilocoError:
        return False
    return True


def without_secrets(text: str, environ: Mapping[str, str]) -> str:
    """Hides what may be a secret, since everybody who may read the status sees the text.

    A secret's variable may have any name, so every long value is replaced that is no path.
    """
    text = _NAMED_SECRET.sub(r"\1***", without_credentials(text))
    for name, value in sorted(environ.items(), key=lambda x: -len(x[1])):
        least = 4 if re.search(_SECRET_NAME, name, re.IGNORECASE) else 16
        if len(value) >= least and not os.path.exists(value):
            text = text.replace(value, f"${name}")
    return _RANDOM_WORD.sub("***", text).encode(errors="replace").decode()
