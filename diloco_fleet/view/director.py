"""Combines the state of supervisor, synchronizer and evaluator for the live view."""

from __future__ import annotations

import time

from diloco_fleet.admin.status import StatusPoller
from diloco_fleet.local.journal import FleetJournal
from diloco_fleet.local.supervisor import Supervisor
from diloco_fleet.report.records import last_evaluation
from diloco_fleet.run_files import EVALUATOR, RunFiles
from diloco_fleet.view.live import Eta, Scene
from diloco_fleet.view.screen import Screen
from diloco_fleet.view.warning_lines import WarningFeed


class Director:
    """Updates the screen while the supervisor runs.

    Args:
        files: the run directory.
        run_id: id of the run.
        address: comma-separated host:port of the synchronizers.
        supervisor: provides the state of the processes.
        poller: provides the synchronizers' status.
        screen: shows the view.
        journal: records the layout once it is known.
    """

    def __init__(
        self,
        *,
        files: RunFiles,
        run_id: str,
        address: str,
        supervisor: Supervisor,
        poller: StatusPoller,
        screen: Screen,
        journal: FleetJournal,
    ) -> None:
        self._files = files
        self._run_id = run_id
        self._address = address
        self._supervisor = supervisor
        self._poller = poller
        self._screen = screen
        self._journal = journal
        self._eta = Eta()
        self._warnings = WarningFeed()
        self._layout_known = False

    def tick(self) -> None:
        """Updates the screen without blocking."""
        if not self._layout_known:
            self._note_layout()
        for line in self._warnings.news(self._poller.snapshot().status):
            self._screen.show(line)
        self._screen.tick(self.scene)

    def scene(self) -> Scene:
        """Returns the current scene."""
        snapshot = self._poller.snapshot()
        status = snapshot.status
        phase = self._supervisor.phase.value
        return Scene(
            run_id=self._run_id,
            address=self._address,
            phase=phase,
            status=status,
            away_s=snapshot.away_s,
            eta_s=self._eta.of(time.monotonic(), status, phase=phase, away_s=snapshot.away_s),
            evaluation=last_evaluation(self._files.metrics_of(EVALUATOR)),
            processes={
                process.name: (process.state.value, process.num_restarts)
                for process in self._supervisor.processes
            },
            synchronizers=snapshot.synchronizers,
        )

    def _note_layout(self) -> None:
        layout = self._poller.snapshot().layout
        if layout is not None:
            self._layout_known = True
            self._journal.record(
                "layout",
                f"the model has {layout.num_parameters:,} parameters in {layout.num_fragments} "
                "fragments",
                num_parameters=layout.num_parameters,
                num_fragments=layout.num_fragments,
            )
