"""Settings of a local fleet: sections ``[run]``, ``[trainer]``, ``[fleet]`` of one TOML file.

``[run]`` configures the synchronizer. ``[trainer]`` is served to the shipped trainers. ``[fleet]``
applies only to the processes on this machine.
"""

import contextlib
import math
import shlex
from collections.abc import Mapping
from dataclasses import dataclass, replace
from pathlib import Path
from types import MappingProxyType
from typing import Any, Final

from decoupled_diloco.config.fields import (
    Group,
    check_limits,
    choice,
    parse_value,
    same_as,
    setting,
    settings_of,
    toml_value,
)
from decoupled_diloco.config.loading import (
    ENV_PREFIX,
    Loaded,
    Origin,
    as_written,
    check_environ,
    given_variables,
    load_settings,
    read_section,
    variable_of,
)
from decoupled_diloco.errors import DilocoError, conflict, invalid
from decoupled_diloco.fault_points import VARIABLE as FAULTS
from decoupled_diloco.layout import MAX_SHARDS
from decoupled_diloco.recipe_choice import (
    describe_recipe,
    given_in,
    is_interval_open,
    load_over_stored,
)
from decoupled_diloco.recipes import OF_STORES, SHORT_RUN
from decoupled_diloco.settings import LENGTHS, RunSettings
from diloco_fleet.local.process import Restart
from diloco_fleet.run_files import RunFiles
from learner_client.config.automatic import select
from learner_client.config.settings import ClientSettings, LauncherSettings, split_command
from learner_client.train.settings import MAX_BAD_FRACTION, TrainSettings, preset_named
from synchronizer_server.settings import ServerSettings

COMMAND_ONLY: Final = ("integration", "gpus_per_learner", "directory", "evaluate_command")
"""Settings of the fleet that describe a user's command."""

_HOUR_S: Final = 3600.0
_EXIT_S: Final = 5.0
"""Time for a learner and its launcher to exit once the learner's stop timeout is over."""


