"""Shows the synchronizer's verdict on the run in one line."""

from __future__ import annotations

from typing import Final

from rich.text import Text

from decoupled_diloco.v1 import admin_pb2
from diloco_fleet.view.learner_table import literal

_LOOKS: Final = {
    "healthy": ("healthy", "green"),
    "degraded": ("needs attention", "yellow"),
    "stalled": ("needs attention", "red"),
}


def render_health(health: admin_pb2.RunHealth) -> Text:
    """Returns the verdict's state and sentence, in the state's color."""
    title, style = _LOOKS.get(health.state, (health.state, ""))
    return literal(f"{title}: {health.message}", style)
