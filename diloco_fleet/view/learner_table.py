"""The learners of a fleet as a table that fits into a terminal."""

from collections import Counter
from collections.abc import Collection, Mapping
from dataclasses import dataclass
from typing import Final

from rich.console import Console, ConsoleOptions, RenderResult
from rich.filesize import decimal
from rich.measure import Measurement
from rich.table import Table
from rich.text import Text

from decoupled_diloco.text import printable
from decoupled_diloco.v1 import admin_pb2

_STATE_STYLES: Final = {
    "live": "green", "expected": "yellow", "disconnected": "yellow", "gone": "red", "left": "dim",
    "drained": "dim", "quarantine": "red", "stalled": "red", "starting": "yellow",
}  # fmt: skip
HAS_LEFT: Final = ("left", "drained")
_AWAY: Final = (*HAS_LEFT, "gone", "disconnected")
_MAX_AWAY: Final = 32
"""A run remembers every id. Thousands of rows would bury the others, and take seconds to draw."""
_NUMBERS: Final = {
    "step": 10,
    "loss": 9,
    "tokens/s": 4,
    "behind": 6,
    "up": 2,
    "down": 1,
    "merged": 5,
    "in model": 7,
    "restarts": 8,
    "release": 3,
}
"""The worth of each column. A narrow terminal drops those of the least."""
_UNBOUNDED: Final = 100_000


@dataclass(frozen=True, slots=True)
class LearnerTable:
    """One row per learner. On a narrow terminal it drops columns rather than truncate values.

    Of many learners that are away, it shows those that were heard last, and counts the others.

    Attributes:
        status: the synchronizer's answer.
        processes: state of every process as the supervisor sees it, with its restarts.
    """

    status: admin_pb2.GetStatusResponse
    processes: Mapping[str, tuple[str, int]]

    def __rich_console__(self, console: Console, options: ConsoleOptions) -> RenderResult:
        shown = dict(_NUMBERS)
        if not any(restarts for _, restarts in self.processes.values()):
            shown["restarts"] = 0  # The column is empty.
        if not any(x.HasField("merged_share") for x in self.status.learners):
            del shown["in model"]
        if not (releases := {x.release for x in self.status.learners} - {""}):
            del shown["release"]
        elif len(releases) > 1:  # It shows how far an upgrade is.
            shown["release"] = max(shown.values()) + 1
        away = [x for x in self.status.learners if x.state in _AWAY]
        unwatched = (x for x in away if x.learner_id not in self.processes)
        earlier = sorted(unwatched, key=lambda x: x.heard_seconds_ago)[_MAX_AWAY:]
        hidden = {x.learner_id for x in earlier}
        known = {x.learner_id: x for x in self.status.learners if x.learner_id not in hidden}
        table = self._table(known, shown)
        wide = options.update(max_width=_UNBOUNDED)
        while shown and Measurement.get(console, wide, table).maximum > options.max_width:
            del shown[min(shown, key=shown.__getitem__)]
            table = self._table(known, shown)
        yield table
        if counts := Counter(x.state for x in earlier):
            states = ", ".join(f"{count:,} {state}" for state, count in counts.most_common())
            yield Text(f"earlier learners: {states}; `diloco status --json` lists them", "dim")

    def _table(self, known: Mapping[str, admin_pb2.LearnerStatus], shown: Collection[str]) -> Table:
        table = Table(box=None, pad_edge=False, header_style="bold", padding=(0, 1, 0, 0))
        sites = {x.learner_id: x.site for x in known.values() if x.site}
        for name in ("site", "learner", "state") if sites else ("learner", "state"):
            table.add_column(name, overflow="fold")
        for name in shown:
            table.add_column(name, justify="right", no_wrap=True)
        names = [*known, *(n for n in self.processes if n not in known and n.startswith("learner"))]
        for name in sorted(names, key=lambda x: (natural(sites.get(x, "")), natural(x))):
            who = [literal(sites.get(name, "-")), literal(name)] if sites else [literal(name)]
            state, restarts = self.processes.get(name, ("", 0))
            learner = known.get(name)
            if learner is None:
                table.add_row(*who, Text(state or "starting", style="dim"))
                continue
            seen = shown_state(learner)
            text = seen if state in ("", "running", "done", seen) else f"{seen}, {state}"
            numbers = _numbers(learner, restarts)
            style = _STATE_STYLES.get(seen, "")
            table.add_row(*who, Text(text, style=style), *(numbers[x] for x in shown))
        return table


def literal(text: str, style: str = "") -> Text:
    """Returns text in which a terminal interprets no markup, emoji code or escape sequence."""
    return Text(printable(text), style=style)


def shown_state(learner: admin_pb2.LearnerStatus) -> str:
    """Returns a learner's state, or what keeps a live learner from contributing."""
    if learner.stalled_seconds:
        return "stalled"
    if learner.quarantine and learner.state == "live":
        return "quarantine"
    return "starting" if learner.starting else learner.state


def _numbers(learner: admin_pb2.LearnerStatus, restarts: int) -> dict[str, str | Text]:
    """Returns the cells of a learner's row by column name."""
    rest = learner.dropped + learner.refused
    loss_form = ".3f" if 0.01 <= abs(learner.recent_loss) < 1e5 else ".3g"
    return {
        "step": f"{learner.local_step:,}",
        "loss": format(learner.recent_loss, loss_form) if learner.HasField("loss") else "-",
        "tokens/s": f"{learner.tokens_per_second:,.0f}",
        # A learner that has left no longer applies updates.
        "behind": "-" if learner.state in HAS_LEFT else str(learner.versions_behind),
        "up": size(learner.bytes_up),
        "down": size(learner.bytes_down),
        "merged": f"{learner.accepted} (-{rest})" if rest else str(learner.accepted),
        "in model": f"{learner.merged_share:.0%}" if learner.HasField("merged_share") else "-",
        "restarts": str(restarts) if restarts else "",
        "release": literal(learner.release or "-"),
    }


def size(num_bytes: int) -> str:
    """Formats a byte count, as in ``1.5 MB``."""
    return decimal(num_bytes) if num_bytes >= 1000 else f"{num_bytes:.0f} B"


def natural(name: str) -> tuple[str, int]:
    """Sorts names by their numbers: ``learner-2`` before ``learner-10``."""
    prefix, _, number = name.rpartition("-")
    return (prefix, int(number)) if number.isdecimal() else (name, -1)
