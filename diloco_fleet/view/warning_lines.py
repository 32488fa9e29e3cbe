"""Describes the run's warnings for a terminal."""

from __future__ import annotations

from typing import Final

from decoupled_diloco.v1 import admin_pb2

_MAX_LISTED: Final = 5


def warning_line(warning: admin_pb2.RunWarning) -> str:
    """Describes one warning."""
    times = f", {warning.count} times" if warning.count > 1 else ""
    head = f"{warning.subject}: {warning.reason} (global step {warning.global_step}{times})"
    return f"resolved: {head}" if warning.resolved else f"warning: {head}: {warning.message}"


def warning_lines(status: admin_pb2.GetStatusResponse) -> list[str]:
    """Describes the newest warnings. Resolved ones are the first to be left out."""
    ordered = sorted(status.warnings, key=lambda x: not x.resolved)
    lines = [warning_line(x) for x in ordered[-_MAX_LISTED:]]
    if num_more := len(ordered) - len(lines):
        lines.append(f"`diloco status --json` lists {num_more} more")
    return lines


class WarningFeed:
    """Picks from successive statuses the warnings that are new, repeated or newly resolved."""

    def __init__(self) -> None:
        self._shown: set[tuple[int, str, str, int, bool]] = set()

    def news(self, status: admin_pb2.GetStatusResponse | None) -> list[str]:
        """Returns a line for each. A repeated warning is shown again when its count doubles."""
        if status is None:
            return []
        current = {
            (status.claim.term, x.reason, x.subject, x.count.bit_length(), x.resolved): x
            for x in status.warnings
        }
        lines = [warning_line(x) for key, x in current.items() if key not in self._shown]
        self._shown = set(current)
        return lines
