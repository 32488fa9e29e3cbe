"""Settings of learner and evaluator processes. Run settings come from the synchronizer."""

import shlex
from collections.abc import Mapping
from dataclasses import dataclass
from math import inf
from pathlib import Path
from typing import Final

from decoupled_diloco.config.fields import Group, check_limits, choice, same_as, setting
from decoupled_diloco.config.loading import ENV_PREFIX
from decoupled_diloco.errors import EXIT_TOLD_TO_LEAVE, conflict, invalid
from decoupled_diloco.rpc.channel import parse_address
from decoupled_diloco.rpc.stripes import MAX_CONNECTIONS
from decoupled_diloco.security.identity import check_site
from decoupled_diloco.security.settings import SecuritySettings
from decoupled_diloco.telemetry.logs import LOG_FORMATS
from decoupled_diloco.values.urls import Url
from learner_client.config.addresses import read_addresses
from learner_client.config.automatic import select

RECOVER_MODES: Final = ("params", "peer", "checkpoint")
"""Values of ``recover``. See ``Learner``."""

INTEGRATIONS: Final = ("huggingface", "trl", "lightning", "torchtitan")


# A class can have only one base with slots, so the next two have none.
@dataclass(frozen=True, kw_only=True)
class PassedSettings:
    """Settings of any learner that ``diloco run`` also takes, and passes on to its learners."""

    pace: float = setting(
        0.0,
        "minimum seconds per inner step, so that a shortage of cores does not distort timings",
        Group.EXPERIMENTS,
        bounds=(0.0, 3600.0),
    )
    recover: str = choice(
        "peer",
        "source of a learner's optimizer state at its start: peer (another learner, unless its "
        "own checkpoint is recent), checkpoint (another learner only if it has none) or params "
        "(neither, and no checkpoints by default)",
        Group.SAVING,
        of=RECOVER_MODES,
    )
    checkpoints: Path | Url | None = setting(
        None,
        "directory or URL of the learners' own checkpoints; if unset, the run directory, and off "
        "in a script without a launcher",
        Group.SAVING,
    )
    checkpoint_every_s: float = setting(
        60.0, "seconds between two checkpoints of a learner", Group.SAVING, bounds=(0.0, 1e6)
    )
    snapshots: Path | Url | None = setting(
        None,
        "directory or URL of the fleet's snapshots; if unset, diloco run uses the run directory, "
        "and a learner with checkpoints uses the synchronizer's URL",
        Group.SAVING,
    )
    automatic: str = setting(
        "all",
        "what a learner does by itself: all or none, followed by any -NAME or +NAME, as in "
        "all,-watchdog",
        Group.COMMAND,
    )


@dataclass(frozen=True, kw_only=True)
class LauncherSettings(PassedSettings):
    """Settings that both launchers take: ``diloco run`` and ``diloco-learner train``."""

    integration: str = choice(
        "",
        "library of the command's trainer, which then joins without a change to the script, on its "
        "share of the data and with its own output folders; a loop of your own needs none",
        Group.COMMAND,
        of=INTEGRATIONS,
    )
    fail_if_ended_early: bool = setting(
        False,
        "exit with 64 if the command ends by itself before 90 % of the run's global steps",
        Group.COMMAND,
    )
    device: str = choice(
        "auto",
        "auto, cpu, cuda (learner i of diloco run uses cuda:(i mod n)) or cuda:0",
        Group.OTHER,
    )
    data_cache_mb: int = setting(
        1024,
        "memory of a learner for the blocks of an indexed corpus, in MB",
        Group.TRAINER,
        bounds=(1, 10_000_000),
    )
    tracker: tuple[str, ...] = choice(
        (), "log every step to tensorboard or wandb (offline), in the run directory", Group.TRAINER
    )


