"""Judges the status of a leader before release 0.8.0, which sends no verdict of its own.

Such a status does not say when the last round was published, so the waits have to stand in.
"""

from __future__ import annotations

from collections import Counter
from typing import Final

from decoupled_diloco.v1.admin_pb2 import GetStatusResponse, LearnerStatus, RunHealth

_HARMLESS_STATES: Final = ("live", "joined", "left", "drained")
_HARMLESS_WAITS: Final = ("pace", "in_flight", "earlier_round", "snapshot", "startup")
_PATIENCE_S: Final = 10.0
_USUAL_ROUNDS: Final = 4


def health_of(status: GetStatusResponse, *, has_standby: bool) -> RunHealth | None:
    """Returns a synchronizer's verdict, or derives one. None for an older standby."""
    if status.HasField("health"):
        return status.health
    if status.role not in ("", "leading"):
        return None
    states = Counter(map(_state_of, status.learners))
    live = f"{states['live']} of {states.total()} learners live"
    if status.state in ("draining", "complete"):
        return RunHealth(state="idle", message=live)
    blocks = _blocks(status)
    faults = [f"{count} {x}" for x, count in states.items() if x not in _HARMLESS_STATES] + blocks
    is_running = status.state == "running"
    if is_running and has_standby and not any(x.in_sync for x in status.replication.replicas):
        faults.append("no standby in sync")
    if reasons := sorted({x.reason for x in status.warnings if not x.resolved}):
        faults.append(f"warnings: {', '.join(reasons)}")
    if faults:
        state = "stalled" if blocks else "degraded"
        return RunHealth(state=state, message=", ".join([live, *faults]))
    if is_running and states["live"] and status.totals.rounds:
        return RunHealth(state="healthy", message=f"{live}, no open warning")
    return RunHealth(state="starting", message=live if states else "no learner has joined yet")


def _state_of(learner: LearnerStatus) -> str:
    if learner.stalled_seconds:
        return "stalled"
    return "quarantine" if learner.quarantine and learner.state == "live" else learner.state


def _blocks(status: GetStatusResponse) -> list[str]:
    """Describes whatever keeps rounds from being published."""
    pace = status.pace
    patience_s = max(_PATIENCE_S, _USUAL_ROUNDS * (pace.step_seconds + pace.sync_seconds))
    waits = {
        x.reason
        for x in status.waits
        if x.seconds > patience_s and (x.subject.startswith("round") or x.reason == "store_lost")
    }
    blocks = [f"merging waits for {x}" for x in sorted(waits) if x not in _HARMLESS_WAITS]
    if status.state == "running":
        blocks += [f"shard {i} is down" for i, x in enumerate(status.shards) if not x.connected]
    return blocks
