"""Recognizes learners of earlier releases, and tells their operators what they lack.

The core takes their messages as they are, because tapes record them so:

- Release 0.1.0 pushes whole payloads even if there are shards, and sends no ``PushPreparing``.
  It stops for ``CONFIG_CONFLICT``, but retries after a reason that it does not know.
- Before 0.3.0, a learner sends neither signals nor the length of its pause. After SIGTERM, it
  leaves with the reason of a script that has ended.
- Before 0.7.0, it knows only the unnamed source. It states ``claims`` instead of ``sources``, and
  asks for data without wishes.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any

from grpc.aio import ServicerContext

from decoupled_diloco.errors import DilocoError, Reason
from decoupled_diloco.settings import RunSettings
from decoupled_diloco.v1.admin_pb2 import GetRunRequest
from decoupled_diloco.v1.synchronizer_pb2 import JoinRequest
from decoupled_diloco.values.data_sources import BY_LENGTH


def release_of(request: JoinRequest) -> str:
    """Returns a learner's release. One before 0.6.0 shows it only by the fields that it knows."""
    if request.release:
        return request.release
    if request.follows_tokens:
        return "0.5.0"
    return "0.2.0-0.4.0" if request.newest_protocol_version else "0.1.0"


def schedule_warning(request: JoinRequest, settings: RunSettings) -> str:
    """Returns a warning if the run has a token budget that the learner cannot follow."""
    if request.follows_tokens or not settings.total_tokens:
        return ""
    return (
        "its release does not know total_tokens. It trains and stops with the others, but "
        "its learning rate does not follow the tokens; upgrade it to 0.5.0 or later"
    )


def named_sources_error(names: Iterable[str]) -> DilocoError:
    """Returns the refusal of a learner that knows only the unnamed one among these sources."""
    name = next(filter(None, names))
    origin = " (a further or very long data set gets such a name)"
    return DilocoError(
        Reason.PROTOCOL_MISMATCH,
        "this run has named data sources, which the learner's release cannot read, such as "
        f"{name!r}{origin if name.startswith(BY_LENGTH) else ''}; upgrade the learner to 0.7.0 "
        "or later",
    )


def waiting_learner(request: GetRunRequest, context: ServicerContext[Any, Any]) -> str:
    """Names the learner that sent this probe while it waits for a leader; empty for other callers.

    Before release 0.8.0, a probe does not say who sent it, so each host counts as one learner.
    """
    if request.HasField("waiting_learner_id"):
        return request.waiting_learner_id
    return context.peer().rpartition(":")[0]
