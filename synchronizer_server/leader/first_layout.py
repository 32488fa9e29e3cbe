"""Builds the layout of a new run, and settles the H, P and codecs that its recipe leaves open."""

import logging
from collections.abc import Callable, Mapping, Sequence
from dataclasses import asdict
from typing import Any, NamedTuple

from decoupled_diloco.layout import Layout, TensorSpec, layout_in
from decoupled_diloco.recipes import LONG_INTERVAL, SHORT_RUN, gains_from_short_interval
from decoupled_diloco.settings import RunSettings
from synchronizer_server.store.stored_settings import trainer_values

logger = logging.getLogger(__name__)

RoomCheck = Callable[[Layout, RunSettings], bool]
"""Says whether the hub has the memory for a layout, and may take its settings. It may block."""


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
    tokens_per_step: int = 0,
) -> FirstLayout:
    """Returns the layout and the settings that go with it. Raises as `layout_in`.

    H and P only change together. A script may fetch the settings before the first join and convert
    the run's length with the ratio H / P, so that ratio must stay the same.

    Args:
        settings: settings of the run.
        tensors: the model of the first learner.
        fingerprint: the fingerprint of the layout that this learner already holds, if any.
        has_room: None if H and P are settled already.
        tokens_per_step: what that learner trains in a step; 0 if it does not say.
    """
    layout = layout_in(settings, tensors, fingerprint)
    if has_room is None:
        return FirstLayout(layout, settings)

    def replaced(values: Mapping[str, Any], why: str, level: int = logging.INFO) -> FirstLayout:
        run = settings.with_values(values)
        note = f"takes H = {run.sync_interval} instead of {settings.sync_interval}, because {why}"
        return FirstLayout(layout_in(run, tensors, fingerprint), run, note, level)

    if fingerprint and fingerprint != layout.fingerprint:
        held = replaced(LONG_INTERVAL, "the first learner holds that layout")
        if held.layout.fingerprint == fingerprint:
            return held
    if not has_room(layout, settings):
        why = "the hub has too little memory for the larger fragments"
        return replaced(LONG_INTERVAL, why, logging.WARNING)
    if settings.overlap < SHORT_RUN["num_fragments"]:
        short = replaced(SHORT_RUN, "a short run of many learners gains by it; it uses int2")
        tokens_per_step = tokens_per_step or _trainers_tokens(settings)
        gains = gains_from_short_interval(asdict(settings), tokens_per_step)
        is_held = fingerprint == short.layout.fingerprint != layout.fingerprint
        is_accepted = fingerprint in ("", short.layout.fingerprint)
        if (is_held or gains) and is_accepted and has_room(short.layout, short.settings):
            return short
    return FirstLayout(layout, settings, f"takes H = {settings.sync_interval}")


def _trainers_tokens(settings: RunSettings) -> int:
    """Returns the tokens in a step of the shipped trainer, or 0 for a user's script."""
    trainer = trainer_values(settings.trainer_json)
    return int(trainer.get("batch_size", 0) * trainer.get("sequence_length", 0))