@dataclass(frozen=True, slots=True, kw_only=True)
class FleetSettings(LauncherSettings):
    """Settings that apply only to the processes on this machine.

    Raises:
        UsageError: CONFIG_INVALID, naming the setting.
    """

    command: tuple[str, ...] = setting(
        (), "program and arguments of every learner, as given after --; unset: shipped trainer"
    )
    directory: Path | None = setting(
        None, "working directory of the command; unset uses the directory in which the run began"
    )
    evaluate_command: str = setting(
        "",
        'your script that evaluates the shared model, such as "python evaluate.py"; see Evaluator',
        Group.COMMAND,
    )
    gpus_per_learner: int = setting(
        0,
        "GPUs for each copy of the command; 0 uses torchrun's --nproc-per-node, or else 1",
        Group.COMMAND,
        bounds=(0, 1024),
    )
    data: tuple[str, ...] = setting(
        (),
        "files, folders, glob patterns or URLs to train on: text, JSON, CSV, Parquet, Arrow or "
        "token shards, or .npz for vit presets; unset uses Python's documentation, or digits",
        Group.TRAINER,
    )
    data_weights: tuple[str, ...] = setting(
        (),
        "share of the training tokens for each source of data, as in 7,3; unset mixes by size",
        Group.TRAINER,
    )
    held_out_data: tuple[str, ...] = setting(
        (),
        "sources to evaluate on; a folder gives its validation split; unset holds out a part of "
        "the data",
        Group.TRAINER,
    )
    token_dtype: str = choice(
        "auto",
        "type of the ids in token shards without header or index, such as uint16 or int32",
        Group.TRAINER,
    )
    corpus_format: str = choice(
        "auto",
        "packed copies all tokens into one file; indexed trains on token shards where they lie; "
        "auto is indexed with data_weights, and in diloco run from 1 GiB of data",
        Group.TRAINER,
    )
    text_field: str = setting(
        "text", "field or column of the data's records that holds the text", Group.TRAINER
    )
    max_bad_fraction: float = setting(
        MAX_BAD_FRACTION,
        "share of the data's records that may be skipped as unreadable",
        Group.TRAINER,
        bounds=(0.0, 1.0),
    )
    slow_learner: tuple[str, ...] = setting(
        (), "I:FACTOR runs learner I at that fraction of its speed, as in 2:0.5", Group.EXPERIMENTS
    )
    restart: str = choice(
        Restart.ALWAYS.value, "when to restart a process that exits", Group.FAULTS, of=Restart
    )
    max_restarts: int = setting(
        10,
        "give up on a process after this many restarts in a row that each last under 30 s",
        Group.FAULTS,
        bounds=(0, 1_000_000),
    )
    restart_wait_s: float = setting(
        15.0,
        "maximum delay before a restart, in seconds; the delay doubles up to this",
        bounds=(0.1, 86400.0),
    )
    step_timeout_s: float = same_as(ClientSettings, "step_timeout_s", default=_HOUR_S)
    stop_timeout_s: float | None = same_as(
        ClientSettings,
        "stop_timeout_s",
        default=None,
        note="it extends drain_s if necessary; unset uses drain_s, or longer while it writes",
    )
    redis: str | None = setting(
        None,
        "rediss://HOST:PORT for membership and the leader lease; unset keeps them in memory, or "
        "starts a Redis if there is a standby",
        Group.STANDBYS,
        secret=True,
    )
    standby: bool = setting(
        False,
        "run a second synchronizer for failover; needs --redis, or redis-server on PATH",
        Group.STANDBYS,
    )
    shards: int = setting(
        1,
        "synchronizer shards: processes among which each synchronizer divides the global model; "
        "1 keeps it in the synchronizer; see docs/scale-out.md",
        Group.SHARDS,
        bounds=(1, MAX_SHARDS),
    )
    sites: int = setting(
        0,
        "datacenters to rehearse: divides the learners in order, and gives each part a relay; see "
        "docs/sites.md",
        Group.EXPERIMENTS,
        bounds=(0, 256),
    )
    evaluate_every: int = setting(
        50,
        "global steps between evaluations; frequent evaluations occupy a core",
        Group.TRAINER,
        bounds=(1, 1_000_000_000),
    )
    tape: str = same_as(ServerSettings, "tape")
    merge_threads: int = same_as(
        ServerSettings, "threads", note="the hub gets as many cores as one training process"
    )
    port: int = setting(
        0,
        "port of the (first) synchronizer on 127.0.0.1; 0 picks a free one",
        Group.OTHER,
        bounds=(0, 65535),
    )
    drain_s: float = setting(
        30.0, "seconds between SIGTERM and SIGKILL when stopping a process", bounds=(0.1, 86400.0)
    )
    finish_s: float = setting(
        300.0,
        "seconds that the other learners and the evaluator get after one learner finishes",
        bounds=(0.1, 86400.0),
    )

    def __post_init__(self) -> None:
        check_limits(self)
        self.slow_factors()
        select(self.automatic)

    @property
    def time_to_save_s(self) -> float:
        """Seconds from SIGTERM until a learner ends itself, whether or not it has saved."""
        # By default the supervisor decides, as it sees whether a checkpoint is being written.
        return _HOUR_S if self.stop_timeout_s is None else self.stop_timeout_s

    @property
    def time_to_kill_s(self) -> float:
        """Seconds from SIGTERM until the supervisor kills a process that writes no large file."""
        if self.stop_timeout_s is None:
            return self.drain_s
        return max(self.drain_s, self.stop_timeout_s + _EXIT_S)

    def slow_factors(self, num_learners: int | None = None) -> dict[int, float]:
        """Returns the share of its speed at which each slow learner runs, by index.

        With ``num_learners``, it also checks the indices.

        Raises:
            UsageError: CONFIG_INVALID.
        """
        factors: dict[int, float] = {}
        for text in self.slow_learner:
            index_text, _, factor_text = text.partition(":")
            try:
                index = int(index_text)
                factor = float(factor_text)
            except ValueError:
                index = -1
                factor = math.nan
            if index < 0 or not 0.0 < factor <= 1.0:
                raise invalid(
                    f"slow_learner is {text!r}; give INDEX:FACTOR with a factor above 0 and at "
                    "most 1, as in 2:0.5 for half speed"
                )
            if num_learners is not None and index >= num_learners:
                raise invalid(
                    f"slow_learner is {text!r} but the learners are 0 to {num_learners - 1}"
                )
            factors[index] = factor
        return factors


