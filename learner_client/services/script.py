"""The script's declarations and services, and the way from a rank's warnings to the run."""

import logging
import math
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field

from torch import Tensor
from torch.optim import Optimizer

from decoupled_diloco.errors import Reason
from decoupled_diloco.values.fingerprints import Opening
from learner_client.core.reports import LoaderNotes, Signals
from learner_client.data.position import DataPosition
from learner_client.model.optimizers import uses_muon
from learner_client.options import LearnerOptions
from learner_client.services.watchdog import Watchdog
from learner_client.session import Session

_LOG = logging.getLogger("learner_client")

ScriptWarning = tuple[str, str]
"""A reason code and a message."""


@dataclass(eq=False)
class LoopProbe:
    """Reads the learning rate and the epochs of each inner step. An island reports rank 0's.

    Attributes:
        recorded_rate: a learning rate to report instead of the optimizers'.
        recorded_epochs: passes over the data to report instead of the loaders'.
        steps_left: the steps until a trainer's limit, if it has one.
        opening: the first batches of this process, if they are known.
        uses_muon: see `Signals`.
    """

    _position: DataPosition
    _optimizers: Sequence[Optimizer]
    recorded_rate: float | None = None
    recorded_epochs: float | None = None
    steps_left: int | None = None
    opening: Opening | None = None

    def __post_init__(self) -> None:
        self.uses_muon = uses_muon(self._optimizers)

    def signals(self, loaders: LoaderNotes | None = None) -> Signals:
        """Describes an inner step, with all ranks' ``loaders``. Call it before schedulers move."""
        rate = self.read_rate() if self.recorded_rate is None else self.recorded_rate
        passes = self._position.num_passes
        epochs = passes if self.recorded_epochs is None else self.recorded_epochs
        first = self._position.first_opening
        first = None if first == self.opening else first
        return Signals(rate, self.opening, first, loaders, epochs, self.steps_left, self.uses_muon)

    def read_rate(self) -> float | None:
        """Returns the groups' highest rate. It skips rates on a GPU, to avoid waiting for it."""
        groups = (x for each in self._optimizers for x in getattr(each, "param_groups", ()))
        rates = [group.get("lr") for group in groups]
        readable = [float(x) for x in rates if isinstance(x, (int, float)) or _is_host_scalar(x)]
        return max(filter(math.isfinite, readable), default=None)


def _is_host_scalar(value: object) -> bool:
    return isinstance(value, Tensor) and value.is_cpu and value.numel() == 1


@dataclass(kw_only=True)
class Script:
    """One process's declarations and services.

    Attributes:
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
