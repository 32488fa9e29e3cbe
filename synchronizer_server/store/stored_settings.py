"""A run's settings in its store: recorded, used as defaults, and enforced where state needs it.

They are kept in ``settings.json`` beside the run's description, which is written once and which
standbys compare byte for byte. Every synchronizer writes the file of its own store when it starts.
A standby follows only a leader with equal settings, so the files of a run agree.
"""

import contextlib
import json
from collections.abc import Iterator, Mapping
from dataclasses import asdict, replace
from pathlib import Path
from typing import Any, Final

from decoupled_diloco import presence
from decoupled_diloco.config.fields import settings_of
from decoupled_diloco.errors import DilocoError, Reason, UsageError, conflict
from decoupled_diloco.outer_registry import MissingOptimizerError
from decoupled_diloco.recipes import CLASSIC, has_usual_interval
from decoupled_diloco.settings import RunSettings
from decoupled_diloco.storage.locations import read_if_exists
from decoupled_diloco.storage.run_identity import parent_of
from synchronizer_server.compat.stores import required_settings
from synchronizer_server.core.records import RoundRecord
from synchronizer_server.store.base import RunDescription
from synchronizer_server.store.envelope import decode_record
from synchronizer_server.store.files import FileContents, write_durably
from synchronizer_server.store.paths import StorePaths
from synchronizer_server.store.run_layout import (
    DATA_MODE_KEY,
    layout_from,
    read_run,
    recipe_values,
    settled_values,
)
from synchronizer_server.tape.reader import Tape

STORED: Final = tuple(x.name for x in settings_of(RunSettings))
"""Settings whose stored value replaces the default; `check_settings` says which cannot change."""

ALWAYS_KEPT: Final = (
    "num_learners", "data_mode", "data_length", "strategy", "num_fragments", "overlap",
    "outer_optimizer", "outer_learning_rate", "outer_momentum", "outer_tile", "trainer_json",
    "merge", "weighting", "recipe",
)  # fmt: skip
"""The settings that the stored state depends on. Every settings file yields at least these."""

_FILE: Final = "settings.json"

_FIXED: Final = {
    "shards": ("data_mode", "num_learners"),
    "leases": ("data_mode", "data_length"),
}
"""By data mode, the settings that decide which samples a stored position or lease stands for."""

_FIXED_OF_TRAINER: Final = {
    "shards": ("corpus_hash", "seed", "sequence_length", "batch_size"),
    "leases": ("corpus_hash", "seed", "sequence_length"),
}
"""Like `_FIXED`, for the shipped trainer's settings. A position in a shard counts batches."""


def stored_settings(store: Path, tape_dir: Path | None = None) -> dict[str, Any]:
    """Returns the known `STORED` settings of the run in a store, by name.

    Only reads, and needs no lock. The result is empty until the run has its first record. A store
    without a settings file, such as one that was restored from a snapshot, takes its settings from
    the tape, or else partly infers them from the newest record and the description.

    Args:
        store: directory of the store; it may be missing.
        tape_dir: directory of the tape, where that is not within the store.

    Raises:
        DilocoError: STORE_CORRUPT for a damaged file of settings, STORAGE_FAILED.
    """
    paths = StorePaths(store, group=0)
    if not paths.records():
        return {}
    data = read_if_exists(store / _FILE)
    if data is None:
        record = newest_record(paths)
        return {} if record is None else _infer(paths, record, tape_dir or store / "tape")
    values = _decode(data, store / _FILE)
    # The file of the first start is older than the layout.
    if has_usual_interval(values):
        values |= settled_values(read_run(paths, values["run_id"]), values)
    return values


def check_settings(store: Path, settings: RunSettings, tape_dir: Path | None = None) -> None:
    """Refuses settings under which the state in a store would mean something else.

    The outer optimizer may change, because its buffer means the same to all of them.

    Raises:
        UsageError: CONFIG_CONFLICT, naming each setting with both values.
        DilocoError: RUN_MISMATCH for the store of another run; as `stored_settings`.
    """
    paths = StorePaths(store, group=0)
    if not paths.records():
        return
    description = read_run(paths, settings.run_id)
    stored = stored_settings(store, tape_dir)
    if not settings.data_length:  # It stands for whatever length the run has.
        stored.pop("data_length", None)
    elif stored.get("data_length") == 0 and (record := newest_record(paths)) is not None:
        stored["data_length"] = record.data.length  # A script has declared it.
    conflicts = list(_conflicts(stored, settings))
    if "num_learners" not in stored and settings.data_mode == "shards" and not conflicts:
        record = newest_record(paths)
        num_shards = 1 + max(record.shards.values(), default=0) if record is not None else 1
        if settings.num_learners < num_shards:
            conflicts = [f"num_learners = {num_shards} or more, not {settings.num_learners}"]
    # A branch has no settings file until its first start, at which it may choose other data.
    if conflicts and (parent_of(description) is None or presence.exists(store / _FILE)):
        raise conflict(
            f"run {settings.run_id!r} has {'; '.join(conflicts)}. With a different value, samples "
            "would be repeated and skipped: leave the setting out, or begin a new run in an "
            "empty store"
        )
    if settled := settled_values(description, asdict(settings)):
        raise conflict(
            f"run {settings.run_id!r} has num_fragments = {settled['num_fragments']}, not "
            f"{settings.num_fragments}: the layout of a run cannot change; leave the setting out"
        )
    layout_from(description, settings)


