"""Completes the tapes of earlier releases for a replay."""

from __future__ import annotations

from decoupled_diloco.v1.tape_pb2 import TapeInput
from synchronizer_server.core.events import Event, LayoutFixed
from synchronizer_server.core.state import CoreState


def unrecorded_events(state: CoreState, upcoming: TapeInput) -> list[Event]:
    """Returns the events that a tape up to release 0.4.0 lacks before an input."""
    if upcoming.num_fragments == state.num_fragments:
        return []
    return [LayoutFixed(num_fragments=upcoming.num_fragments, strategy=state.settings.strategy)]
