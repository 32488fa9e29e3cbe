"""Formats status values for display."""

from __future__ import annotations

from decoupled_diloco.config.spellings import DAY_S
from decoupled_diloco.v1 import admin_pb2


def duration(seconds: float) -> str:
    """Formats a duration, as in ``45 s``, ``1:02:03`` or ``12.5 days``."""
    if seconds < 60.0:
        return f"{seconds:.0f} s"
    if seconds >= 2 * DAY_S:
        return f"{seconds / DAY_S:.1f} days"
    minutes, rest = divmod(round(seconds), 60)
    hours, minutes = divmod(minutes, 60)
    return f"{hours}:{minutes:02}:{rest:02}" if hours else f"{minutes}:{rest:02}"


def wait_text(wait: admin_pb2.Wait) -> str:
    """Describes a wait: its subject, duration and reason."""
    detail = f": {wait.detail}" if wait.detail else ""
    return f"{wait.subject} has waited {duration(wait.seconds)}, {wait.reason}{detail}"
