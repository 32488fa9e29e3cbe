"""Chooses the recipe when the settings of a run are loaded, and describes that choice."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Any

from decoupled_diloco.config.fields import settings_of
from decoupled_diloco.config.loading import Loaded
from decoupled_diloco.recipes import CLASSIC, DECIDING, FAST, LONG_INTERVAL, RECIPES, find_outdated
from decoupled_diloco.settings import RunSettings

Load = Callable[[Mapping[str, Any]], Loaded[RunSettings]]
"""Reads the flags, the variables and the file, with other defaults by name."""


def load_with_recipe(load: Load, stored: Mapping[str, Any]) -> Loaded[RunSettings]:
    """Loads the settings. One that is not given has its stored value, or else the recipe's.

    Args:
        load: reads the settings that are given.
        stored: the values of an existing run, including its recipe; empty for a new run.

    Raises:
        UsageError: as ``load``.
    """
    first = load(stored)
    decided = given_in(first) | stored.keys()
    recipe = CLASSIC if decided.intersection(DECIDING) else FAST
    if "recipe" in decided:
        recipe = first.value.recipe
    outdated = find_outdated(stored, recipe)
    kept = {name: value for name, value in stored.items() if name not in outdated}
    has_optimizer = "outer_optimizer" in given_in(first) | kept.keys()
    optimizer = first.value.outer_optimizer if has_optimizer else None
    return load({**RunSettings.defaults_of(recipe, optimizer), **kept})


def describe_defaults(recipe: str = FAST) -> dict[str, str]:
    """Describes the defaults that depend on the recipe, for a command that begins with this one."""
    texts = {"recipe": recipe}
    for setting in settings_of(RunSettings):
        recipes: dict[object, list[str]] = {}
        for name, values in RECIPES.items():
            recipes.setdefault(values.get(setting.name, setting.default), []).append(name)
        if len(recipes) > 1:
            text = ", ".join(f"{x} with {' or '.join(names)}" for x, names in recipes.items())
            texts[setting.name] = text.replace(" with ", " with recipe ", 1)
    return texts


def given_in(loaded: Loaded[RunSettings]) -> frozenset[str]:
    """Returns the names of the settings that a flag, a variable or a file gives."""
    return frozenset(name for name, origin in loaded.origins.items() if origin != "default")


def explain_recipe(loaded: Loaded[RunSettings], stored: Mapping[str, Any]) -> str:
    """Returns the name of the recipe with its reason. The arguments are as for the load."""
    run = loaded.value
    given = given_in(loaded)
    if stored.get("recipe") == run.recipe:
        why = "as stored"
    elif given >= {"recipe", *DECIDING} - LONG_INTERVAL.keys():
        # A launcher spells out every value, whether or not its user has named the recipe.
        return f"recipe {run.recipe}"
    elif "recipe" in given:
        why = "as given"
    elif run.recipe == FAST:
        why = "the default; to fine-tune a model, give --recipe finetune"
    else:
        name = next(x for x in DECIDING if x in given)
        why = f"because {name} is given; add --recipe fast to take its other values"
    return f"recipe {run.recipe} ({why})"


def is_interval_open(loaded: Loaded[RunSettings], stored: Mapping[str, Any]) -> bool:
    """Whether H and P are the recipe's, so that the first join may still replace them."""
    decided = given_in(loaded) | stored.keys()
    return loaded.value.recipe != CLASSIC and decided.isdisjoint(LONG_INTERVAL)


def describe_recipe(loaded: Loaded[RunSettings], stored: Mapping[str, Any]) -> str:
    """Returns one line with `explain_recipe` and the run's values that are already settled.

    P depends on the model, and so may H. They are announced at the first join.
    """
    run = loaded.value
    interval = "" if is_interval_open(loaded, stored) else f", H = {run.sync_interval}"
    return (
        f"{explain_recipe(loaded, stored)}: {run.outer_optimizer} at rate "
        f"{run.outer_learning_rate:g} and momentum {run.outer_momentum:g}, {run.codec_up} up and "
        f"{run.codec_down} down{interval}"
    )
