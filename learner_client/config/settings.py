"""Settings of learner and evaluator processes. Run settings come from the synchronizer."""

from __future__ import annotations

from dataclasses import dataclass
from pathlib import Path
from typing import Final

from decoupled_diloco.config.fields import choice, setting
from decoupled_diloco.errors import EXIT_TOLD_TO_LEAVE, Reason, UsageError
from decoupled_diloco.rpc.channel import parse_address
from decoupled_diloco.rpc.stripes import MAX_CONNECTIONS
from decoupled_diloco.security.settings import SecuritySettings
from decoupled_diloco.values.urls import Url
from learner_client.config.addresses import read_addresses

RECOVER_MODES: Final = ("params", "peer", "checkpoint")
"""Values of ``recover``. See ``Learner``."""

INTEGRATIONS: Final = ("huggingface", "trl", "lightning", "torchtitan")
INTEGRATION_HELP: Final = (
    "huggingface, trl, lightning or torchtitan: the command's trainer joins without a change to "
    "the script, on its share of the data and with its own output folders"
)


@dataclass(frozen=True, slots=True, kw_only=True)
class ClientSettings(SecuritySettings):
    """Settings of any learner process, whether it runs a user's script or the shipped trainer.

    Raises:
        UsageError: CONFIG_INVALID, naming the setting.
    """

    address: str = setting(
        "127.0.0.1:50051", "host:port of the synchronizer, or several separated by commas"
    )
    learner_id: str = setting("", "stable id of this learner, which also determines its data shard")
    run_id: str = setting("", "id of the run to join; if empty, join whichever run is served")
    journal: Path | None = setting(
        None, "file to append a JSON line to per inner step, for reports and chaos checks"
    )
    pace: float = setting(0.0, "minimum duration of an inner step, in seconds")
    slow: float = setting(1.0, "fraction of full speed to train at, above 0 and at most 1")
    metrics_address: str | None = setting(
        None, "host:port on which to serve Prometheus metrics over HTTP; off if unset"
    )
    http_insecure: bool = setting(
        False, "allow plaintext metrics beyond loopback while gRPC still requires TLS"
    )
    recover: str = choice(
        "peer",
        "source of the optimizer state at start: peer (another learner, or else this learner's "
        "checkpoint), checkpoint (the reverse) or params (none)",
    )
    checkpoints: Path | Url | None = setting(
        None,
        "directory or URL for this learner's own checkpoint, which learners may share; off if "
        "unset, except that recover = checkpoint lets the shipped trainer use its run directory",
    )
    checkpoint_every_s: float = setting(60.0, "seconds between this learner's own checkpoints")
    snapshots: Path | Url | None = setting(
        None,
        "directory or URL for this learner's checkpoints in fleet snapshots; if unset, a learner "
        "with checkpoints uses the synchronizer's URL",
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
        "seconds without progress after which a hung process exits with 75, so that it is "
        "restarted; 0 never exits",
    )
    stop_timeout_s: float = setting(
        25.0, "seconds that a script gets after SIGTERM to finish its step and save its state"
    )
    check_batches: bool = setting(
        True, "hook the model's inputs, so that the leader can warn of equal or replayed batches"
    )
    merged_buffers: tuple[str, ...] = setting(
        (), "names or patterns of the model's buffers that are averaged over the learners"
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
        if self.recover not in RECOVER_MODES:
            raise UsageError(
                Reason.CONFIG_INVALID,
                f"recover is {self.recover!r}; one of {', '.join(RECOVER_MODES)}",
            )
        _check_range("pace", self.pace, 0.0, 3600.0)
        _check_range("checkpoint_every_s", self.checkpoint_every_s, 0.0, 1e6)
        _check_range("slow", self.slow, 1e-6, 1.0)
        _check_range("step_timeout_s", self.step_timeout_s, 0.0, 1e6)
        _check_range("stop_timeout_s", self.stop_timeout_s, 0.0, 1e6)
        check_connections(self.connections)


@dataclass(frozen=True, slots=True, kw_only=True)
class LearnerSettings(ClientSettings):
    """Settings of one learner that ``diloco-learner train`` runs.

    Raises:
        UsageError: CONFIG_INVALID, naming the setting.
    """

    command: str = setting(
        "", "your own command to run instead of the shipped trainer, quoted as for a shell"
    )
    integration: str = choice("", INTEGRATION_HELP)
    learner_id_file: Path | None = setting(
        None,
        "file that stores the id if learner_id is empty, created with a new id if missing; "
        "each learner needs its own",
    )
    tls_pool: str = setting(
        "",
        "glob of folders that each hold tls.crt, tls.key and ca.crt; the learner locks a free "
        "one and takes its id from that certificate",
    )
    run_dir: Path = setting(Path(), "run directory: data/ is read, metrics/ is written")
    device: str = choice("auto", "auto, cpu, cuda or cuda:0")
    data_cache_mb: int = setting(1024, "memory for the blocks of an indexed corpus, in MB")
    threads: int = setting(0, "torch threads; 0 leaves it to PyTorch and OMP_NUM_THREADS")
    tracker: tuple[str, ...] = choice(
        (), "log every step to tensorboard or wandb (offline), in the run directory"
    )
    join_timeout_s: float = setting(300.0, "seconds that joining may go without progress")
    drained_exit_code: int = setting(
        EXIT_TOLD_TO_LEAVE,
        "exit code after an operator drains this learner; use 0 under a supervisor such as "
        "Docker, which restarts on any non-zero code",
    )
    fail_if_ended_early: bool = setting(
        False, "exit with 64 if the command ends by itself before 90 % of the run's global steps"
    )
    log_format: str = choice("text", "text or json")

    def __post_init__(self) -> None:
        check_process(self.address, self.log_format)
        ClientSettings.__post_init__(self)  # super() does not work in a dataclass with slots.
        check_integration(self.integration)
        if self.integration and not self.command.strip():
            raise UsageError(
                Reason.CONFIG_CONFLICT,
                'integration needs a command, as in: --command "python train.py"',
            )
        _check_range("data_cache_mb", self.data_cache_mb, 1, 1e7)
        _check_range("threads", self.threads, 0, 4096)
        _check_range("join_timeout_s", self.join_timeout_s, 0.1, 1e6)
        _check_range("drained_exit_code", self.drained_exit_code, 0, 255)


@dataclass(frozen=True, slots=True, kw_only=True)
class EvaluatorSettings(SecuritySettings):
    """Settings of the evaluator process.

    Raises:
        UsageError: CONFIG_INVALID, naming the setting.
    """

    address: str = setting(
        "127.0.0.1:50051", "host:port of the synchronizer, or several separated by commas"
    )
    run_dir: Path = setting(Path(), "run directory: data/ is read, metrics/ and model/ are written")
    every: int = setting(50, "global steps between evaluations")
    upload_to: Path | Url | None = setting(
        None, "URL of a folder in object storage that also receives the exported model"
    )
    once: bool = setting(False, "export the newest published model and exit")
    max_tokens: int = setting(
        65536, "maximum held-out tokens per evaluation; fewer by default for a large model on a CPU"
    )
    device: str = choice("cpu", "auto, cpu, cuda or cuda:0")
    log_format: str = choice("text", "text or json")

    def __post_init__(self) -> None:
        check_process(self.address, self.log_format)
        if isinstance(self.upload_to, Path):
            raise UsageError(
                Reason.CONFIG_INVALID,
                f"upload_to is {self.upload_to}; give a URL such as s3://bucket/model",
            )
        for name in ("every", "max_tokens"):
            if getattr(self, name) < 1:
                raise UsageError(
                    Reason.CONFIG_INVALID, f"{name} is {getattr(self, name)}; at least 1"
                )


def check_process(address: str, log_format: str) -> None:
    """Validates the settings that learners and the evaluator share.

    Raises:
        UsageError: CONFIG_INVALID.
    """
    read_addresses(address)
    if log_format not in ("text", "json"):
        raise UsageError(Reason.CONFIG_INVALID, f"log_format is {log_format!r}; one of text, json")


def check_integration(integration: str) -> None:
    """Validates the name of a trainer's library, which may be empty.

    Raises:
        UsageError: CONFIG_INVALID.
    """
    if integration and integration not in INTEGRATIONS:
        raise UsageError(
            Reason.CONFIG_INVALID,
            f"integration is {integration!r}; one of {', '.join(INTEGRATIONS)}. A loop of your own "
            "needs none, and enters a Learner or Island instead",
        )


def check_connections(connections: int) -> None:
    """Validates the number of connections per payload.

    Raises:
        UsageError: CONFIG_INVALID.
    """
    if not isinstance(connections, int) or not 0 <= connections <= MAX_CONNECTIONS:
        raise UsageError(
            Reason.CONFIG_INVALID,
            f"connections is {connections!r}; a whole number from 1 to {MAX_CONNECTIONS}, or 0 to "
            "choose automatically",
        )


def _check_range(name: str, value: float, low: float, high: float) -> None:
    if not low <= value <= high:
        raise UsageError(Reason.CONFIG_INVALID, f"{name} is {value}; between {low} and {high}")