def record_settings(store: Path, settings: RunSettings) -> FileContents:
    """Writes the `STORED` settings where they differ, and returns the file.

    The caller holds the store's lock.

    Raises:
        DilocoError: STORAGE_FAILED, DISK_FULL.
    """
    data = json.dumps({name: getattr(settings, name) for name in STORED}, indent=2).encode()
    if data != read_if_exists(store / _FILE):
        write_durably(store / _FILE, data)
    return {store / _FILE: (data,)}


def _conflicts(stored: Mapping[str, Any], settings: RunSettings) -> Iterator[str]:
    mode = stored.get("data_mode", settings.data_mode)
    for name in _FIXED[mode]:
        if name in stored and stored[name] != (given := getattr(settings, name)):
            yield f"{name} = {stored[name]}, not {given}"
    before = trainer_values(stored.get("trainer_json", ""))
    now = trainer_values(settings.trainer_json)
    for name in _FIXED_OF_TRAINER[mode]:
        if name in before and name in now and before[name] != now[name]:
            yield f"the trainer's {name} = {before[name]}, not {now[name]}"


def trainer_values(text: str) -> dict[str, Any]:
    """Returns the trainer's non-empty settings. Invalid JSON is left for learners to report."""
    try:
        return {name: value for name, value in dict(json.loads(text)).items() if value != ""}
    except ValueError, TypeError:
        return {}


def _decode(data: bytes, path: Path) -> dict[str, Any]:
    try:
        found: dict[str, Any] = dict(json.loads(data))
        values = required_settings(found, ALWAYS_KEPT)
        values |= {name: found[name] for name in STORED if name in found}
        RunSettings(**values)
    except MissingOptimizerError:
        raise
    except (ValueError, KeyError, TypeError, UsageError) as error:
        raise DilocoError(
            Reason.STORE_CORRUPT,
            f"{path} is damaged ({error}); remove it and start with the settings of the run",
            path=path,
        ) from error
    return values


def newest_record(paths: StorePaths) -> RoundRecord | None:
    """Returns the newest readable record. Damage is reported when the store is loaded."""
    for _, _, path in reversed(paths.records()):
        with contextlib.suppress(DilocoError, OSError):
            return decode_record(read_if_exists(path) or b"", paths).record
    return None


def _infer(paths: StorePaths, record: RoundRecord, tape_dir: Path) -> dict[str, Any]:
    """Infers the settings of a store that has no settings file."""
    taped = _taped(tape_dir, record.run_id)
    values = {} if taped is None else {name: getattr(taped, name) for name in ALWAYS_KEPT}
    description = read_run(paths, record.run_id)
    if record.has_leased:
        values |= {"data_mode": "leases", "data_length": record.data.length}
    elif record.global_step:  # rounds were merged, and no data was ever leased
        values.setdefault("data_mode", (description or {}).get(DATA_MODE_KEY, "shards"))
    return _layout_settings(description, len(record.versions)) | recipe_values(description) | values


def _layout_settings(description: RunDescription | None, num_found: int) -> dict[str, Any]:
    """Returns settings that reproduce the stored layout; empty if none are found.

    A layout of ``num_found`` fragments may stem from a higher ``num_fragments``.
    """
    usual = RunSettings.from_recipe(CLASSIC)  # Any other recipe describes its own P.
    kept: Any = (description or {}).get("layout")
    for num_fragments in (usual.num_fragments, num_found):
        with contextlib.suppress(DilocoError, KeyError, TypeError):
            values = {
                "strategy": kept["strategy"],
                "num_fragments": num_fragments,
                "overlap": min(usual.overlap, max(num_found - 1, 1)),
            }
            layout_from(description, replace(usual, **values))
            return values
    return {}


def _taped(tape_dir: Path, run_id: str) -> RunSettings | None:
    """Returns the settings of the newest term on this run's tape; None without such a tape."""
    try:
        settings = Tape(Tape(tape_dir).files[-1]).settings
    except DilocoError:
        return None
    return settings if settings.run_id == run_id else None