_LONGEST_SCHEDULE: Final = 1 << 40

_NEVER_CHOSEN: Final = frozenset({"trainer.num_shards", "trainer.corpus_hash", "run.data_length"})
"""Settings in a run's file that are derived from other settings."""

TRAINER_ONLY: Final = tuple(x.name for x in settings_of(FleetSettings) if x.group is Group.TRAINER)
"""Settings of ``[fleet]`` that only the shipped trainer and its evaluator read."""

SECTIONS: Final[Mapping[str, type[Any]]] = MappingProxyType(
    {"run": RunSettings, "trainer": TrainSettings, "fleet": FleetSettings}
)


@dataclass(frozen=True, slots=True, kw_only=True)
class Resolved:
    """All settings of a fleet and where each came from.

    Attributes:
        run: the synchronizer's settings.
        trainer: the shipped trainer's settings; unused if the learners run a user's command.
        fleet: the settings of the local processes.
        recipe: the line about the run's recipe.
        notes: messages about the corpus, and about settings that are derived or deprecated.
        left_open: the run settings that are only expected, because the synchronizer decides them.
    """

    run: Loaded[RunSettings]
    trainer: Loaded[TrainSettings]
    fleet: Loaded[FleetSettings]
    recipe: str
    notes: tuple[str, ...] = ()
    left_open: frozenset[str] = frozenset()

    @property
    def command(self) -> tuple[str, ...]:
        """The user's command; empty where the learners are the shipped trainer."""
        return self.fleet.value.command

    @property
    def sections(self) -> tuple[Loaded[Any], ...]:
        """The sections that apply to this fleet."""
        return (self.run, self.fleet) if self.command else (self.run, self.trainer, self.fleet)

    def describe(self) -> list[str]:
        """Returns one line per setting that was given now or is not the default, and the notes."""
        where = self.fleet.value.directory
        command = [f"command: {shlex.join(self.command)}  (in {where})"] if self.command else []
        chosen = (line for x in self.sections for line in _chosen(x))
        return [*command, self.recipe, *chosen, *self.notes]

    def to_toml(self) -> str:
        """Returns a TOML file from which the same settings load again."""
        others = (part.to_toml() for part in self.sections[1:])
        return "\n".join([self.run.to_toml(without=self.left_open), *others])

    def to_synchronizer_toml(self) -> str:
        """Returns section ``[run]`` for a synchronizer whose store may already hold the run.

        It leaves out the defaults that would replace a value on which the stored state depends.
        """
        stored_first = {"strategy", "outer_tile"} - given_in(self.run)
        return self.run.to_toml(without=self.leave_open(*OF_STORES).left_open | stored_first)

    def leave_open(self, *names: str) -> Resolved:
        """Leaves run settings that are not given to a synchronizer, whose store may have them."""
        return replace(self, left_open=self.left_open | (frozenset(names) - given_in(self.run)))

    def with_values(self, section: str, origin: Origin | None = None, **values: object) -> Resolved:
        """Replaces settings of a section, and their origin if one is given."""
        loaded = getattr(self, section)
        origins = {**loaded.origins, **dict.fromkeys(values if origin else (), origin)}
        changed = replace(loaded, value=replace(loaded.value, **values), origins=origins)
        return replace(self, **{section: changed})

    def with_notes(self, *notes: str) -> Resolved:
        """Adds messages for the user."""
        return replace(self, notes=(*self.notes, *notes))

    def with_corpus(self, corpus_hash: str, num_windows: int) -> Resolved:
        """Returns the settings with the corpus hash and, for leased data, the corpus length.

        Raises:
            UsageError: CONFIG_CONFLICT if a flag or variable gives another length.
        """
        resolved = self.with_values("trainer", corpus_hash=corpus_hash)
        run = self.run.value
        if run.data_mode != "leases":
            return resolved
        origin = self.run.origins["data_length"]
        if run.data_length not in (0, num_windows):
            differs = (
                f"{as_written('data_length', origin, 'run')} is {run.data_length}, but the shipped "
                f"trainer's corpus has {num_windows} samples"
            )
            # The file of a resumed run holds the length that was derived before.
            if origin != "file":
                raise conflict(
                    f"{differs}; leave it out, or set DILOCO_COMMAND if the learners run your own "
                    "script"
                )
            resolved = resolved.with_notes(f"warning: {differs}, so the run uses that length")
        return resolved.with_values("run", data_length=num_windows)


