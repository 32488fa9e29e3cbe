"""Reads the settings of earlier releases, and writes settings that they can read."""

from __future__ import annotations

from decoupled_diloco.config.fields import newer_defaults, toml_value
from decoupled_diloco.layout import AUTO
from decoupled_diloco.settings import RunSettings


def omit_newer_defaults(text: str) -> str:
    """Removes from the TOML of ``[run]`` the defaults that an earlier release would refuse."""
    # Release 0.1.0 knows the strategy, but not its default.
    for name, value in (newer_defaults(RunSettings) | {"strategy": AUTO}).items():
        if name != "recipe":  # A new run without it would be a fast one.
            text = text.replace(f"\n{name} = {toml_value(value)}\n", "\n")
    return text
