"""Completes the settings that earlier releases stored.

Two other differences need no conversion. Stores of release 0.1.0 hold SHA-256 digests, which show
their own kind. Releases before 0.6.0 refuse a data position with ``restored_places``, so that field
is written only if it is not empty.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import Any

from decoupled_diloco.config.fields import newer_defaults
from decoupled_diloco.recipes import FAST
from decoupled_diloco.settings import RunSettings


def required_settings(found: Mapping[str, Any], names: Iterable[str]) -> dict[str, Any]:
    """Returns these settings of a file, with the default for each that its writer did not know.

    Up to release 0.5.0, the file holds only the settings that the state depends on.

    Raises:
        KeyError: a setting is missing that every release knows.
    """
    completed = {**newer_defaults(RunSettings), **found}
    return {name: completed[name] for name in names}


def former_defaults(stored: Mapping[str, Any], recipe: str) -> dict[str, Any]:
    """Returns the stored values that were the recipe's own in release 0.6.0, but no longer are.

    No listing of such a run's settings has ever named them, so their absence asks for no change.
    """
    if recipe == stored.get("recipe") == FAST and stored.get("outer_optimizer") == "isoloco-wide":
        return {"outer_optimizer": stored["outer_optimizer"]}
    return {}