@dataclass(frozen=True, slots=True)
class _Sources:
    """The sources of settings, each of which overrides those after it.

    Attributes:
        flags: parameters of the command line by name.
        environ: the ``DILOCO_`` variables.
        file: the user's TOML file.
        stored: the ``config.toml`` of the run that is resumed or branched.
        unkept: the settings in that file that do not apply.
    """

    flags: Mapping[str, object]
    environ: Mapping[str, str]
    file: Path | None
    stored: Path | None = None
    unkept: frozenset[str] = frozenset()

    def kept(self, section: str) -> dict[str, object]:
        """Returns the stored settings of a section that no other source replaces."""
        replaced = self.unkept.union(read_values(self.file, section))
        values = read_values(self.stored, section)
        return {
            x.name: parse_value(x, values[x.name], f"{self.stored}, [{section}] {x.name}")
            for x in settings_of(SECTIONS[section])
            if x.name in values and x.name not in replaced and not self.overrides_files(x.name)
        }

    def overrides_files(self, name: str) -> bool:
        """Whether a flag or a variable gives a setting."""
        return self.flags.get(name) not in (None, ()) or variable_of(name) in self.environ


@dataclass(frozen=True, slots=True, kw_only=True)
class _StoredFleetSettings(FleetSettings):
    """Section ``[fleet]`` of a run folder. Release 0.1.0 wrote ``owners`` instead of ``shards``."""

    owners: int = setting(0, "one less than the shards", Group.SHARDS, bounds=(0, MAX_SHARDS - 1))


def read_values(file: Path | None, section: str) -> dict[str, object]:
    """Reads a section of a file, such as any release's ``config.toml``, with today's names.

    Raises:
        UsageError: as `read_section`.
    """
    sections = {**SECTIONS, "fleet": _StoredFleetSettings}
    values = read_section(file, section, sections[section], sections) if file else {}
    if isinstance(owners := values.pop("owners", None), int) and owners:
        values.setdefault("shards", owners + 1)
    return values


def resolve(
    flags: Mapping[str, object],
    environ: Mapping[str, str],
    file: Path | None,
    *,
    default_run_id: str,
    stored: Path | None = None,
    unkept: frozenset[str] = frozenset(),
    begun: Mapping[str, Any] = MappingProxyType({}),
) -> Resolved:
    """Resolves all three sections and fills in the values that one implies for another.

    By default the trainer has one data shard per learner, a schedule as long as the run, and a
    warm-up of at most a tenth of the run. If the file gives the run and the schedule the same
    length, a flag that changes the length of the run also changes the schedule.

    Args:
        flags: parameters of the command line by name.
        environ: the environment.
        file: TOML file, or None.
        default_run_id: id of the run where none is given.
        stored: the file of an existing run, for the settings that no other source gives.
        unkept: the settings that are not taken from that file.
        begun: the recipe of the store or snapshot that the run continues, and its known values.

    Raises:
        UsageError: CONFIG_UNKNOWN_KEY, CONFIG_INVALID, CONFIG_CONFLICT, QUORUM_ABOVE_LEARNERS.
    """
    foreign = foreign_variables(environ)
    own = {name: value for name, value in given_variables(environ).items() if name not in foreign}
    sources = _Sources(flags, own, file, stored, unkept)
    fleet = _load_fleet(sources)
    if not fleet.value.command:
        check_environ(environ, SECTIONS.values())  # only a user's command could read the others
    lengths = _implied_lengths(sources, has_command=bool(fleet.value.command))
    in_store = {**begun, **read_values(stored, "run")}

    def load_run(kept: Mapping[str, Any]) -> Loaded[RunSettings]:
        """Loads section ``[run]``, without the stored values that the given ones outdate."""
        outdated = in_store.keys() - kept.keys()
        implied = {"run_id": default_run_id, **lengths}
        implied |= {name: begun[name] for name in begun.keys() - outdated}
        return _load("run", replace(sources, unkept=unkept | outdated), implied, frozenset(lengths))

    run = load_over_stored(load_run, in_store)
    if run.value.trainer_json:
        raise conflict(
            "trainer_json cannot be given here; put the trainer's settings into section [trainer]"
        )
    trainer, notes = _load_trainer(run.value, sources)
    _check_together(fleet, run.value)
    return Resolved(
        run=run,
        trainer=trainer,
        fleet=fleet,
        recipe=describe_recipe(run, begun),
        notes=notes,
        left_open=frozenset(SHORT_RUN if is_interval_open(run, begun) else ()) - given_in(run),
    )


