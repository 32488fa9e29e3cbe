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


def loss_text(value: float) -> str:
    """Formats a loss, as in ``2.345``, ``3e-07`` or ``1.25e+12``."""
    return f"{value:.3f}" if 0.01 <= abs(value) < 1e5 else f"{value:.3g}"


def wait_text(wait: admin_pb2.Wait) -> str:
    """Describes a wait: its subject, duration and reason."""
    if wait.subject == "seed" and wait.reason in ("learners", "seeder"):
        return f"starting: {wait.detail} ({duration(wait.seconds)})"
    detail = f": {wait.detail}" if wait.detail else ""
    return f"{wait.subject} has waited {duration(wait.seconds)}, {wait.reason}{detail}"
