"""The settings that `diloco simulate` and `diloco plan` share."""

import os
from collections.abc import Callable, Collection, Mapping
from functools import partial
from pathlib import Path
from typing import Any, Final

import click

from decoupled_diloco.config.loading import Loaded, click_options, load_settings
from decoupled_diloco.recipe_choice import describe_defaults
from decoupled_diloco.settings import RunSettings
from diloco_fleet.planning.model import FleetModel

ENV_PREFIX: Final = "DILOCOSIM_"
"""Differs from DILOCO_, so that one shell can configure both a real and a simulated fleet."""

_SECTIONS: Final[Mapping[str, type]] = {"model": FleetModel, "run": RunSettings}
_OF_RUN: Final = (
    "recipe", "num_fragments", "overlap", "grace", "grace_gamma", "grace_min", "lease_timeout_s",
    "push_timeout_s",
)  # fmt: skip


def fleet_options[CommandT: Callable[..., Any]](
    *, of_run: Collection[str] = ()
) -> Callable[[CommandT], CommandT]:
    """Decorates a command with the model's options, those of rounds, and those in ``of_run``."""
    config = click.option(
        "--config", type=click.Path(path_type=Path), help="TOML file with sections [model], [run]"
    )
    run = click_options(
        RunSettings, include=(*_OF_RUN, *of_run), shown_defaults=describe_defaults()
    )
    return lambda command: config(click_options(FleetModel)(run(command)))


def load_fleet(
    flags: Mapping[str, object], file: Path | None
) -> tuple[FleetModel, Loaded[RunSettings]]:
    """Resolves flag > environment > file > default.

    Raises:
        UsageError: as `load_settings`.
    """
    load = partial(
        load_settings, flags=flags, environ=os.environ, file=file, others=_SECTIONS,
        prefix=ENV_PREFIX,
    )  # fmt: skip
    return load(FleetModel, section="model").value, load(RunSettings, section="run")