def _check_together(fleet: Loaded[FleetSettings], run: RunSettings) -> None:
    fleet.value.slow_factors(run.num_learners)
    if run.epochs and not fleet.value.command:
        raise conflict(
            "epochs needs a command; give the shipped trainer total_tokens or total_global_steps"
        )
    if fleet.value.sites > run.num_learners:
        raise conflict(
            f"{as_written('sites', fleet.origins['sites'], 'fleet')} is {fleet.value.sites}, but "
            f"there are only {run.num_learners} learners; give fewer sites or more learners"
        )

    # Imported last, so that other errors are reported without waiting for torch.
    from decoupled_diloco.codecs import check_codecs

    check_codecs(run)


def begun_in(files: RunFiles) -> dict[str, Any]:
    """Returns the values of `OF_STORES` in a run's stores; empty before the first record."""
    # Imported late, because only an existing run needs the store.
    from synchronizer_server.store.stored_settings import stored_settings

    for store in files.stores:
        with contextlib.suppress(DilocoError):  # Damage is left to the synchronizer.
            if stored := stored_settings(store):
                return {x: stored[x] for x in OF_STORES if x in stored}
    return {}


def _implied_lengths(sources: _Sources, *, has_command: bool) -> dict[str, int]:
    """Returns the `LENGTHS` that follow from the others, and so replace those of any file.

    The first source with a length decides its unit, so a flag replaces a file's length in any unit.
    Without any, a command's length is its script's own.
    """
    variables = {name.removeprefix(ENV_PREFIX).lower(): x for name, x in sources.environ.items()}
    files = read_values(sources.file, "run"), read_values(sources.stored, "run")
    for values in (sources.flags, variables, *files):
        given = {name for name in LENGTHS if values.get(name) is not None}
        if values.get("total_tokens") in (0, "0"):  # Unlike the others, it asks for no endless run.
            given.remove("total_tokens")
        if given:
            return {name: 0 for name in LENGTHS if name not in given}
    if has_command:
        return {"epochs": 1}
    return {"total_global_steps": TrainSettings().total_global_steps}


def resolve_resumed(
    flags: Mapping[str, object], environ: Mapping[str, str], file: Path | None, stored: Path
) -> Resolved:
    """Like `resolve` for an existing run, which keeps each setting that is not given again.

    Raises:
        UsageError: as `resolve`, or CONFIG_CONFLICT for another run's id.
    """
    run_id = str(read_values(stored, "run").get("run_id", stored.parent.name))
    begun = begun_in(RunFiles(stored.parent))
    resolved = resolve(flags, environ, file, default_run_id=run_id, stored=stored, begun=begun)
    if resolved.run.value.run_id != run_id:
        raise conflict(
            f"{as_written('run_id', resolved.run.origins['run_id'], 'run')} is "
            f"{resolved.run.value.run_id!r}, but {stored.parent} holds run {run_id!r}; leave the "
            "id out"
        )
    return resolved


def stored_fleet(file: Path) -> FleetSettings:
    """Reads section ``[fleet]`` of a run's own file, without flags and variables.

    Raises:
        UsageError: CONFIG_INVALID or CONFIG_UNKNOWN_KEY for a damaged file.
    """
    fleet: FleetSettings = _load("fleet", _Sources({}, {}, None, file), {}).value
    return fleet


