"""Reads the settings of earlier releases, and writes settings that they can read."""

from __future__ import annotations

import dataclasses
from typing import Any, get_args

from decoupled_diloco.config.fields import newer_defaults, toml_value
from decoupled_diloco.config.loading import Loaded, Origin, as_written
from decoupled_diloco.errors import Reason, UsageError
from decoupled_diloco.layout import AUTO
from decoupled_diloco.settings import RunSettings


def owners_as_shards(fleet: Loaded[Any]) -> tuple[Loaded[Any], tuple[str, ...]]:
    """Replaces the deprecated ``owners`` by ``shards``; also returns the warning, if one is due.

    If both are given, the usual order decides: flag, variable, file.
    """
    owners = fleet.value.owners
    shards = fleet.value.shards
    origins = dict(fleet.origins)
    if owners is None:
        return fleet, ()
    origin = origins["owners"]
    old, new = (as_written(name, origin, "fleet") for name in ("owners", "shards"))
    if origin == origins["shards"] and owners not in (0, shards - 1):
        raise UsageError(
            Reason.CONFIG_CONFLICT,
            f"{old} {owners} stands for {owners + 1} shards, but {new} is {shards}; "
            f"give only {new}",
        )
    precedence = get_args(Origin).index
    if precedence(origin) < precedence(origins["shards"]):
        shards = owners + 1
        origins["shards"] = origin
    value = dataclasses.replace(fleet.value, shards=shards, owners=None)
    fleet = dataclasses.replace(fleet, value=value, origins={**origins, "owners": "default"})
    if origin == "file" and not owners:  # every run of release 0.1.0 stored this default
        return fleet, ()
    return fleet, (f"warning: {old} is deprecated; use {new}, which is {shards} for this run",)


def omit_newer_defaults(text: str) -> str:
    """Removes from the TOML of ``[run]`` the defaults that an earlier release would refuse."""
    # Release 0.1.0 knows the strategy, but not its default.
    for name, value in (newer_defaults(RunSettings) | {"strategy": AUTO}).items():
        if name != "recipe":  # A new run without it would be a fast one.
            text = text.replace(f"\n{name} = {toml_value(value)}\n", "\n")
    return text
