"""Reassembles each learner process's trace from its segments on a tape."""

from dataclasses import dataclass, field
from typing import NamedTuple

from google.protobuf.message import DecodeError

from decoupled_diloco.v1.trace_pb2 import Begin, Trace, TraceEntry


class ProcessId(NamedTuple):
    """A process of a learner."""

    learner_id: str
    process: int

    def __str__(self) -> str:
        return f"{self.learner_id} (process {self.process:x})"


@dataclass(slots=True)
class Known:
    """A trace up to its first gap.

    Attributes:
        entries: the entries, from the first.
        local_step: the entries cover everything before this step.
    """

    entries: list[TraceEntry] = field(default_factory=list)
    local_step: int = 0


def saved_trace(saved: bytes) -> Trace:
    """Returns the trace in a saved state, or an empty one (process 0) if it is unreadable."""
    try:
        return Trace.FromString(saved)
    except DecodeError:
        return Trace()


def recovery_mode(begin: Begin) -> str:
    """How a process started: ``checkpoint`` (any saved state), ``peer`` or ``params``."""
    if begin.HasField("saved"):
        return "checkpoint"
    return "peer" if begin.donor_id else "params"


def put_together(stretches: list[tuple[str, Trace]]) -> dict[ProcessId, Known]:
    """Joins (learner id, segment) pairs, which may overlap and come in any order."""
    found = []
    waiting = list(stretches)
    while waiting:
        learner_id, trace = waiting.pop()
        found.append((ProcessId(learner_id, trace.process), trace))
        begin = trace.entries[0].begin if trace.entries else Begin()
        if begin.saved:
            waiting.append((learner_id, saved_trace(begin.saved)))
        if begin.donor_trace:
            waiting.append((begin.donor_id, saved_trace(begin.donor_trace)))
    traces: dict[ProcessId, Known] = {}
    for process_id, trace in sorted(found, key=lambda x: x[1].first):
        known = traces.setdefault(process_id, Known())
        if trace.first <= len(known.entries):
            known.entries += trace.entries[len(known.entries) - trace.first :]
            known.local_step = max(known.local_step, trace.local_step)
    return traces