@dataclass(frozen=True, slots=True, kw_only=True)
class ClientSettings(PassedSettings, SecuritySettings):
    """Settings of any learner process, whether it runs a user's script or the shipped trainer.

    Raises:
        UsageError: CONFIG_INVALID, naming the setting.
    """

    address: str = setting(
        "127.0.0.1:50051", "host:port of the synchronizer, or several separated by commas"
    )
    learner_id: str = setting("", "stable id of this learner, which also determines its data shard")
    site: str = setting(
        "", "name of this learner's datacenter; its payloads pass through that site's relay, if any"
    )
    run_id: str = setting("", "id of the run to join; if empty, join whichever run is served")
    journal: Path | None = setting(
        None, "file to append a JSON line to per inner step, for reports and chaos checks"
    )
    slow: float = setting(1.0, "fraction of full speed to train at", bounds=(1e-6, 1.0))
    metrics_address: str | None = setting(
        None, "host:port on which to serve Prometheus metrics over HTTP; off if unset"
    )
    http_insecure: bool = setting(
        False, "allow plaintext metrics beyond loopback while gRPC still requires TLS"
    )
    resume_from: Path | Url | None = setting(
        None,
        "learner checkpoint of a snapshot to resume from, if it exists; deleted after use. Or the "
        "directory or URL of a snapshot, which is kept and used once per restore",
    )
    connections: int = setting(
        0,
        f"TCP connections that carry a large push or update, at most {MAX_CONNECTIONS}; 0 uses "
        "several only if the round trip is long",
    )
    step_timeout_s: float = setting(
        0.0,
        "seconds without progress after which a process that hangs exits with 75, so that it is "
        "restarted; 0 never exits",
        Group.FAULTS,
        bounds=(0.0, 1e6),
    )
    stop_timeout_s: float = setting(
        25.0,
        "seconds that a script gets after SIGTERM to finish its step and save its state",
        Group.FAULTS,
        bounds=(0.0, 1e6),
    )
    check_batches: bool = setting(
        True, "sample the model's inputs, so that the leader can warn of equal or replayed batches"
    )
    merged_buffers: tuple[str, ...] = setting(
        (), "names or patterns of further buffers that are averaged over the learners"
    )
    fingerprints: tuple[str, ...] = setting(
        (),
        "NAME=TEXT pairs, such as code=4f2a, that must equal the run's for the learner to join; "
        "NAME= drops one that the script states",
    )

    @property
    def is_page_open(self) -> bool:
        """Whether other machines may read the metrics."""
        return self.insecure or self.http_insecure

    def pause_after(self, step_s: float) -> float:
        """Seconds to sleep after a step of ``step_s`` seconds, to honour ``pace`` and ``slow``."""
        return max(self.pace, step_s) / self.slow - step_s

    def __post_init__(self) -> None:
        if self.metrics_address is not None:
            parse_address(self.metrics_address)
        if self.site:
            check_site(self.site)
        check_limits(self)
        check_connections(self.connections)
        select(self.automatic)


