"""Shows a fleet while it runs: as a table that is redrawn, or as periodic plain lines."""

import time
from collections.abc import Callable, Sequence
from contextlib import AbstractContextManager, suppress
from dataclasses import dataclass, field, replace
from typing import Final

from rich.console import Console
from rich.live import Live

from decoupled_diloco.layout import Layout
from decoupled_diloco.settings import RunSettings
from decoupled_diloco.text import printable
from decoupled_diloco.v1 import types_pb2
from diloco_fleet.admin.status import Snapshot, duration, wait_text
from diloco_fleet.admin.target import Target
from diloco_fleet.run_files import FleetFile
from diloco_fleet.view.learner_table import HAS_LEFT
from diloco_fleet.view.live import (
    Scene,
    WarningFeed,
    leadership_lines,
    measure_progress,
    process_states,
    rank_evaluations,
    render,
    shown_phase,
)

TABLE_INTERVAL_S: Final = 0.5
LINE_INTERVAL_S: Final = 10.0

_WIDTH: Final = 100 - len("00:00:00 ")


class TableScreen(Live):
    """A table at the bottom of a terminal; messages scroll above it."""

    _due = 0.0

    def show(self, message: str) -> None:
        """Shows a message above the table."""
        self.console.print(printable(message), markup=False, emoji=False, highlight=False)

    def tick(self, scene: Callable[[], Scene]) -> None:
        """Redraws the table about twice a second."""
        if time.monotonic() >= self._due:
            self._due = time.monotonic() + TABLE_INTERVAL_S
            self.update(render(scene()), refresh=True)


@dataclass
class LineScreen(AbstractContextManager["LineScreen"]):
    """Writes timestamped plain lines. A closed pipe does not stop the fleet."""

    write: Callable[[str], None]
    _notes: Sequence[str] = ()
    _due: float = 0.0

    def __exit__(self, *_: object) -> None:
        return

    def show(self, message: str) -> None:
        """Writes a message."""
        with suppress(BrokenPipeError):
            self.write(f"{time.strftime('%H:%M:%S')} {printable(message)}")

    def tick(self, scene: Callable[[], Scene]) -> None:
        """Writes the progress when the interval is over, and the notes that have changed."""
        if time.monotonic() < self._due:
            return
        self._due = time.monotonic() + LINE_INTERVAL_S
        current = scene()
        notes = note_lines(current)
        for line in (progress_line(current), *(x for x in notes if x not in self._notes)):
            self.show(line)
        self._notes = notes


Screen = TableScreen | LineScreen


def open_screen(console: Console, write: Callable[[str], None]) -> Screen:
    """Returns a table where the console is a terminal that can show one, lines elsewhere."""
    if console.is_terminal and not console.is_dumb_terminal:
        return TableScreen(console=console, auto_refresh=False)
    return LineScreen(write)


def progress_line(scene: Scene) -> str:
    """Returns the progress. The speed and then the time left give way to keep it on one line."""
    status = scene.status
    if status is None:
        return f"{shown_phase(scene)}: waiting for the synchronizer to answer"
    if status.state in ("starting", "seeding"):
        return "starting: waiting for the first learner to send its model"
    total = f"/{status.total_global_steps}" if status.total_global_steps else ""
    live = [x for x in status.learners if x.state == "live"]
    losses = status.curves.losses
    num_warnings = sum(not x.resolved for x in status.warnings)
    speed = f"tokens/s {sum(x.tokens_per_second for x in live):,.0f}" if live else ""
    have_left = status.learners and all(x.state in HAS_LEFT for x in status.learners)
    parts = [
        f"global step {status.global_step}{total}",
        measure_progress(status)[2],
        scene.time_left,
        "all learners have left" if have_left else f"live {len(live)}/{len(status.learners)}",
        f"warnings {num_warnings}" if num_warnings else "",
        f"loss {losses[-1].value:.5g}" if losses else "",
        speed,
    ]
    for optional in (speed, scene.time_left):
        if len(_join(parts)) > _WIDTH:
            parts.remove(optional)
    return _join(parts)


def note_lines(scene: Scene) -> list[str]:
    """Returns the newest evaluation, the state of the hub, and whatever holds the run up."""
    status = scene.status
    if status is None:
        return []
    lines = [
        f"{title} {points[-1].value:.5g} at global step {points[-1].global_step}"
        for title, points in rank_evaluations(status.curves)[:1]
    ]
    lines += leadership_lines(scene.synchronizers)[:1]
    if status.shards:
        lines.append(f"shards {sum(x.connected for x in status.shards)}/{len(status.shards)}")
    if status.sites:
        lines.append(f"sites relayed {sum(x.relayed for x in status.sites)}/{len(status.sites)}")
    live = [x for x in status.learners if x.state == "live"]
    if stalled := [x.learner_id for x in live if x.stalled_seconds]:
        lines.append(f"stalled: {', '.join(stalled)}")
    if quarantined := [x.learner_id for x in live if x.quarantine]:
        lines.append(f"in quarantine: {', '.join(quarantined)}")
    if scene.missed:
        lines.append(f"synchronizer unreachable for {duration(scene.away_s)}")
    elif status.health.state == "stalled":
        lines.append(f"not merging: {status.health.message}")
    # The progress line already tells of the wait for the first learner.
    waits = (x for x in status.waits if (x.subject, x.reason) != ("seed", "learners"))
    lines += [wait_text(x) for x in waits if x.seconds >= 1.0]
    return [printable(line) for line in lines]


def _join(parts: list[str]) -> str:
    return " | ".join(filter(None, parts))


def describe_layout(layout: Layout, settled: types_pb2.RunSettings, planned: RunSettings) -> str:
    """Returns the model's size and H, and what the first join has changed along with H."""
    text = (
        f"the model has {layout.num_parameters:,} parameters in {layout.num_fragments} "
        f"fragments, each merged every H = {settled.sync_interval} inner steps"
    )
    if settled.sync_interval == planned.sync_interval:
        return text
    text += f" instead of {planned.sync_interval}"
    if (settled.codec_up, settled.codec_down) != (planned.codec_up, planned.codec_down):
        text += f", with {settled.codec_up} up and {settled.codec_down} down"
    return f"{text}; the synchronizer's log says why"


@dataclass(frozen=True)
class Director:
    """Combines successive answers of the synchronizers with what the supervisor knows.

    Attributes:
        target: the fleet.
        supervised: returns what its supervisor knows; None if it has none.
    """

    target: Target
    supervised: Callable[[], FleetFile | None]
    _warnings: WarningFeed = field(default_factory=WarningFeed)

    def show(self, snapshot: Snapshot, screen: Screen) -> None:
        """Shows new warnings, and updates the screen if that is due."""
        for line in self._warnings.news(snapshot.status):
            screen.show(line)
        screen.tick(lambda: self.scene(snapshot))

    def scene(self, snapshot: Snapshot) -> Scene:
        """Returns the current scene."""
        named = self.target.named
        status = snapshot.status
        fleet = self.supervised()
        return Scene(
            run_id=fleet.run_id if fleet else status.run_id if status else "",
            address=named(self.target.address),
            phase=fleet.state if fleet else "",
            status=status,
            away_s=snapshot.away_s,
            processes=process_states(fleet) if fleet else {},
            synchronizers=[replace(x, address=named(x.address)) for x in snapshot.synchronizers],
            pages=fleet.pages if fleet else (),
        )
