"""Describes the run's warnings for a terminal."""

from typing import Final

from decoupled_diloco.v1 import admin_pb2

_MAX_LISTED: Final = 5


def warning_line(warning: admin_pb2.RunWarning) -> str:
    """Describes one warning, without the output that it may quote."""
    return f"resolved: {_head(warning)}" if warning.resolved else _full_line(warning)


def _head(warning: admin_pb2.RunWarning) -> str:
    times = f", {warning.count} times" if warning.count > 1 else ""
    return f"{warning.subject}: {warning.reason} (global step {warning.global_step}{times})"


def _full_line(warning: admin_pb2.RunWarning) -> str:
    cause = warning.message.partition("\n")[0]
    return f"warning: {_head(warning)}: {cause}"


def warning_lines(status: admin_pb2.GetStatusResponse) -> list[str]:
    """Describes the newest warnings. Resolved ones are the first to be left out."""
    ordered = sorted(status.warnings, key=lambda x: not x.resolved)
    lines = [warning_line(x) for x in ordered[-_MAX_LISTED:]]
    if num_more := len(ordered) - len(lines):
        lines.append(f"`diloco status --json` lists {num_more} more")
    if quoting := [x for x in ordered if not x.resolved and "\n" in x.message]:
        lines.append(f"the last output of {quoting[-1].subject}:")
        lines += [f"  | {line}" for line in quoting[-1].message.split("\n")[1:]]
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
        lines = []
        for key, warning in current.items():
            if key in self._shown:
                continue
            # A warning that came and went between two statuses still has a remedy to show.
            if warning.resolved and (*key[:-1], False) not in self._shown:
                lines.append(_full_line(warning))
            lines.append(warning_line(warning))
        self._shown = set(current)
        return lines
