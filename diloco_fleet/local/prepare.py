"""Prepares a run directory: settings, corpus, folders."""

import dataclasses
import shutil
import time
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final

from rich import progress
from rich.console import Console
from rich.filesize import decimal

from decoupled_diloco import presence
from decoupled_diloco.config.fields import toml_value
from decoupled_diloco.config.loading import as_written, click_options
from decoupled_diloco.errors import DilocoError, Reason, UsageError, conflict
from decoupled_diloco.files import make_private_folder, storage_errors, write_file
from decoupled_diloco.text import printable, without_credentials
from diloco_fleet.local.settings import FleetSettings, Resolved, begun_in, read_values, stored_fleet
from diloco_fleet.run_files import RunFiles
from learner_client.train.settings import TrainSettings

if TYPE_CHECKING:
    from learner_client.train.corpus import CorpusInfo

_LINE_EVERY_S: Final = 10.0
_OF_TRAINER: Final = ("model", "init_from", "tokenizer")
READING: Final = (
    *("data_weights", "held_out_data", "text_field"),
    *("token_dtype", "max_bad_fraction", "corpus_format"),
)
"""The settings of ``[fleet]`` that say how the sources are read."""
_OF_FLEET: Final = ("data", *READING)
CORPUS_FLAGS: Final = (*_OF_TRAINER, *_OF_FLEET)
"""The flags that decide what a run's data folder holds."""


def corpus_options[CommandT: Callable[..., Any]](command: CommandT) -> CommandT:
    """Adds an option for each of `CORPUS_FLAGS`."""
    command = click_options(FleetSettings, include=_OF_FLEET)(command)
    return click_options(TrainSettings, include=_OF_TRAINER)(command)


def refuse_on_resume(flags: Mapping[str, object]) -> None:
    """Raises UsageError (CONFIG_CONFLICT) for a flag that a resumed run would have to ignore."""
    for name in CORPUS_FLAGS:
        if flags[name] not in (None, ()):
            raise conflict(
                f"{as_written(name, 'flag', '')} cannot be given with --resume: a run keeps its "
                "corpus and its model; begin a new run"
            )


@contextmanager
def new_run(root: Path) -> Iterator[RunFiles]:
    """Creates a run directory, and removes it if the ``with`` body fails.

    Raises:
        UsageError: CONFIG_CONFLICT when the directory exists and is not empty.
        DilocoError: DISK_FULL or STORAGE_FAILED.
    """
    with storage_errors(root, "creating"):
        occupied = any(root.iterdir()) if presence.is_dir(root) else presence.exists(root)
        if occupied:
            raise conflict(
                f"run directory {root} already exists; choose another --name, or --resume it",
                path=root,
            )
        make_private_folder(root)
    try:
        yield RunFiles(root.resolve())
    except BaseException:
        shutil.rmtree(root, ignore_errors=True)
        raise


def existing_run(root: Path) -> RunFiles:
    """Returns a run directory.

    Raises:
        UsageError: RUN_NOT_FOUND if it is none.
    """
    files = RunFiles(root.resolve())
    if not presence.is_file(files.config):
        why = f"there is no run in {root}: config.toml is missing; name a run directory"
        raise UsageError(Reason.RUN_NOT_FOUND, why, path=root)
    return files


def with_corpus(files: RunFiles, resolved: Resolved, *, is_only_copy: bool = True) -> Resolved:
    """Writes the corpus if it is missing; returns the settings with its hash and length.

    The notes of the result say what was read and skipped. A user's command brings its own data and
    has no corpus. Only a new run's only copy is indexed unasked, because the format changes the
    hash, and containers prepare their copies again after an upgrade.

    Raises:
        UsageError: DATA_MISSING, DATA_EMPTY, DATA_BINARY, DATA_MISMATCH, CONFIG_INVALID.
        DilocoError: DISK_FULL or STORAGE_FAILED.
    """
    if resolved.command:
        return resolved
    # Imported late, because a user's command needs none of the trainer's data readers.
    from learner_client.train.corpus import INDEXED, describe_sources, open_corpus
    from learner_client.train.model_config import model_for
    from learner_client.train.prepared import write_corpus_for

    trainer = resolved.trainer.value
    fleet = resolved.fleet.value
    notes = []
    if presence.exists(files.data):
        info = open_corpus(files.data, trainer.corpus_hash).info
        resolved = _as_prepared(resolved, files.config, info)
        notes.append("the run keeps the corpus that it has")
    else:
        with reading_progress() as on_progress:
            info = write_corpus_for(
                trainer,
                fleet.data,
                files.data,
                on_progress=on_progress,
                prefers_index=is_only_copy and not trainer.corpus_hash,
                **{name: getattr(fleet, name) for name in READING},
            )
        if info.format_version == INDEXED:  # The run's file then gives the same corpus again.
            resolved = resolved.with_values("fleet", corpus_format="indexed")
    model_for(trainer, info, files.data)  # rejects a model that does not fit its data
    notes += describe_sources(files.data, info)
    resolved = resolved.with_notes(*(f"data: {printable(note)}" for note in notes))
    return resolved.with_corpus(info.hash, info.num_samples(trainer.sequence_length))


