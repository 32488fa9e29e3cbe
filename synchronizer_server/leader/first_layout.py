"""Builds the layout of a new run, and settles the H and P that its recipe leaves open."""

import logging
from collections.abc import Callable, Sequence
from typing import NamedTuple

from decoupled_diloco.layout import Layout, TensorSpec, layout_in
from decoupled_diloco.settings import RunSettings

logger = logging.getLogger(__name__)

RoomCheck = Callable[[Layout, RunSettings], bool]
"""Says whether the hub has the memory for a layout. It may block."""


class FirstLayout(NamedTuple):
    """A layout and its settings. ``note`` describes the choice of H, if there was one."""

    layout: Layout
    settings: RunSettings
    note: str = ""
    level: int = logging.INFO

    def log(self) -> None:
        """Logs the choice. Call it only after the join succeeds, since joins are retried."""
        if self.note:
            text = "the run has %d fragments and %s"
            logger.log(self.level, text, self.layout.num_fragments, self.note)


def first_layout(
    settings: RunSettings,
    tensors: Sequence[TensorSpec],
    fingerprint: str,
    has_room: RoomCheck | None,
) -> FirstLayout:
    """Returns the layout and the settings that go with it. Raises as `layout_in`.

    H and P only change together. A script may fetch the settings before the first join and convert
    the run's length with the ratio H / P, so that ratio must stay the same.

    Args:
        settings: settings of the run.
        tensors: the model of the first learner.
        fingerprint: the fingerprint of the layout that this learner already holds, if any.
        has_room: None if H and P are settled already.
    """
    layout = layout_in(settings, tensors, fingerprint)
    if has_room is None:
        return FirstLayout(layout, settings)
    longer = settings.with_long_interval()
    finer = layout_in(longer, tensors, fingerprint)
    level = logging.INFO
    if fingerprint == finer.fingerprint != layout.fingerprint:
        why = "the first learner holds that layout"
    elif not has_room(layout, settings):
        why = "the hub has too little memory for the larger fragments"
        level = logging.WARNING
    else:
        return FirstLayout(layout, settings, f"takes H = {settings.sync_interval}")
    note = f"takes H = {longer.sync_interval} instead of {settings.sync_interval}, because {why}"
    return FirstLayout(finer, longer, note, level)
