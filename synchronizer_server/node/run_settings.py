"""Chooses the value of each run setting that a synchronizer's operator leaves out.

A standby adopts the leader's value. Otherwise the stored value applies, or else the recipe's.
"""

import logging
import re
from collections.abc import Iterator, Mapping
from dataclasses import asdict, dataclass, replace
from pathlib import Path
from typing import Any, Final

from decoupled_diloco.config.fields import settings_of, toml_value
from decoupled_diloco.errors import DilocoError, UsageError
from decoupled_diloco.recipe_choice import Load, describe_recipe, given_in, load_over_stored
from decoupled_diloco.recipes import (
    CLASSIC,
    FAST,
    LONG_INTERVAL,
    OF_STORES,
    RECIPES,
    SHORT_RUN,
    has_usual_interval,
)
from decoupled_diloco.settings import RunSettings
from synchronizer_server.compat.stores import FIRST_SETTINGS, former_defaults
from synchronizer_server.store.stored_settings import ALWAYS_KEPT, check_settings, stored_settings

logger = logging.getLogger(__name__)

_DEFAULTS: Final = {x.name: x.default for x in settings_of(RunSettings)}
_IN_EVERY_LISTING: Final = FIRST_SETTINGS - {
    "strategy", "trainer_json", "overlap", "granularity", "error_feedback", *OF_STORES,
}  # fmt: skip
"""`diloco prepare` of every release writes these, and may omit the others unless they are given."""

_KEPT_IN_LISTINGS: Final = frozenset(ALWAYS_KEPT) - {
    "overlap", "outer_optimizer", "outer_learning_rate", "outer_momentum",
}  # fmt: skip

_RECIPE_INTERVALS: Final = (SHORT_RUN, RECIPES[FAST], LONG_INTERVAL)

_OPEN_DEFAULTS: Final = ("strategy", "data_length")
"""The default of these keeps what the run already has, so it is no change."""


class SettingsAdopted(Exception):  # noqa: N818 - it is no error
    """Ends a standby's server, so that the process starts it again with its leader's settings."""

    def __init__(self, run: RunSettings) -> None:
        super().__init__("the standby takes its leader's settings")
        self.run = run


@dataclass(frozen=True, slots=True, kw_only=True)
class SettingsChoice:
    """The run settings with which a synchronizer starts.

    Attributes:
        run: their values.
        given: the names of the settings that the operator has set.
        store: directory of the store.
        tape_dir: directory of the tape, where that is not within the store.
        notes: log lines with their levels, on the settings that are kept and on every change.
    """

    run: RunSettings
    given: frozenset[str]
    store: Path
    tape_dir: Path | None
    notes: tuple[tuple[int, str], ...]

    @property
    def is_interval_open(self) -> bool:
        """Whether the first join may replace H and P, because they are the recipe's."""
        return has_usual_interval(asdict(self.run)) and self.given.isdisjoint(LONG_INTERVAL)

    def allows(self, run: RunSettings) -> bool:
        """Whether other settings keep the codecs that the operator has set."""
        names = self.given & SHORT_RUN.keys()
        return all(getattr(run, name) == getattr(self.run, name) for name in names)

    def log(self) -> None:
        """Logs the notes. Call it once the store has accepted the settings."""
        for level, text in self.notes:
            logger.log(level, "%s", text)

    def adopt(self, leader: RunSettings) -> None:
        """Adopts a leader's values if they differ only in settings that were left out.

        Stores disagree if one is new, or if it missed a change of the settings or the run's end.
        Nothing happens if the leader's values would not be accepted at a start.

        Raises:
            SettingsAdopted: with the new settings.
        """
        # Synchronizers agree on the strategy through the layout.
        theirs: dict[str, Any] = asdict(leader) | {"strategy": self.run.strategy}
        changes = {name: x for name, x in theirs.items() if x != getattr(self.run, name)}
        if not changes or changes.keys() & self.given:
            return
        try:
            run = replace(self.run, **changes)
            check_settings(self.store, run, self.tape_dir)
        except DilocoError:
            return  # The standby goes on logging the difference.
        for name, value in changes.items():
            logger.info("%s, as at the leader", _change(name, getattr(self.run, name), value))
        raise SettingsAdopted(run)