def _as_prepared(resolved: Resolved, stored: Path, info: CorpusInfo) -> Resolved:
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
            raise conflict(f"{flag} differs, but {kept}; use a new --run-dir")
        if origin != "default":
            resolved = resolved.with_notes(f"warning: {name} is ignored: {kept}")
        resolved = resolved.with_values(section, "file", **{name: value})
    return resolved


def _comparable(name: str, value: object) -> object:
    """Makes ``web``, ``web/`` and ``./web`` the same source."""
    if name in {"data", "held_out_data"} and isinstance(value, tuple):
        return [x.rstrip("/") if "://" in x else Path(x) for x in value]
    return value


def with_known_hash(files: RunFiles, resolved: Resolved) -> Resolved | None:
    """Replaces `with_corpus` if the run has none, and a setting or a prepared one has its hash."""
    run = resolved.run.value
    trainer = resolved.trainer.value
    if resolved.command or presence.exists(files.data):
        return None
    # A hash in the run's own file stems from the sources of an earlier call.
    is_stale = resolved.trainer.origins["corpus_hash"] == "file" and presence.exists(files.config)
    if trainer.corpus_hash and not is_stale and (run.data_mode != "leases" or run.data_length):
        return resolved
    from learner_client.train.prepared import prepared_info

    if info := prepared_info(resolved.fleet.value.data):
        return resolved.with_corpus(info.hash, info.num_samples(trainer.sequence_length))
    return None


def check_stores(files: RunFiles, resolved: Resolved) -> None:
    """Refuses settings that conflict with a run's stores, before they replace those of the run.

    Raises:
        UsageError: CONFIG_CONFLICT, naming the setting. A damaged store is left to its
            synchronizer, since a standby may replace it.
    """
    # Imported late, because only a resumed run needs the store.
    from synchronizer_server.store.stored_settings import check_settings

    trainer_json = "" if resolved.command else resolved.trainer.value.to_json()
    run = dataclasses.replace(resolved.run.value, trainer_json=trainer_json)
    for store in files.stores:
        try:
            check_settings(store, run)
        except DilocoError as error:
            if error.reason is Reason.CONFIG_CONFLICT:
                raise


def write_run(files: RunFiles, resolved: Resolved) -> None:
    """Writes the settings and creates the folders of a run.

    Raises:
        DilocoError: DISK_FULL or STORAGE_FAILED.
    """
    with storage_errors(files.root, "writing"):
        for folder in (files.logs, files.metrics, files.store):
            make_private_folder(folder)
        write_file(files.config, resolved.to_toml())
        if not resolved.command:
            write_file(files.trainer, resolved.trainer.value.to_json() + "\n")


def write_settled(files: RunFiles, resolved: Resolved) -> None:
    """Adds the settings that were left to the synchronizer to config.toml, if it has stored them.

    Raises:
        DilocoError: DISK_FULL or STORAGE_FAILED.
    """
    if not resolved.left_open:
        return
    if settled := {name: x for name, x in begun_in(files).items() if name in resolved.left_open}:
        left_open = resolved.left_open.difference(settled)
        whole = dataclasses.replace(resolved.with_values("run", **settled), left_open=left_open)
        write_file(files.config, whole.to_toml())


@contextmanager
def reading_progress() -> Iterator[Callable[[int, int], None]]:
    """Yields a function of the bytes read and their total. A terminal gets a bar, a log lines."""
    console = Console(stderr=True)
    due = time.monotonic() + _LINE_EVERY_S

    def print_line(done: int, total: int) -> None:
        nonlocal due
        if time.monotonic() >= due:
            due = time.monotonic() + _LINE_EVERY_S
            amount = f": {decimal(done)} of {decimal(total)}" if total else ""
            console.print(f"preparing the data{amount}", highlight=False)

    if not console.is_terminal:
        yield print_line
        return
    columns = (*progress.Progress.get_default_columns(), progress.DownloadColumn())
    with progress.Progress(*columns, console=console, transient=True) as bar:
        task = bar.add_task("preparing the data", total=None)
        yield lambda done, total: bar.update(task, completed=done, total=total or None)
