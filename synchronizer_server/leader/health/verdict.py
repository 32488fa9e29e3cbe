"""Gathers what the leader knows about its health, and has it judged."""

from collections.abc import Sequence
from statistics import median_low

from decoupled_diloco.v1 import admin_pb2 as pb
from synchronizer_server.core.health.verdict import Observed, Verdict, judge_leader
from synchronizer_server.core.health.writes import describe_hang, write_limit_s
from synchronizer_server.core.waits import Waiting
from synchronizer_server.leader.engine import Engine


def judge_engine(engine: Engine, waits: Sequence[Waiting], now: float) -> Verdict:
    """Returns the verdict on the run that an engine leads, given its core's waits."""
    state = engine.core.state
    timings = engine.timings
    replicas = engine.deps.replicas
    stalls = engine.health.stalls
    lacks_lease_store = replicas is not None and not replicas.leadership.lease_store_answers
    seen = Observed(
        now=now,
        began_at=engine.started_at,
        published_at=timings.published_at,
        # Unlike a mean, the median does not grow with the rounds that an outage has held.
        usual_sync_s=median_low(timings.recent_syncs_s or [0.0]),
        waits=waits,
        store_failure=str(timings.store_failure or ""),
        store_hang=_describe_hanging_commit(engine, now) or engine.deps.store_hang(),
        stalled={x.learner_id for x in state.roster.live() if stalls.stalled_s(x.learner_id, now)},
        warnings=engine.deps.warnings.open_reasons(),
        failures=engine.deps.warnings.failures(),
        lacks_standby=replicas is not None and not replicas.core.members,
        lacks_redis=lacks_lease_store or timings.membership_failure is not None,
        has_ended=engine.closed,
    )
    return judge_leader(state, seen)


def _describe_hanging_commit(engine: Engine, now: float) -> str:
    """Describes a round or a seed whose write to the store hangs; empty if none does."""
    if (since := engine.timings.writing_since) is None:
        return ""
    return describe_hang(now - since, leader_write_limit_s(engine))


def leader_write_limit_s(engine: Engine) -> float:
    """Returns the time after which a write to the leader's store hangs, in seconds."""
    layout = engine.layout if engine.deps.shards is None else None
    return write_limit_s(layout, is_whole_model=not engine.core.state.seeded)


def health_to(verdict: Verdict) -> pb.RunHealth:
    """Returns a verdict as a message."""
    return pb.RunHealth(state=verdict.state, reason=verdict.reason, message=verdict.message)