def choose_settings(load: Load, store: Path, tape_dir: Path | None = None) -> SettingsChoice:
    """Returns the settings for a start.

    Raises:
        DilocoError: as ``load`` and `stored_settings`.
    """
    stored = stored_settings(store, tape_dir)
    dropped: set[str] = set()
    while True:
        try:
            kept = {name: x for name, x in stored.items() if name not in dropped}
            loaded = load_over_stored(load, kept)
            break
        except UsageError as error:
            # A length in tokens replaces a stored one in steps, for example.
            named = set(re.findall(r"\w+", error.message)) & stored.keys()
            if not (yielding := named - {*ALWAYS_KEPT, *dropped}):
                raise
            dropped |= yielding
    given = given_in(loaded)
    if given >= _IN_EVERY_LISTING:
        # The chart and Compose list all settings, so a missing one was removed there.
        loaded = load_over_stored(load, _kept_in_listing(stored, loaded.value.recipe, given))
        # A new store learns the run's recipe and data mode from its leader, if there is one.
        given |= _DEFAULTS.keys() - (() if stored else OF_STORES)
    recipe = logging.INFO, describe_recipe(loaded, stored)
    notes = recipe, *_notes(stored, loaded.value, given, dropped)
    return SettingsChoice(
        run=loaded.value, given=given, store=store, tape_dir=tape_dir, notes=notes
    )


def _kept_in_listing(
    stored: Mapping[str, Any], recipe: str, given: frozenset[str]
) -> dict[str, Any]:
    """Returns the stored values that replace the defaults although all settings are listed."""
    kept = {name: x for name, x in stored.items() if name in _KEPT_IN_LISTINGS}
    kept |= former_defaults(stored, recipe)
    count = stored.get("num_fragments")
    is_of_recipe = any(count == x["num_fragments"] for x in _RECIPE_INTERVALS)
    follows = "num_fragments" not in given or stored.get("sync_interval") == count
    is_classic = recipe == stored.get("recipe", CLASSIC) == CLASSIC
    if not is_classic and is_of_recipe and follows:
        # P cannot follow the recipe any more, so H follows P and a global step keeps its length.
        kept["sync_interval"] = count
        if count == SHORT_RUN["num_fragments"]:
            kept |= SHORT_RUN.items() & stored.items()
    return kept


def _notes(
    stored: Mapping[str, Any], run: RunSettings, given: frozenset[str], dropped: set[str]
) -> Iterator[tuple[int, str]]:
    kept = []
    defaults = _DEFAULTS | RunSettings.defaults_given({"recipe": run.recipe})
    for name, before in stored.items():
        now = getattr(run, name)
        if name in _OPEN_DEFAULTS and now == _DEFAULTS[name]:
            continue
        if now != before and name in dropped and name not in given:
            why = "it is left out, and it conflicts with a given setting"
            yield logging.WARNING, f"{_change(name, before, now)}: {why}"
        elif now != before:
            yield logging.INFO, _change(name, before, now)
        elif name not in given and now != defaults[name]:
            default = _shown(name, defaults[name])
            kept.append(f"{name} = {_shown(name, now)} (default {default})")
    if kept:
        yield logging.INFO, f"kept from the store: {', '.join(kept)}. Give a default to unset it"


def _change(name: str, before: object, now: object) -> str:
    if name == "trainer_json":
        return "the trainer's settings change"
    return f"{name} changes from {toml_value(before)} to {toml_value(now)}"


def _shown(name: str, value: object) -> str:
    return "{...}" if name == "trainer_json" and value else toml_value(value)
