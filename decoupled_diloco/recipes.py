"""The named sets of defaults for merging and for the traffic."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Final

FAST: Final = "fast"
CLASSIC: Final = "classic"

RECIPES: Final[Mapping[str, Mapping[str, object]]] = {
    FAST: {
        "outer_optimizer": "isoloco-wide",
        "outer_learning_rate": 0.4,
        "outer_momentum": 0.7,
        "sync_interval": 12,
        "num_fragments": 12,
        "codec_up": "int4",
        "codec_down": "int4",
    },
    CLASSIC: {},
}
"""By recipe, the values that take the place of the defaults of `RunSettings`."""

LONG_INTERVAL: Final[Mapping[str, int]] = {"sync_interval": 24, "num_fragments": 24}
"""Replaces the values of `FAST` at the first join, if the model or the hub needs it."""

DECIDING: Final = (
    *RECIPES[FAST], "overlap", "merge", "granularity", "outer_tile", "error_feedback",
)  # fmt: skip
"""A new run that gives one of these was tuned for `CLASSIC`, unless it also gives the recipe."""


def has_short_interval(values: Mapping[str, object]) -> bool:
    """Whether settings by name have the recipe `FAST` with its own H and P."""
    own = RECIPES[FAST]
    return values.get("recipe") == FAST and all(values.get(x) == own[x] for x in LONG_INTERVAL)
