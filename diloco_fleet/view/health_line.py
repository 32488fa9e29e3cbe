"""Says in one line whether a fleet is healthy, however many learners and warnings it has."""

from __future__ import annotations

from collections import Counter
from typing import Final

from rich.text import Text

from decoupled_diloco.v1 import admin_pb2
from diloco_fleet.view.learner_table import literal, shown_state

_HARMLESS_STATES: Final = ("live", "joined", "left", "drained")
_BLOCKING_WAITS: Final = ("quorum", "replica", "lease", "persist", "store_lost", "shards")
_PATIENCE_S: Final = 10.0
_PATIENCE_STEPS: Final = 4
"""A round normally waits for the end of a step, which may take longer than `_PATIENCE_S`."""


def render_health(status: admin_pb2.GetStatusResponse, *, has_standby: bool) -> Text:
    """Returns the number of learners that train, with whatever needs the operator's attention."""
    states = Counter(map(shown_state, status.learners))
    live = f"{states['live']} of {states.total()} learners live"
    faults = [f"{count} {x}" for x, count in states.items() if x not in _HARMLESS_STATES]
    patience_s = max(_PATIENCE_S, _PATIENCE_STEPS * status.pace.step_seconds)
    waits = {x.reason for x in status.waits if x.seconds > patience_s}
    faults += [f"merging waits for {x}" for x in _BLOCKING_WAITS if x in waits]
    is_running = status.state == "running"
    if is_running:
        faults += [f"shard {i} is down" for i, x in enumerate(status.shards) if not x.connected]
    if is_running and has_standby and not any(x.in_sync for x in status.replication.replicas):
        faults.append("no standby in sync")
    if reasons := sorted({x.reason for x in status.warnings if not x.resolved}):
        faults.append(f"warnings: {', '.join(reasons)}")
    if faults:
        return literal(f"needs attention: {', '.join([live, *faults])}", "yellow")
    if is_running and states["live"]:
        return literal(f"healthy: {live}, no open warning", "green")
    return literal(live if states else "no learner has joined yet")
