"""Loads the settings of a run over its stored ones, and describes its recipe."""

from collections.abc import Callable, Mapping
from dataclasses import asdict
from typing import Any, Final

from decoupled_diloco.config.fields import settings_of
from decoupled_diloco.config.loading import Loaded
from decoupled_diloco.errors import UsageError
from decoupled_diloco.recipes import FINETUNE, LONG_INTERVAL, RECIPES, has_usual_interval
from decoupled_diloco.settings import RunSettings

Load = Callable[[Mapping[str, Any]], Loaded[RunSettings]]
"""Reads the flags, the variables and the file, with other defaults by name."""

_RATES: Final = frozenset({"outer_learning_rate", "outer_momentum"})


def load_over_stored(load: Load, stored: Mapping[str, Any]) -> Loaded[RunSettings]:
    """Loads the settings. One that is not given keeps its stored value, unless that is outdated.

    Args:
        load: reads the settings that are given. It gets the stored values that still apply.
        stored: the values of an existing run, including its recipe; empty for a new run.

    Raises:
        UsageError: as ``load``.
    """

    def load_without(names: frozenset[str]) -> Loaded[RunSettings]:
        return load({name: value for name, value in stored.items() if name not in names})

    try:
        wanted = load(stored).value
    except UsageError:  # A new outer optimizer may refuse the rates of the stored one.
        wanted = load_without(_RATES).value
    return load_without(_find_outdated(stored, wanted))


def _find_outdated(stored: Mapping[str, Any], wanted: RunSettings) -> frozenset[str]:
    """Names the stored values that give way to a new recipe or to a new outer optimizer.

    A new recipe replaces the old one's values, and keeps what the operator had chosen. It also
    keeps P, because the layout is fixed, and H, which goes with P.
    """
    before = stored.get("recipe", wanted.recipe)
    outdated = set()
    if wanted.recipe != before:
        outdated = {name for name, value in RECIPES[before].items() if stored.get(name) == value}
        outdated -= {*LONG_INTERVAL, *_RATES}
        if FINETUNE in (before, wanted.recipe):  # The outer optimizer is all that it changes.
            outdated.add("outer_optimizer")
    optimizers = {stored.get("outer_optimizer", wanted.outer_optimizer), wanted.outer_optimizer}
    if "outer_optimizer" in outdated:
        optimizers.add(RECIPES[wanted.recipe]["outer_optimizer"])
    return frozenset(outdated | _RATES if len(optimizers) > 1 else outdated)


def describe_defaults() -> dict[str, str]:
    """Describes the defaults that depend on the recipe."""
    texts = {}
    for setting in settings_of(RunSettings):
        others: dict[object, list[str]] = {}
        for recipe, values in RECIPES.items():
            if (value := values.get(setting.name, setting.default)) != setting.default:
                others.setdefault(value, []).append(recipe)
        for value, recipes in others.items():
            texts[setting.name] = f"{setting.default}, {value} with recipe {' or '.join(recipes)}"
    return texts


def given_in(loaded: Loaded[RunSettings]) -> frozenset[str]:
    """Returns the names of the settings that a flag, a variable or a file gives."""
    return frozenset(name for name, origin in loaded.origins.items() if origin != "default")


def is_interval_open(loaded: Loaded[RunSettings], stored: Mapping[str, Any]) -> bool:
    """Whether H and P are the recipe's, so that the first join may still replace them."""
    decided = given_in(loaded) | stored.keys()
    return has_usual_interval(asdict(loaded.value)) and decided.isdisjoint(LONG_INTERVAL)


def describe_recipe(loaded: Loaded[RunSettings], stored: Mapping[str, Any]) -> str:
    """Returns one line with the recipe and the run's values that are already settled.

    P depends on the model, and H may depend on the hub. They are announced at the first join.
    """
    run = loaded.value
    interval = "" if is_interval_open(loaded, stored) else f", H = {run.sync_interval}"
    return (
        f"recipe {run.recipe}: {run.outer_optimizer} at rate {run.outer_learning_rate:g} and "
        f"momentum {run.outer_momentum:g}, {run.codec_up} up and {run.codec_down} down{interval}"
    )
