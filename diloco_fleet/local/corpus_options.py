"""The flags that decide what a run's data folder holds, for ``diloco run`` and ``prepare``."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final

from decoupled_diloco import presence
from decoupled_diloco.config.fields import toml_value
from decoupled_diloco.config.loading import as_written, click_options
from decoupled_diloco.errors import Reason, UsageError
from decoupled_diloco.text import without_credentials
from diloco_fleet.local.settings import FleetSettings, Resolved, read_values, stored_fleet
from learner_client.train.settings import TrainSettings

if TYPE_CHECKING:
    from learner_client.train.corpus import CorpusInfo

_OF_TRAINER: Final = ("model", "init_from", "tokenizer")
READING: Final = (
    *("data_weights", "held_out_data", "text_field"),
    *("token_dtype", "max_bad_fraction", "corpus_format"),
)
"""The settings of ``[fleet]`` that say how the sources are read."""
_OF_FLEET: Final = ("data", *READING)
CORPUS_FLAGS: Final = (*_OF_TRAINER, *_OF_FLEET)


def corpus_options[CommandT: Callable[..., Any]](command: CommandT) -> CommandT:
    """Adds an option for each of `CORPUS_FLAGS`."""
    command = click_options(FleetSettings, include=_OF_FLEET)(command)
    return click_options(TrainSettings, include=_OF_TRAINER)(command)


def refuse_on_resume(flags: Mapping[str, object]) -> None:
    """Raises UsageError (CONFIG_CONFLICT) for a flag that a resumed run would have to ignore."""
    for name in CORPUS_FLAGS:
        if flags[name] not in (None, ()):
            raise UsageError(
                Reason.CONFIG_CONFLICT,
                f"{as_written(name, 'flag', '')} cannot be given with --resume: a run keeps its "
                "corpus and its model; begin a new run",
            )


def as_prepared(resolved: Resolved, stored: Path, info: CorpusInfo) -> Resolved:
    """Returns the settings with the values under which the run's corpus was written.

    A variable or a file that differs gets a warning, because containers repeat them at each start.

    Args:
        resolved: the settings that are given now.
        stored: the run's config.toml, which an interrupted preparation has not written.
        info: the corpus that the run keeps.

    Raises:
        UsageError: CONFIG_CONFLICT for a flag that differs.
    """
    used: dict[tuple[str, str], object] = {}
    sources = tuple(map(without_credentials, resolved.fleet.value.data))
    if presence.is_file(stored):
        fleet = stored_fleet(stored)
        used = {("fleet", name): getattr(fleet, name) for name in _OF_FLEET}
        trainer = read_values(stored, "trainer")
        used["trainer", "tokenizer"] = trainer.get("tokenizer", resolved.trainer.value.tokenizer)
    elif sources and sources != info.sources:
        used["fleet", "data"] = info.sources
    for (section, name), value in used.items():
        loaded = getattr(resolved, section)
        if _comparable(name, getattr(loaded.value, name)) == _comparable(name, value):
            continue
        kept = f"the run keeps its corpus, made with {name} = {toml_value(value)}"
        kept = without_credentials(kept)
        if (origin := loaded.origins[name]) == "flag":
            flag = as_written(name, origin, section)
            raise UsageError(
                Reason.CONFIG_CONFLICT, f"{flag} differs, but {kept}; use a new --run-dir"
            )
        if origin != "default":
            resolved = resolved.with_notes(f"warning: {name} is ignored: {kept}")
        resolved = resolved.with_values(section, "file", **{name: value})
    return resolved


def _comparable(name: str, value: object) -> object:
    """Makes ``web``, ``web/`` and ``./web`` the same source."""
    if name in {"data", "held_out_data"} and isinstance(value, tuple):
        return [x.rstrip("/") if "://" in x else Path(x) for x in value]
    return value
