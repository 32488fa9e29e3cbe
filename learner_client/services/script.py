"""The script's declarations and services, and the base class of the guesses that add to them."""

from __future__ import annotations

import logging
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field
from typing import ClassVar

from torch.optim import Optimizer

from decoupled_diloco.errors import Reason
from learner_client.data.position import DataPosition
from learner_client.options import LearnerOptions
from learner_client.services.probe import LoopProbe
from learner_client.services.schedule import GlobalSchedule
from learner_client.services.termination import Termination
from learner_client.services.watchdog import Watchdog
from learner_client.session import Session

_LOG = logging.getLogger("learner_client")

ScriptWarning = tuple[str, str]
"""A reason code and a message."""


@dataclass(kw_only=True)
class Script:
    """One process's declarations and services.

    Attributes:
        options: the resolved arguments.
        rank: 0 for a single process.
        model: the model as the script gave it; of several pipeline stages, the first.
        optimizers: the optimizers that the script has passed.
        session: the connection to the run. Only rank 0 has it.
    """

    options: LearnerOptions
    rank: int
    model: object
    optimizers: Sequence[Optimizer]
    position: DataPosition
    schedule: GlobalSchedule
    probe: LoopProbe
    termination: Termination
    watchdog: Watchdog
    session: Session | None = None
    _unsent: list[ScriptWarning] = field(default_factory=list)
    _raised: set[str] = field(default_factory=set)

    def warn(self, reason: Reason, message: str) -> None:
        """Issues a warning in the run. Ranks other than 0 send it with their next step."""
        if self.session is None:
            _LOG.warning("rank %d: %s: %s", self.rank, reason, message)
            self._unsent.append((reason, message))
        else:
            self._raised.add(reason)
            self.session.warn(reason, message)

    def take_unsent(self) -> list[ScriptWarning]:
        """Removes and returns the warnings that this rank has yet to send to rank 0."""
        unsent = self._unsent
        self._unsent = []
        return unsent

    def relay(self, warnings: Iterable[ScriptWarning]) -> None:
        """Issues other ranks' warnings on rank 0, once per reason, since all run one script."""
        for reason, message in warnings:
            if reason not in self._raised:
                self.warn(Reason(reason), message)


class Guess:
    """Infers something that the script has not declared. Every rank has its own.

    The hooks run on the training thread. A guess acts only through the services and the session of
    its `Script`, and calls `warn` whenever it changes what the script would have done.

    Attributes:
        name: its name in the setting ``automatic``.
    """

    name: ClassVar[str]

    def __init__(self, script: Script) -> None:
        self.script = script

    def on_join(self) -> None:
        """Runs once the model has the run's weights, before loaders and schedulers move."""

    def on_batch(self, batch: object) -> None:
        """Runs for each batch that ``batches`` yields."""

    def before_step(self) -> None:
        """Runs after the optimizer's step, before the session counts it and writes updates."""

    def after_step(self) -> None:
        """Runs last, before the script's next step."""

    def on_leave(self) -> None:
        """Removes what `on_join` has installed. It runs once, before the last checkpoint."""

    def warn(self, reason: Reason, message: str) -> None:
        """Raises a warning in the run that names this guess and its switch."""
        self.script.warn(reason, self.with_switch(message))

    def with_switch(self, message: str) -> str:
        """Adds the name of this guess and its switch to a message."""
        return (
            f"{message}. This is the guess {self.name}; to turn it off, add -{self.name} to "
            "automatic or DILOCO_AUTOMATIC"
        )
