"""Connects a learner to its journal and its metrics endpoint."""

from __future__ import annotations

import contextlib
from collections.abc import Iterator
from pathlib import Path

from learner_client.core.connection import Change
from learner_client.core.leadership import Move
from learner_client.monitoring.journal import LearnerJournal
from learner_client.monitoring.metrics import LearnerCollector, serve_metrics
from learner_client.monitoring.progress import ProgressLines


class Monitor:
    """Holds the monitoring arguments of a ``Learner``. See there for their meaning.

    Attributes:
        journal: the journal. One given as a path records nothing until `running` opens it.
        progress: the lines that show a site's progress.
    """

    def __init__(
        self, journal: str | Path | LearnerJournal | None, metrics_address: str | None
    ) -> None:
        self.journal = journal if isinstance(journal, LearnerJournal) else LearnerJournal(None)
        self.progress = ProgressLines()
        self._path = Path(journal) if isinstance(journal, str | Path) else None
        self._metrics_address = metrics_address

    @contextlib.contextmanager
    def running(self, metrics: LearnerCollector, *, insecure: bool) -> Iterator[None]:
        """Keeps the journal open and serves the metrics; raises as ``serve_metrics``."""
        with contextlib.ExitStack() as opened:
            if self._path is not None:
                self.journal = opened.enter_context(contextlib.closing(LearnerJournal(self._path)))
            with serve_metrics(self._metrics_address, metrics, insecure=insecure):
                yield

    def on_change(self, change: Change) -> None:
        """Forwards a state change to the journal that is open now."""
        self.journal.on_change(change)

    def on_move(self, move: Move) -> None:
        """Forwards a switch of synchronizers to the journal that is open now."""
        self.journal.on_move(move)
