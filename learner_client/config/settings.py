"""Settings of learner and evaluator processes. The synchronizer serves those of the run."""

from __future__ import annotations

from dataclasses import dataclass
from pathlib import Path
from typing import Final

from decoupled_diloco.config.fields import setting
from decoupled_diloco.errors import EXIT_TOLD_TO_LEAVE, Reason, UsageError
from decoupled_diloco.rpc.channel import parse_address
from decoupled_diloco.security.settings import SecuritySettings
from learner_client.config.addresses import read_addresses

RECOVER_MODES: Final = ("params", "peer", "checkpoint")
"""What a learner begins with beside the published parameters; see ``Learner``."""


@dataclass(frozen=True, slots=True, kw_only=True)
class ClientSettings(SecuritySettings):
    """Settings of any learner process, whether it runs a user's script or the shipped trainer.

    Raises:
        UsageError: CONFIG_INVALID, naming the setting.
    """

    address: str = setting(
        "127.0.0.1:50051", "host:port of the synchronizer; of several, separated by commas"
    )
    learner_id: str = setting("", "stable id of this learner; its data shard belongs to it")
    run_id: str = setting("", "run to join; empty takes whichever run is served")
    journal: Path | None = setting(
        None, "file that gets a JSON line per inner step, for reports and chaos verdicts"
    )
    pace: float = setting(0.0, "shortest time of an inner step, seconds")
    slow: float = setting(1.0, "run at this share of the speed, above 0 and at most 1")
    metrics_address: str | None = setting(
        None, "host:port at which Prometheus scrapes this learner over HTTP; none without it"
    )
    http_insecure: bool = setting(
        False, "allow the metrics beyond loopback where everything else has TLS"
    )
    recover: str = setting(
        "peer",
        "what a learner that starts has beside the parameters: params (nothing), peer (another "
        "one's optimizer state) or checkpoint (its own, written as it trains)",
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
        _check_range("slow", self.slow, 1e-6, 1.0)


@dataclass(frozen=True, slots=True, kw_only=True)
class LearnerSettings(ClientSettings):
    """Settings of one learner of the shipped trainer.

    Raises:
        UsageError: CONFIG_INVALID, naming the setting.
    """

    learner_id_file: Path | None = setting(
        None,
        "file that keeps the id where learner_id is empty: read, or written once with a new id; "
        "each learner needs its own",
    )
    tls_pool: str = setting(
        "",
        "pattern of folders with tls.crt, tls.key and ca.crt each: one that no other learner has "
        "taken is used, and the learner is whom it names",
    )
    run_dir: Path = setting(Path(), "run directory: data/ is read, metrics/ is written")
    device: str = setting("auto", "auto, cpu, cuda or cuda:0")
    snapshots: Path | None = setting(
        None, "directory of the fleet's snapshots, for this learner's parts; none without it"
    )
    resume_from: Path | None = setting(
        None, "part of a snapshot to go on from, where it is there; removed once it has served"
    )
    threads: int = setting(0, "torch threads; 0 leaves it to PyTorch and OMP_NUM_THREADS")
    tracker: tuple[str, ...] = setting(
        (), "tensorboard or wandb (offline): curves of every step, in the run directory"
    )
    join_timeout_s: float = setting(300.0, "longest wait for the first parameters, seconds")
    checkpoint_every_s: float = setting(
        60.0, "seconds between two checkpoints, with recover = checkpoint; the disk bears the cost"
    )
    drained_exit_code: int = setting(
        EXIT_TOLD_TO_LEAVE,
        "exit code once an operator has drained this learner; 0 where failures are started again, "
        "whatever their code, as Docker does",
    )
    log_format: str = setting("text", "text or json")

    def __post_init__(self) -> None:
        check_process(self.address, self.log_format)
        ClientSettings.__post_init__(self)  # super() does not work in a dataclass with slots.
        _check_range("threads", self.threads, 0, 4096)
        _check_range("join_timeout_s", self.join_timeout_s, 0.1, 1e6)
        _check_range("checkpoint_every_s", self.checkpoint_every_s, 0.0, 1e6)
        _check_range("drained_exit_code", self.drained_exit_code, 0, 255)


@dataclass(frozen=True, slots=True, kw_only=True)
class EvaluatorSettings(SecuritySettings):
    """What the evaluator watches, and how often it measures.

    Raises:
        UsageError: CONFIG_INVALID, naming the setting.
    """

    address: str = setting(
        "127.0.0.1:50051", "host:port of the synchronizer; of several, separated by commas"
    )
    run_dir: Path = setting(Path(), "run directory: data/ is read, metrics/ and model/ are written")
    every: int = setting(50, "global steps between two evaluations")
    once: bool = setting(False, "write the model from the newest published copy, and end")
    max_tokens: int = setting(65536, "held-out tokens per evaluation, at most")
    device: str = setting("cpu", "auto, cpu, cuda or cuda:0")
    log_format: str = setting("text", "text or json")

    def __post_init__(self) -> None:
        check_process(self.address, self.log_format)
        for name in ("every", "max_tokens"):
            if getattr(self, name) < 1:
                raise UsageError(
                    Reason.CONFIG_INVALID, f"{name} is {getattr(self, name)}; at least 1"
                )


def check_process(address: str, log_format: str) -> None:
    """Checks what every process has.

    Raises:
        UsageError: CONFIG_INVALID.
    """
    read_addresses(address)
    if log_format not in ("text", "json"):
        raise UsageError(Reason.CONFIG_INVALID, f"log_format is {log_format!r}; one of text, json")


def _check_range(name: str, value: float, low: float, high: float) -> None:
    if not low <= value <= high:
        raise UsageError(Reason.CONFIG_INVALID, f"{name} is {value}; between {low} and {high}")