def foreign_variables(environ: Mapping[str, str]) -> list[str]:
    """Returns the names of the ``DILOCO_`` variables that are not settings of a local fleet."""
    known = {variable_of(x.name) for cls in SECTIONS.values() for x in settings_of(cls)}
    return sorted(x for x in environ.keys() - known - {FAULTS} if x.startswith(ENV_PREFIX))


def _load_fleet(sources: _Sources) -> Loaded[FleetSettings]:
    """Loads the fleet's section. Paths become absolute, so that a run resumes from anywhere."""
    if not sources.flags.get("command") and (line := sources.environ.get(f"{ENV_PREFIX}COMMAND")):
        # Other lists are split at commas.
        sources = replace(sources, flags={**sources.flags, "command": split_command(line)})
    fleet: Loaded[FleetSettings] = _load("fleet", sources, {})
    paths = {name: getattr(fleet.value, name) for name in ("checkpoints", "snapshots")}
    if fleet.value.command:
        _refuse_trainer_settings(fleet, sources)
        paths["directory"] = fleet.value.directory or Path()
    for name in COMMAND_ONLY:
        if getattr(fleet.value, name) and not fleet.value.command:
            raise conflict(
                f"{as_written(name, fleet.origins[name], 'fleet')} needs a command, as in: "
                "diloco run -- python train.py"
            )
    absolute: dict[str, Any] = {k: x.absolute() for k, x in paths.items() if isinstance(x, Path)}
    return replace(fleet, value=replace(fleet.value, **absolute))


def _refuse_trainer_settings(fleet: Loaded[FleetSettings], sources: _Sources) -> None:
    """Refuses, by name, the settings that a user's command would silently ignore."""
    in_files = read_values(sources.stored, "trainer") | read_values(sources.file, "trainer")
    given = [as_written(name, "file", "trainer") for name in in_files]
    of_run = {x.name for x in settings_of(RunSettings)}
    for name in (x.name for x in settings_of(TrainSettings) if x.name not in of_run):
        if sources.flags.get(name) is not None:
            given.append(as_written(name, "flag", "trainer"))
        elif variable_of(name) in sources.environ:
            given.append(as_written(name, "env", "trainer"))
    defaults = FleetSettings()
    for name in TRAINER_ONLY:
        origin = fleet.origins[name]
        if name == "evaluate_every" and fleet.value.evaluate_command:
            continue
        # The file of a resumed run repeats every default.
        if origin in {"flag", "env"} or getattr(fleet.value, name) != getattr(defaults, name):
            given.append(as_written(name, origin, "fleet"))
    if given:
        raise conflict(
            f"{', '.join(given)}: only for the shipped trainer, which a command replaces; the "
            "command's own arguments go after --"
        )


def _load_trainer(
    run: RunSettings, sources: _Sources
) -> tuple[Loaded[TrainSettings], tuple[str, ...]]:
    """Loads the trainer's section; also returns notes for the user."""
    num_steps = run.total_global_steps or TrainSettings().total_global_steps
    in_file = read_values(sources.file, "trainer")
    followed = _followed(sources.file, run)
    if "total_global_steps" not in in_file:
        followed = _followed(sources.stored, run).difference(in_file)
    notes = (
        [f"the learning rate schedule now also has {num_steps} global steps"] if followed else []
    )
    if run.data_mode == "leases":  # Leases do not depend on the number of learners.
        followed |= {"num_shards"}
    # The flag and the variable for the run's length must not set the schedule's.
    variable = ENV_PREFIX + "TOTAL_GLOBAL_STEPS"
    sources = replace(
        sources,
        flags={**sources.flags, "total_global_steps": None},
        environ={k: v for k, v in sources.environ.items() if k != variable},
    )
    implied: dict[str, Any] = {"num_shards": run.num_learners}
    if run.total_tokens:
        # The length needs the batch, so this first load must accept any warm-up.
        longest = implied | {"total_global_steps": _LONGEST_SCHEDULE, "warmup_steps": 0}
        num_steps = _planned_steps(run, _load("trainer", sources, longest, followed).value)
    implied |= {"total_global_steps": num_steps, "warmup_steps": _warmup(num_steps)}
    trainer = _load("trainer", sources, implied, followed)
    if of_model := trainer.value.implied_defaults():
        trainer = _load("trainer", sources, implied | of_model, followed)
        used = [name for name in of_model if trainer.origins[name] == "default"]
        notes += [f"trainer.{x} = {toml_value(of_model[x])}  (for this model)" for x in used]
    if trainer.value.num_shards != run.num_learners:
        raise conflict(
            f"num_shards is {trainer.value.num_shards} but {run.num_learners} learners are "
            "planned, and each has a data shard of its own; leave num_shards out of a new run, "
            "and resume a run with its own num_learners. A run with fixed data shards cannot "
            "change that number. The synchronizer's shards are set with --shards"
        )
    return trainer, tuple(notes)


