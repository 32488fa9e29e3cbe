"""Builds the settings of the tests' runs: those that a user gets, or those of the paper."""

from decoupled_diloco.settings import RunSettings

_PAPER = {
    "recipe": "classic",
    "outer_optimizer": "nesterov",
    "sync_interval": 24,
    "num_fragments": 24,
    "codec_up": "bf16",
    "codec_down": "bf16",
    "weighting": "paper",
    "merge": "rda",
    "data_mode": "shards",
}


def run_settings(**values) -> RunSettings:
    """Returns the default recipe, or the one that ``values`` name, with these values on top.

    Fixtures also run on releases before 0.6.0, whose only recipe is ``classic`` and has no name.
    """
    values = {"snapshot_every": 0} | values  # Most tests would only be slowed by snapshots.
    if hasattr(RunSettings, "from_recipe"):
        return RunSettings.from_recipe(**values)
    values.pop("recipe", None)
    return RunSettings(**values)


def paper_settings(**values) -> RunSettings:
    """Returns the paper's settings with these values on top, whatever the defaults are."""
    known = {name: value for name, value in _PAPER.items() if hasattr(RunSettings, name)}
    return RunSettings(**known | values)
