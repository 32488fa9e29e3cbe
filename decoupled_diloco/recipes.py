"""The named sets of defaults for merging and for the traffic."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Final

FAST: Final = "fast"
FINETUNE: Final = "finetune"
CLASSIC: Final = "classic"

WIDE_OPTIMIZERS: Final = ("isoloco-dense", "isoloco-wide")
"""The outer optimizers that flatten whole matrices. The rates of `FAST` suit both."""

_SHARED: Final = {
    "outer_learning_rate": 0.4,
    "outer_momentum": 0.7,
    "sync_interval": 12,
    "num_fragments": 12,
    "codec_up": "int4",
    "codec_down": "int4",
}

RECIPES: Final[Mapping[str, Mapping[str, object]]] = {
    FAST: {"outer_optimizer": "isoloco-dense", **_SHARED},
    FINETUNE: {"outer_optimizer": "nesterov", **_SHARED},
    CLASSIC: {},
}
"""By recipe, the values that take the place of the defaults of `RunSettings`."""

LONG_INTERVAL: Final[Mapping[str, int]] = {"sync_interval": 24, "num_fragments": 24}
"""Replaces a recipe's H and P at the first join, if the model or the hub needs it."""

DECIDING: Final = (
    *RECIPES[FAST], "overlap", "merge", "granularity", "outer_tile", "error_feedback",
)  # fmt: skip
"""A new run that gives one of these was tuned for `CLASSIC`, unless it also gives the recipe."""


def has_short_interval(values: Mapping[str, object]) -> bool:
    """Whether settings by name have the recipe `FAST` or `FINETUNE`, with its own H and P."""
    is_own = all(values.get(x) == _SHARED[x] for x in LONG_INTERVAL)
    return is_own and values.get("recipe") in (FAST, FINETUNE)


def find_outdated(stored: Mapping[str, object], recipe: str) -> frozenset[str]:
    """Names the stored settings that give way when a run or its branch takes this recipe.

    Stored values usually outlast a change of the recipe. But `FINETUNE` differs from `FAST` only in
    the outer optimizer, so a change to it or from it would then do nothing.
    """
    before = stored.get("recipe", CLASSIC)
    if not stored or (before == FINETUNE) == (recipe == FINETUNE):
        return frozenset()
    return frozenset({"outer_optimizer", "outer_learning_rate", "outer_momentum"})
