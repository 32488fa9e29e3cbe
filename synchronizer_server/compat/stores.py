"""Completes the settings that earlier releases stored."""

from collections.abc import Iterable, Mapping
from typing import Any, Final

from decoupled_diloco.config.fields import settings_of
from decoupled_diloco.recipes import CLASSIC, FAST
from decoupled_diloco.settings import RunSettings

FIRST_SETTINGS: Final = frozenset({
    "run_id", "num_learners", "quorum", "num_fragments", "sync_interval", "overlap", "strategy",
    "grace", "grace_gamma", "grace_min", "startup_wait_s", "smoothing", "merge", "granularity",
    "outer_optimizer", "outer_learning_rate", "outer_momentum", "codec_up", "codec_down",
    "error_feedback", "retained_updates", "max_outer_gradient_norm", "total_global_steps",
    "heartbeat_interval_s", "heartbeat_timeout_s", "lease_timeout_s", "replication",
    "quarantine_after", "norm_bound_factor", "data_mode", "data_length", "data_lease_length",
    "snapshot_every", "keep_snapshots", "snapshot_timeout_s", "push_floor_s", "push_timeout_s",
    "trainer_json",
})  # fmt: skip
"""The settings that every release knows. A file may lack any other."""

FORMER_VALUES: Final[Mapping[str, Any]] = {"recipe": CLASSIC, "weighting": "paper", "merge": "rda"}
"""What these settings stand for in a file that lacks them, although their defaults differ."""


def required_settings(found: Mapping[str, Any], names: Iterable[str]) -> dict[str, Any]:
    """Returns these settings of a file, completed with those that its writer did not know.

    Up to release 0.5.0, the file holds only the settings that the state depends on.

    Raises:
        KeyError: a setting is missing that every release knows.
    """
    added = (setting for setting in settings_of(RunSettings) if setting.name not in FIRST_SETTINGS)
    completed = {setting.name: setting.default for setting in added} | {**FORMER_VALUES, **found}
    return {name: completed[name] for name in names}


def former_defaults(stored: Mapping[str, Any], recipe: str) -> dict[str, Any]:
    """Returns the stored values that were the recipe's own in release 0.6.0, but no longer are.

    No listing of such a run's settings has ever named them, so their absence asks for no change.
    """
    if recipe == stored.get("recipe") == FAST and stored.get("outer_optimizer") == "isoloco-wide":
        return {"outer_optimizer": stored["outer_optimizer"]}
    return {}
