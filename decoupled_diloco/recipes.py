"""The named sets of defaults for merging and for the traffic."""

from collections.abc import Mapping
from typing import Any, Final

AUTO_RECIPE: Final = "auto"
"""`FAST`, except that rounds do not flatten a fine-tuning, or what Muon has flattened."""
FAST: Final = "fast"
FINETUNE: Final = "finetune"
CLASSIC: Final = "classic"

WIDE_OPTIMIZERS: Final = ("isoloco-dense", "isoloco-wide")
"""The outer optimizers that flatten whole matrices. The rates of `FAST` suit both."""

SHORT_RUN_STEPS: Final = 1200
"""Up to so many inner steps, many learners gain from a lower H, and lose by flattening Muon."""

MANY_LEARNERS: Final = 8
_FEW_LEARNERS: Final = 2

SHORT_RUN: Final[Mapping[str, Any]] = {
    "sync_interval": 6,
    "num_fragments": 6,
    "codec_up": "int2",
    "codec_down": "int2",
}
"""They replace a recipe's values at the first join of a short run of `MANY_LEARNERS`.

The link has not been measured yet, so int2 keeps the traffic the same although H is halved.
"""

LONG_INTERVAL: Final[Mapping[str, int]] = {"sync_interval": 24, "num_fragments": 24}
"""The paper's H and P. They replace a recipe's at the first join, if the hub's memory needs it."""

_FAST: Final = {
    "outer_optimizer": "isoloco-dense",
    "outer_learning_rate": 0.4,
    "outer_momentum": 0.7,
    "sync_interval": 12,
    "num_fragments": 12,
    "codec_up": "int4",
    "codec_down": "int4",
}
_FINETUNE: Final = {**_FAST, "outer_optimizer": "nesterov"}
_OF_PAPER: Final = {
    **LONG_INTERVAL,
    "codec_up": "bf16",
    "codec_down": "bf16",
    "weighting": "paper",
    "merge": "rda",
}

RECIPES: Final[Mapping[str, Mapping[str, object]]] = {
    AUTO_RECIPE: _FAST,
    FAST: _FAST,
    FINETUNE: _FINETUNE,
    CLASSIC: _FINETUNE | _OF_PAPER,
}
"""By recipe, the values that take the place of the defaults of `RunSettings`."""

OF_RECIPES: Final = ("recipe", *RECIPES[CLASSIC])
"""The names of all settings that a recipe gives a value."""

OF_STORES: Final = (*OF_RECIPES, "data_mode")
"""The settings whose default must not replace the value with which a stored run has begun."""


def is_muon_enough(num_learners: int, num_steps: float) -> bool:
    """Whether flattening the merge of Muon's steps raises the loss or gains nothing.

    With four or eight learners, it lowers the loss of a long run.
    """
    return num_learners <= _FEW_LEARNERS or num_steps <= SHORT_RUN_STEPS


def gains_from_short_interval(values: Mapping[str, Any], tokens_per_step: float) -> bool:
    """Whether settings by name declare a short run of many learners, under the rates of `FAST`.

    Args:
        values: the run's settings.
        tokens_per_step: what one learner trains in a step; 0 if that is unknown.
    """
    num_steps = values["total_global_steps"]
    if values["total_tokens"] and tokens_per_step:
        num_steps = values["total_tokens"] / (values["num_learners"] * tokens_per_step)
    return bool(
        values["recipe"] in (AUTO_RECIPE, FAST)
        and values["outer_optimizer"] == _FAST["outer_optimizer"]
        and values["num_learners"] >= MANY_LEARNERS
        and 0 < num_steps <= SHORT_RUN_STEPS
    )


def has_usual_interval(values: Mapping[str, object]) -> bool:
    """Whether settings by name have the H and P of `FAST`, under any recipe but `CLASSIC`."""
    is_own = all(values.get(name) == _FAST[name] for name in LONG_INTERVAL)
    return is_own and values.get("recipe", CLASSIC) != CLASSIC


def recipe_of_branch(of_parent: Mapping[str, object]) -> dict[str, object]:
    """Returns the settings by name that a branch inherits.

    `FAST` says only that the parent was a pre-training, so its branch decides anew.
    """
    return {**of_parent, **({"recipe": AUTO_RECIPE} if of_parent.get("recipe") == FAST else {})}