@dataclass(frozen=True, slots=True, kw_only=True)
class LearnerSettings(ClientSettings, LauncherSettings):
    """Settings of one learner that ``diloco-learner train`` runs.

    Raises:
        UsageError: CONFIG_INVALID, naming the setting.
    """

    command: str = setting(
        "", "your own command to run instead of the shipped trainer, quoted as for a shell"
    )
    min_nodes: int = setting(
        0,
        "fewest nodes on which the command's torchrun island trains on while others are lost, in "
        "a run with data leases; 0 needs all of them",
        bounds=(0, 1_000_000),
    )
    learner_id_file: Path | None = setting(
        None,
        "file that stores the id if learner_id is empty, created with a new id if missing; "
        "each learner needs its own",
    )
    learner_id_pool: Path | None = setting(
        None,
        "folder that identically started learners share; each locks one of its ids, so that a "
        "recreated container takes over from an earlier one",
    )
    join_code: str = setting(
        "",
        "code from `diloco invite`, or a file with it; it provides the address, and a certificate "
        "that is kept in the run directory and renewed",
        secret=True,
    )
    tls_pool: str = setting(
        "",
        "glob of folders that each hold tls.crt, tls.key and ca.crt; the learner locks a free "
        "one and takes its id from that certificate",
    )
    run_dir: Path = setting(Path(), "run directory: data/ is read, metrics/ is written")
    threads: int = setting(
        0, "torch threads; 0 leaves it to PyTorch and OMP_NUM_THREADS", bounds=(0, 4096)
    )
    join_timeout_s: float = setting(
        300.0, "seconds that joining may go without progress", bounds=(0.1, 1e6)
    )
    drained_exit_code: int = setting(
        EXIT_TOLD_TO_LEAVE,
        "exit code after an operator drains this learner; use 0 under a supervisor such as "
        "Docker, which restarts on any non-zero code",
        bounds=(0, 255),
    )
    log_format: str = choice("text", "format of the log", of=LOG_FORMATS)

    def find_default_checkpoints(self, environ: Mapping[str, str]) -> Path | None:
        """Returns their folder in the run directory, unless a variable decides on checkpoints."""
        # An empty variable turns them off, as in a pod whose run directory is temporary.
        is_off = self.recover == "params" or f"{ENV_PREFIX}CHECKPOINTS" in environ
        return None if is_off else self.run_dir.absolute() / "checkpoints"

    def __post_init__(self) -> None:
        read_addresses(self.address)
        ClientSettings.__post_init__(self)  # super() does not work in a dataclass with slots.
        if self.integration and not self.command.strip():
            raise conflict('integration needs a command, as in: --command "python train.py"')
        if self.min_nodes and not self.command.strip():
            raise conflict('min_nodes needs an island, as in: --command "torchrun train.py"')


@dataclass(frozen=True, slots=True, kw_only=True)
class EvaluatorSettings(SecuritySettings):
    """Settings of the evaluator process.

    Raises:
        UsageError: CONFIG_INVALID, naming the setting.
    """

    address: str = same_as(ClientSettings, "address")
    run_dir: Path = setting(Path(), "run directory: data/ is read, metrics/ and model/ are written")
    every: int = setting(50, "global steps between evaluations", bounds=(1, inf))
    evaluate_command: str = setting(
        "", "your script that evaluates the model, such as: python evaluate.py; see Evaluator"
    )
    upload_to: Path | Url | None = setting(
        None, "URL of a folder in object storage that also receives the exported model"
    )
    once: bool = setting(False, "export the newest shared model and exit")
    max_tokens: int = setting(
        65536,
        "maximum held-out tokens per evaluation; fewer by default for a large model on a CPU",
        bounds=(1, inf),
    )
    device: str = choice("cpu", "auto, cpu, cuda or cuda:0")
    log_format: str = same_as(LearnerSettings, "log_format")

    def __post_init__(self) -> None:
        read_addresses(self.address)
        split_command(self.evaluate_command)
        if isinstance(self.upload_to, Path):
            raise invalid(f"upload_to is {self.upload_to}; give a URL such as s3://bucket/model")
        check_limits(self)


def check_connections(connections: int) -> None:
    """Validates the number of connections per payload.

    Raises:
        UsageError: CONFIG_INVALID.
    """
    if not isinstance(connections, int) or not 0 <= connections <= MAX_CONNECTIONS:
        raise invalid(
            f"connections is {connections!r}; a whole number from 1 to {MAX_CONNECTIONS}, or 0 to "
            "choose automatically"
        )


def split_command(text: str) -> tuple[str, ...]:
    """Splits a command into words as a shell does, but expands nothing.

    Raises:
        UsageError: CONFIG_INVALID for an unclosed quotation.
    """
    try:
        return tuple(shlex.split(text))
    except ValueError as error:
        raise invalid(
            f"command {text!r} cannot be split into words ({error}); quote it as for a shell"
        ) from error
