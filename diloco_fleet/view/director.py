"""Combines the state of supervisor, synchronizer and evaluator for the live view."""

from __future__ import annotations

import time
from collections.abc import Callable
from dataclasses import dataclass, field

from decoupled_diloco.settings import RunSettings
from diloco_fleet.admin.status import Layout, StatusPoller
from diloco_fleet.local.journal import FleetJournal
from diloco_fleet.local.supervisor import Supervisor
from diloco_fleet.report.records import last_evaluation
from diloco_fleet.run_files import EVALUATOR, RunFiles
from diloco_fleet.view.live import Eta, Scene
from diloco_fleet.view.screen import Screen
from diloco_fleet.view.warning_lines import WarningFeed


def describe_layout(layout: Layout, planned: RunSettings) -> str:
    """Returns the model's size and H, with the reason if the first join has changed H."""
    text = (
        f"the model has {layout.num_parameters:,} parameters in {layout.num_fragments} "
        f"fragments, each merged every H = {layout.sync_interval} inner steps"
    )
    if layout.sync_interval == planned.sync_interval:
        return text
    if planned.total_global_steps and layout.num_fragments < layout.sync_interval:
        return (
            f"{text}; with so few fragments, H = {planned.sync_interval} would shorten a run that "
            "counts global steps, so give --total-tokens instead to keep that H"
        )
    return f"{text} instead of {planned.sync_interval}; the synchronizer's log says why"


@dataclass(kw_only=True)
class Director:
    """Updates the screen while the supervisor runs.

    Attributes:
        files: the run directory.
        run: the run's settings, as they were before the first learner joined.
        address: comma-separated host:port of the synchronizers.
        supervisor: provides the state of the processes.
        poller: provides the synchronizers' status.
        screen: shows the view.
        journal: records the layout once it is known.
        on_first_round: is called once, when the status first shows a merged round.
        has_seen_round: whether that has happened.
    """

    files: RunFiles
    run: RunSettings
    address: str
    supervisor: Supervisor
    poller: StatusPoller
    screen: Screen
    journal: FleetJournal
    on_first_round: Callable[[], None]
    has_seen_round: bool = False
    _eta: Eta = field(default_factory=Eta)
    _warnings: WarningFeed = field(default_factory=WarningFeed)
    _layout_known: bool = False

    def tick(self) -> None:
        """Updates the screen without blocking."""
        if not self._layout_known:
            self._note_layout()
        status = self.poller.snapshot().status
        if not self.has_seen_round and status is not None and status.global_step:
            self.has_seen_round = True
            self.on_first_round()
        for line in self._warnings.news(status):
            self.screen.show(line)
        self.screen.tick(self.scene)

    def scene(self) -> Scene:
        """Returns the current scene."""
        snapshot = self.poller.snapshot()
        status = snapshot.status
        phase = self.supervisor.phase.value
        return Scene(
            run_id=self.run.run_id,
            address=self.address,
            phase=phase,
            status=status,
            away_s=snapshot.away_s,
            eta_s=self._eta.of(time.monotonic(), status, phase=phase, away_s=snapshot.away_s),
            evaluation=last_evaluation(self.files.metrics_of(EVALUATOR)),
            processes={
                process.name: (process.state.value, process.num_restarts)
                for process in self.supervisor.processes
            },
            synchronizers=snapshot.synchronizers,
        )

    def _note_layout(self) -> None:
        layout = self.poller.snapshot().layout
        if layout is not None:
            self._layout_known = True
            self.journal.record(
                "layout",
                describe_layout(layout, self.run),
                num_parameters=layout.num_parameters,
                num_fragments=layout.num_fragments,
            )
