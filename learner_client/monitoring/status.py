"""A learner's own view of its status."""

from collections.abc import Mapping
from dataclasses import dataclass, field

from decoupled_diloco.errors import DilocoError, Reason
from decoupled_diloco.values.versions import Version
from learner_client.core.connection import State
from learner_client.core.sources import Choice
from learner_client.state.exchange import Exchange


@dataclass(frozen=True, slots=True, kw_only=True)
class LearnerStatus:
    """A learner's state and counters at one moment.

    Attributes:
        state: the lifecycle state.
        online: whether the synchronizer is reachable.
        reason: a stable code for why the learner is waiting or offline, or empty.
        detail: a human-readable explanation of ``reason``.
        address: address of the current synchronizer. Empty in local mode.
        term: the leader's term at the last join, or 0 before the first.
        global_step: global step of the newest applied update.
        local_step: inner steps on this learner's data shard, across restarts.
        num_updates: updates received and verified.
        num_digest_mismatches: updates rejected because their digest did not match.
        pushes: number of pushes by outcome: ``ACCEPTED`` or a reason code.
        declined: number of declined pulls by reason code.
        bytes_up: payload bytes of pushes.
        bytes_down: payload bytes of updates.
        versions: the applied version of each fragment, by index.
        state_source: where the optimizer state came from: ``snapshot``, ``checkpoint``, ``peer``,
            ``script`` or ``fresh``. Empty before the join.
        state_reason: why that source was the best.
    """

    state: State
    online: bool
    reason: str
    detail: str
    address: str
    term: int
    global_step: int
    local_step: int
    num_updates: int
    num_digest_mismatches: int
    pushes: Mapping[str, int] = field(default_factory=dict)
    declined: Mapping[str, int] = field(default_factory=dict)
    bytes_up: int
    bytes_down: int
    versions: Mapping[int, Version] = field(default_factory=dict)
    state_source: str = ""
    state_reason: str = ""


def status_of(exchange: Exchange, address: str, source: Choice | None = None) -> LearnerStatus:
    """Returns a learner's status. ``source`` is None until the inner state has one."""
    connection = exchange.connection
    counts = exchange.counts
    grant = exchange.last_grant
    return LearnerStatus(
        state=connection.state,
        online=connection.online,
        reason=connection.reason,
        detail=connection.detail,
        address=address,
        term=0 if grant is None else grant.term,
        global_step=0 if grant is None else exchange.core.global_step,
        local_step=0 if grant is None else exchange.core.local_step,
        num_updates=counts.num_updates,
        num_digest_mismatches=counts.num_digest_mismatches,
        pushes=dict(counts.pushes),
        declined=dict(counts.declined),
        bytes_up=counts.bytes_up,
        bytes_down=counts.bytes_down,
        versions={} if grant is None else exchange.core.versions,
        state_source="" if source is None else source.source.kind,
        state_reason=str(source or ""),
    )


def not_joined(exchange: Exchange, timeout_s: float | None) -> DilocoError:
    """Returns the error for a learner that did not receive the published parameters in time."""
    connection = exchange.connection
    why = f"{connection.state}"
    if connection.reason:
        why += f", {connection.reason}: {connection.detail}"
    if connection.last_failure not in why:  # each attempt to join clears the current reason
        why += f"; the last error was {connection.last_failure}"
    return DilocoError(
        Reason.UNAVAILABLE,
        f"no published parameters within {timeout_s} s: {why}; check address and synchronizer",
    )
