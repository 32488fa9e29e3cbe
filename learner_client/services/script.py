"""The script's declarations and services, and the way from a rank's warnings to the run."""

from __future__ import annotations

import logging
from collections.abc import Iterable
from dataclasses import dataclass, field

from decoupled_diloco.errors import Reason
from learner_client.data.position import DataPosition
from learner_client.options import LearnerOptions
from learner_client.services.probe import LoopProbe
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
        session: the connection to the run. Only rank 0 has it.
    """

    options: LearnerOptions
    rank: int
    model: object
    position: DataPosition
    probe: LoopProbe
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
