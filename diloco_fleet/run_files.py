"""The layout of a run directory, its lock, and the search for running fleets."""

import dataclasses
import fcntl
import json
import os
import random
import time
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from datetime import datetime
from pathlib import Path
from typing import Final

import msgspec

from decoupled_diloco.errors import Reason, UsageError, conflict
from decoupled_diloco.files import storage_errors, write_file
from decoupled_diloco.storage.store_format import SHARDS_FOLDER, STORES_OF_A_RUN

RUNS_FOLDER: Final = Path("runs")
"""Default folder for run directories, relative to the working directory."""

_LOCK_WAIT_S = 2.0
_WORDS = (
    "alder",
    "amber",
    "aspen",
    "basil",
    "birch",
    "brook",
    "cedar",
    "cider",
    "clove",
    "coral",
    "crane",
    "delta",
    "dune",
    "ember",
    "fern",
    "fjord",
    "flint",
    "gale",
    "grove",
    "hazel",
    "heath",
    "holly",
    "iris",
    "ivory",
    "jade",
    "juniper",
    "kelp",
    "laurel",
    "lilac",
    "linden",
    "lotus",
    "maple",
)

SYNCHRONIZER: Final = "synchronizer"
"""Process name of the only synchronizer. With a standby, ``-0`` or ``-1`` is appended."""

EVALUATOR: Final = "evaluator"
FLEET: Final = "fleet"


def is_synchronizer(process: str) -> bool:
    """Returns whether a process of this name is a synchronizer."""
    return process == SYNCHRONIZER or process.startswith(SYNCHRONIZER + "-")


def shard_name(replica: int, index: int) -> str:
    """Returns the process name of a shard: ``shard-2``, or ``shard-2-replica-1``.

    Args:
        replica: index of its synchronizer. Like its store, the first one's shards have no suffix.
        index: its number among that synchronizer's shards.
    """
    return f"shard-{index}" + (f"-replica-{replica}" if replica else "")


def relay_name(index: int) -> str:
    """Returns the process name of a relay."""
    return f"relay-{index}"


@dataclass(frozen=True)
class _Within:
    """A property of `RunFiles` that gives a path below its root."""

    name: str

    def __get__(self, files: RunFiles, _: type) -> Path:
        return files.root / self.name


@dataclass(frozen=True, slots=True)
class RunFiles:
    """Paths inside one run directory."""

    root: Path

    config = _Within("config.toml")
    """Resolved settings of the run, TOML."""
    trainer = _Within("trainer.json")
    """Settings of the trainer as the synchronizer serves them, JSON."""
    synchronizer_config = _Within("synchronizer.toml")
    """Settings of the run for synchronizers that `diloco run` does not start, TOML."""
    data = _Within("data")
    """The corpus of the run."""
    store = _Within("store")
    """The store of the only synchronizer, or of the first."""
    key = _Within("synchronizer.key")
    """The secret that signs claims of leadership; a run with a standby has one."""
    redis = _Within("redis")
    """Folder of the fleet's own Redis."""
    redis_config = _Within("redis/redis.conf")
    """Configuration of the fleet's own Redis, with its password."""
    snapshots = _Within("snapshots")
    """Snapshots of the whole fleet."""
    checkpoints = _Within("checkpoints")
    """The newest checkpoint of each learner."""
    logs = _Within("logs")
    """Folder of one log per process."""
    metrics = _Within("metrics")
    """Folder of one JSONL file per process."""
    model = _Within("model")
    """Folder of the exported model."""
    report = _Within("report.md")
    """The report of the run, Markdown."""
    fleet = _Within("fleet.json")
    """Pids, address and state of the fleet, JSON."""
    trained = _Within(".trained")
    """Empty; tells an evaluation script that the learners of this session are done."""
    lock = _Within(".lock")
    """File that ``diloco run`` keeps locked while it runs in this directory."""

    @property
    def stores(self) -> tuple[Path, ...]:
        """The stores of the synchronizer and of its standby, which need not exist."""
        return tuple(self.root / name for name in STORES_OF_A_RUN)

    def store_of(self, index: int) -> Path:
        """Returns the store of a synchronizer; a run without a standby has the first."""
        return self.root / (f"store-{index}" if index else "store")

    def shard_store_of(self, replica: int, index: int) -> Path:
        """Returns the store of a shard, which lies inside that of its synchronizer."""
        return self.store_of(replica) / SHARDS_FOLDER / str(index)

    def log_of(self, process: str) -> Path:
        """Returns the log file of a process."""
        return self.logs / f"{process}.log"

    def metrics_of(self, process: str) -> Path:
        """Returns the metrics file of a process."""
        return self.metrics / f"{process}.jsonl"


