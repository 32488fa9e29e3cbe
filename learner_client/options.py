"""The arguments of ``Learner`` and ``Island``, resolved once against the ``DILOCO_*`` variables."""

import os
from collections.abc import Callable, Collection, Mapping, Sequence
from dataclasses import dataclass, field, fields
from pathlib import Path
from typing import Final

from decoupled_diloco.errors import invalid
from decoupled_diloco.security.credentials import Security
from decoupled_diloco.settings import RunSettings
from decoupled_diloco.values.fingerprints import check_fingerprints
from decoupled_diloco.values.urls import Url
from learner_client.checkpoint.snapshots import SnapshotDirectory
from learner_client.checkpoint.stateful import Stateful
from learner_client.config.automatic import select
from learner_client.config.environment import (
    ScriptSettings,
    choose_mode,
    local_settings,
    read_environment,
)
from learner_client.config.settings import ClientSettings, check_connections
from learner_client.monitoring.journal import LearnerJournal
from learner_client.transport.grpc import GrpcTransport
from learner_client.transport.runtime import Runtime

_UPDATE_CHECKS: Final = frozenset({"stale_weights", "undone_updates", "equal_replicas"})
"""The checks that ``check_updates`` turns on or off."""


@dataclass(kw_only=True)
class LearnerOptions:
    """The arguments that do not describe the model or its optimizer. See ``Learner`` for each.

    An omitted one gets its default here. Those that only rank 0 of an island needs, such as the
    address, are not required yet.

    Attributes:
        client: the settings, in which the arguments on checkpoints have replaced the variables.
        is_local: whether the learner trains without a synchronizer.
        is_alone: whether it does so because nothing names a fleet, and not by ``mode``.
        behaviors: the names of the services and checks that are on.

    The arguments that begin with an underscore are private to this project and its tests:

    - ``_environ``: the variables, instead of ``os.environ``, or settings that were read from them.
    - ``_connect``: opens a transport to an address, instead of gRPC.
    - ``_runtime``: the clock, random generator and threading of the background work.

    Raises:
        UsageError: an argument or a variable is invalid.
    """

    learner_id: str | None = None
    mode: str | None = None
    settings: RunSettings | None = None
    address: str | Sequence[str] = ""
    run_id: str | None = None
    frozen_weights: str | None = None
    merged_buffers: str | Collection[str] | None = None
    recover: str | None = None
    checkpoints: str | Path | Url | None = None
    checkpoint_every_s: float | None = None
    resume_from: str | Path | Url | None = None
    snapshots: SnapshotDirectory | str | Path | Url | None = None
    stateful: Mapping[str, Stateful] | None = None
    labels: Mapping[str, str] | None = None
    fingerprints: Mapping[str, str] | None = None
    tokenizer: object = None
    join_timeout_s: float | None = 300.0
    automatic: str | Collection[str] | None = None
    check_updates: bool | str | None = None
    exit_on_sigterm: bool | None = None
    security: Security | None = None
    connections: int | None = None
    metrics_address: str | None = None
    journal: str | Path | LearnerJournal | None = None
    _environ: Mapping[str, str] | ClientSettings | None = None
    _connect: Callable[[str], GrpcTransport] | None = None
    _runtime: Runtime | None = None
    client: ScriptSettings = field(init=False)
    is_local: bool = field(init=False)
    is_alone: bool = field(init=False)
    behaviors: frozenset[str] = field(init=False)

    def __post_init__(self) -> None:
        self.settings = local_settings(
            choose_mode(vars(self)), self.settings, is_alone=self.mode is None
        )
        self.is_local = self.settings is not None
        self.is_alone = self.is_local and self.mode is None
        self._environ = os.environ if self._environ is None else self._environ
        self.client = client = self._read_settings(self._environ)
        self.frozen_weights = self.frozen_weights or client.frozen_weights
        if self.learner_id == "":
            raise invalid("learner_id is empty; give a stable name")
        self.learner_id = self.learner_id or ("local" if self.is_local else client.learner_id)
        for name in ("run_id", "merged_buffers", "connections"):
            if getattr(self, name) is None:
                setattr(self, name, getattr(client, name))
        for name in ("address", "metrics_address", "journal"):
            setattr(self, name, getattr(self, name) or getattr(client, name))
        check_connections(self.connections or 0)
        self.fingerprints = _resolve_fingerprints(self.fingerprints or {}, client.fingerprints)
        self.behaviors = self._select_behaviors()
        if self.tokenizer is not None and not hasattr(self.tokenizer, "save_pretrained"):
            raise invalid(
                f"tokenizer is a {type(self.tokenizer).__name__}, which has no save_pretrained; "
                "give a tokenizer or a processor of transformers, or leave it out"
            )

    def load_security(self) -> Security:
        """Returns ``security``, or reads the files that the variables name."""
        return self.security or self.client.security()

    def _select_behaviors(self) -> frozenset[str]:
        """Applies the variable, then the argument, then the switches of single behaviors."""
        names = select(self.client.automatic)
        if self.automatic is not None:
            names = select(self.automatic, names)
        if not self.client.check_batches:
            names -= {"same_batches"}
        if self.check_updates is not None:
            names = names | _UPDATE_CHECKS if self.check_updates else names - _UPDATE_CHECKS
        return names | {"signals"} if self.exit_on_sigterm else names

    def _read_settings(self, environ: Mapping[str, str] | ClientSettings) -> ScriptSettings:
        if isinstance(environ, ClientSettings):
            return ScriptSettings(
                **{x.name: getattr(environ, x.name) for x in fields(ClientSettings)}
            )
        locations = {
            "checkpoints": self.checkpoints,
            "resume_from": self.resume_from,
            "snapshots": None,
        }
        if self.is_local:  # The variables describe a fleet's storage.
            locations = {name: given or "" for name, given in locations.items()}
        return read_environment(environ, checkpoint_every_s=self.checkpoint_every_s, **locations)


def _resolve_fingerprints(given: Mapping[str, str], pairs: Sequence[str]) -> dict[str, str]:
    """The variable wins, so that an operator can drop what an unchanged script states."""
    stated = check_fingerprints(given)
    for pair in pairs:
        name, equals, value = pair.partition("=")
        if not equals:
            raise invalid(f"DILOCO_FINGERPRINTS has {pair!r}; write NAME=TEXT")
        stated[name] = value
    return check_fingerprints({name: value for name, value in stated.items() if value})
