"""Combines what the supervisor and the synchronizers say, for ``diloco run`` and ``status``."""

from collections.abc import Callable
from dataclasses import replace

from decoupled_diloco.settings import RunSettings
from diloco_fleet.admin.status import Layout, Snapshot
from diloco_fleet.admin.target import Target
from diloco_fleet.run_files import FleetFile
from diloco_fleet.view.live import Scene, process_states
from diloco_fleet.view.screen import Screen
from diloco_fleet.view.warning_lines import WarningFeed


def describe_layout(layout: Layout, planned: RunSettings) -> str:
    """Returns the model's size and H, and what the first join has changed along with H."""
    text = (
        f"the model has {layout.num_parameters:,} parameters in {layout.num_fragments} "
        f"fragments, each merged every H = {layout.sync_interval} inner steps"
    )
    if layout.sync_interval == planned.sync_interval:
        return text
    text += f" instead of {planned.sync_interval}"
    if layout.codecs != (planned.codec_up, planned.codec_down):
        text += ", with {} up and {} down".format(*layout.codecs)
    return f"{text}; the synchronizer's log says why"


class Director:
    """Turns successive answers of a fleet's synchronizers into scenes.

    Args:
        target: the fleet.
        supervised: returns what its supervisor knows; None if it has none.
    """

    def __init__(self, target: Target, supervised: Callable[[], FleetFile | None]) -> None:
        self._target = target
        self._supervised = supervised
        self._warnings = WarningFeed()

    def show(self, snapshot: Snapshot, screen: Screen) -> None:
        """Shows new warnings, and updates the screen if that is due."""
        for line in self._warnings.news(snapshot.status):
            screen.show(line)
        screen.tick(lambda: self.scene(snapshot))

    def scene(self, snapshot: Snapshot) -> Scene:
        """Returns the current scene."""
        named = self._target.named
        status = snapshot.status
        fleet = self._supervised()
        return Scene(
            run_id=fleet.run_id if fleet else status.run_id if status else "",
            address=named(self._target.address),
            phase=fleet.state if fleet else "",
            status=status,
            away_s=snapshot.away_s,
            processes=process_states(fleet) if fleet else {},
            synchronizers=[replace(x, address=named(x.address)) for x in snapshot.synchronizers],
            pages=fleet.pages if fleet else (),
        )
