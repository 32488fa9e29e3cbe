"""Builds the settings of the tests' runs, which have the recipe that a user gets."""

from __future__ import annotations

from decoupled_diloco.settings import RunSettings


def run_settings(**values) -> RunSettings:
    """Returns the default recipe, or the one that ``values`` name, with these values on top.

    Fixtures also run on releases before 0.6.0, whose only recipe is ``classic`` and has no name.
    """
    if hasattr(RunSettings, "from_recipe"):
        return RunSettings.from_recipe(**values)
    values.pop("recipe", None)
    return RunSettings(**values)