@dataclass(frozen=True, slots=True, kw_only=True)
class ProcessInfo:
    """One process as ``fleet.json`` shows it.

    Attributes:
        name: ``synchronizer``, ``evaluator`` or ``learner-0`` and so on.
        pid: process id, or None while none is running.
        state: ``running``, ``waiting`` (for its restart), ``done``, ``drained``, ``left`` (a
            user's command that ended before the run), ``stopped`` or ``failed``.
        restarts: number of restarts.
        exit_code: its last exit code, or the negated signal number.
        log: path of its log, relative to the run directory.
    """

    name: str
    pid: int | None
    state: str
    restarts: int
    exit_code: int | None
    log: str


@dataclass(frozen=True, slots=True, kw_only=True)
class FleetFile:
    """The content of ``fleet.json``.

    Attributes:
        run_id: id of the run.
        address: comma-separated host:port of the synchronizers.
        pid: process id of ``diloco run``.
        state: ``running``, ``finishing``, ``draining`` or ``ended``.
        started: unix time.
        processes: every process of the fleet.
        pages: URL of each synchronizer's status page.
    """

    run_id: str
    address: str
    pid: int
    state: str
    started: float
    processes: tuple[ProcessInfo, ...]
    pages: tuple[str, ...] = ()

    def write(self, path: Path) -> None:
        """Writes the file atomically.

        Raises:
            DilocoError: DISK_FULL or STORAGE_FAILED.
        """
        write_file(path, json.dumps(dataclasses.asdict(self), indent=2) + "\n")


def read_fleet(path: Path) -> FleetFile:
    """Reads ``fleet.json``.

    Raises:
        UsageError: RUN_NOT_FOUND when it is missing or is not such a file.
    """
    try:
        return msgspec.json.decode(path.read_bytes(), type=FleetFile)
    except OSError as error:
        why = f"cannot be read ({error.strerror})"
    except msgspec.DecodeError, UnicodeDecodeError, RecursionError:
        why = "does not describe a fleet"
    raise UsageError(
        Reason.RUN_NOT_FOUND, f"{path} {why}; name a run directory of `diloco run`", path=path
    )


def new_run_id() -> str:
    """Returns an id that sorts by date and is easy to pronounce, as in ``20260131-0930-amber``."""
    return f"{datetime.now():%Y%m%d-%H%M}-{random.Random().choice(_WORDS)}"


@contextmanager
def hold_run(files: RunFiles) -> Iterator[None]:
    """Locks the run directory. The kernel releases the lock if this process dies.

    Raises:
        UsageError: CONFIG_CONFLICT when another fleet is running there.
        DilocoError: DISK_FULL or STORAGE_FAILED.
    """
    with storage_errors(files.lock, "opening"):
        descriptor = os.open(files.lock, os.O_CREAT | os.O_RDWR | os.O_CLOEXEC, 0o644)
    try:
        # `diloco status` holds the lock briefly to test it.
        give_up = time.monotonic() + _LOCK_WAIT_S
        while not _try_lock(descriptor, fcntl.LOCK_EX):
            if time.monotonic() > give_up:
                raise occupied_error(files)
            time.sleep(0.05)
        yield
    finally:
        os.close(descriptor)


def is_running(files: RunFiles) -> bool:
    """Returns whether ``diloco run`` is running in this run directory."""
    try:
        descriptor = os.open(files.lock, os.O_RDONLY | os.O_CLOEXEC)
    except OSError:
        return False
    try:
        return not _try_lock(descriptor, fcntl.LOCK_SH)
    finally:
        os.close(descriptor)


def occupied_error(files: RunFiles) -> UsageError:
    """Returns the error for a run directory in which a fleet is running."""
    return conflict(
        f"a fleet is running in {files.root}; stop it first, or choose another --name",
        path=files.root,
    )


def _try_lock(descriptor: int, kind: int) -> bool:
    try:
        fcntl.flock(descriptor, kind | fcntl.LOCK_NB)
    except BlockingIOError:
        return False
    return True


def folder_of(run: str | Path) -> Path:
    """Returns the path that a user has given, or else an existing run of that name in runs/."""
    is_name = not os.path.exists(run) and os.path.exists(RUNS_FOLDER / run)
    return RUNS_FOLDER / run if is_name else Path(run)


def find_run(runs_folder: Path, *, running: bool) -> RunFiles:
    """Returns the run below a folder whose fleet began last, of all or of those ``running``.

    Raises:
        UsageError: RUN_NOT_FOUND.
    """
    candidates = []
    for path in runs_folder.glob("*/fleet.json"):
        files = RunFiles(path.parent)
        try:
            started = read_fleet(path).started
        except UsageError:
            continue
        if not running or is_running(files):
            candidates.append((started, files))
    if not candidates:
        kind = "running fleet" if running else "run"
        raise UsageError(
            Reason.RUN_NOT_FOUND,
            f"no {kind} under {runs_folder.resolve()} that you may read; name the run, or start "
            "one with `diloco run`",
        )
    return max(candidates, key=lambda candidate: candidate[0])[1]