def _planned_steps(run: RunSettings, trainer: TrainSettings) -> int:
    """Returns the global steps that ``total_tokens`` take if every learner keeps the pace."""
    per_sample = 1 if preset_named(trainer.preset).patches_per_side else trainer.sequence_length
    per_sync = run.num_learners * run.sync_interval * trainer.batch_size * per_sample
    return min(math.ceil(run.total_tokens * run.num_fragments / per_sync), _LONGEST_SCHEDULE)


def _warmup(num_steps: int) -> int:
    """The warm-up of a schedule where none is given."""
    return min(TrainSettings().warmup_steps, num_steps // 10)


def _followed(file: Path | None, run: RunSettings) -> frozenset[str]:
    """Returns the trainer settings in the file that must follow a changed run length.

    The schedule follows if the file gives it the length of the run. The warm-up follows if it was
    derived from that length and does not fit into the new schedule.
    """
    if file is None or not run.total_global_steps:
        return frozenset()
    of_run, of_trainer = (read_values(file, section) for section in ("run", "trainer"))
    schedule = of_trainer.get("total_global_steps")
    # A schedule that was spread over tokens had the run's length too.
    before = schedule if of_run.get("total_tokens") else of_run.get("total_global_steps")
    if not isinstance(before, int) or before == run.total_global_steps or schedule != before:
        return frozenset()
    warmup = of_trainer.get("warmup_steps")
    if warmup == _warmup(before) and run.total_global_steps <= _warmup(before):
        return frozenset({"total_global_steps", "warmup_steps"})
    return frozenset({"total_global_steps"})


def _load(
    section: str,
    sources: _Sources,
    implied: Mapping[str, object],
    followed: frozenset[str] = frozenset(),
) -> Loaded[Any]:
    """Loads one section. ``implied`` overrides defaults and the files' ``followed`` values."""
    kept = sources.kept(section)
    in_files = kept | read_values(sources.file, section)
    missing = {
        name: value
        for name, value in implied.items()
        if not sources.overrides_files(name) and (name not in in_files or name in followed)
    }
    loaded = load_settings(
        SECTIONS[section],
        flags={**sources.flags, **missing},
        environ=sources.environ,
        file=sources.file,
        section=section,
        others=SECTIONS,
        defaults=kept,
    )
    origins: dict[str, Origin] = {
        **loaded.origins,
        **dict.fromkeys(kept, "file"),
        **dict.fromkeys(missing, "default"),
    }
    return replace(loaded, origins=MappingProxyType(origins))


def _chosen(part: Loaded[Any]) -> list[str]:
    """Returns the lines of ``describe`` without defaults that the file merely repeats.

    The file of a resumed run holds every setting.
    """
    defaults = {x.name: x.default for x in settings_of(type(part.value))}
    if isinstance(part.value, RunSettings):
        defaults |= RunSettings.defaults_given({"recipe": part.value.recipe})
    repeated = {
        f"{part.section}.{name}"
        for name, origin in part.origins.items()
        if origin == "file" and getattr(part.value, name) == defaults[name]
    }
    hidden = repeated | _NEVER_CHOSEN | {"fleet.command", "fleet.directory"}
    return [line for line in part.describe() if line.partition(" = ")[0] not in hidden]
