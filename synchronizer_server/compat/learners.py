"""Recognizes learners of earlier releases, and tells their operators what they lack.

The core receives their messages unconverted, because that is how tapes record them:

- Release 0.1.0 pushes whole payloads even if there are shards, and sends no ``PushPreparing``.
  It stops for ``CONFIG_CONFLICT``, but retries after a reason that it does not know.
- Before 0.3.0, a learner sends neither signals nor the length of its pause. After SIGTERM, it
  leaves with the reason of a script that has ended.
- Before 0.7.0, it knows only the unnamed source. It states ``claims`` instead of ``sources``, and
  asks for data without wishes.
- Before 0.8.0, it shuffles a source by its name, length and seed alone.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any

from grpc.aio import ServicerContext

from decoupled_diloco.errors import DilocoError, Reason
from decoupled_diloco.v1.admin_pb2 import GetRunRequest
from decoupled_diloco.values.data_sources import (
    BY_LENGTH,
    UNNAMED,
    DataSource,
    describe_source,
    is_nameless,
)


def check_default_suffices(unnamed: DataSource, names: Iterable[str]) -> None:
    """Raises PROTOCOL_MISMATCH unless a learner can train on the unnamed source alone.

    It can if the other ``names`` are only those of nameless data with other lengths. One site with
    a wrong copy of the data then keeps no other site out of the run.
    """
    same_data = f"{BY_LENGTH}{unnamed.length}"
    needed = (
        name
        for name in names
        if name != UNNAMED and (name == same_data or not (unnamed.length and is_nameless(name)))
    )
    if (name := next(needed, None)) is None:
        return
    origin = " (a further or very long data set gets such a name)"
    raise DilocoError(
        Reason.PROTOCOL_MISMATCH,
        "this run has named data sources, which the learner's release cannot read, such as "
        f"{name!r}{origin if name.startswith(BY_LENGTH) else ''}; upgrade the learner to 0.7.0 "
        "or later",
    )


def check_plain_orders(recorded: Iterable[DataSource]) -> None:
    """Raises PROTOCOL_MISMATCH if a learner without ``knows_orders`` would misread a source."""
    for source in recorded:
        if not source.has_plain_order:
            raise DilocoError(
                Reason.PROTOCOL_MISMATCH,
                f"the learner's release does not know the order of {describe_source(source.name)}, "
                "which has grown or is shuffled by blocks; upgrade the learner to 0.8.0 or later",
            )


def waiting_learner(request: GetRunRequest, context: ServicerContext[Any, Any]) -> str:
    """Names the learner that sent this probe while it waits for a leader; empty for other callers.

    Before release 0.8.0, a probe does not say who sent it, so each host counts as one learner.
    """
    if request.HasField("waiting_learner_id"):
        return request.waiting_learner_id
    return context.peer().rpartition(":")[0]


def second_source_error(source: DataSource, run_length: int, older_id: str) -> DilocoError:
    """Returns the refusal of further nameless data, while a learner knows only the first."""
    problem = f"data of {source.length} samples needs a source of its own"
    remedy = f"serve a new run with data_length = {source.length}"
    if run_length not in (0, source.length):
        problem = f"the run leases {run_length} samples, the data has {source.length}"
        remedy = "give every learner the same data set"
    return DilocoError(
        Reason.CONFIG_CONFLICT,
        f"{problem}, and the release of {older_id} cannot read a second source; {remedy}, or "
        "upgrade all learners to 0.7.0 or later first",
    )
