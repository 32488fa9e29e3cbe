"""What a loop wants to know of its learner: the part of ``Learner`` that changes nothing."""

from __future__ import annotations

from decoupled_diloco.errors import Reason, UsageError
from decoupled_diloco.security.credentials import Security
from decoupled_diloco.settings import RunSettings
from decoupled_diloco.versions import Incarnation, Version
from learner_client.core.connection import State
from learner_client.data import LeasedData
from learner_client.exchange import Exchange
from learner_client.grants import Grant
from learner_client.leaders import LeaderSearch
from learner_client.metrics import LearnerCollector
from learner_client.overhead import Overhead, OverheadMeter
from learner_client.passes import Batching
from learner_client.status import LearnerStatus, status_of


class LearnerView(Batching):
    """Where a ``Learner`` stands in its run.

    Attributes:
        metrics: what Prometheus may scrape, for a registry or for ``serve_metrics``.
        trace: what it tells for the tape of the run.
    """

    def __init__(self, learner_id: str, exchange: Exchange, security: Security) -> None:
        if not learner_id:
            raise UsageError(Reason.CONFIG_INVALID, "learner_id is empty; give a stable name")
        self._exchange = exchange
        self._search: LeaderSearch | None = None
        self._meter = OverheadMeter()
        self.metrics = LearnerCollector(learner_id, exchange, self._meter, security)
        self.trace = exchange.trace

    @property
    def finished(self) -> bool:
        """True once the run is complete."""
        if self._exchange.connection.state is State.FINISHED:
            return True
        total = self.settings.total_global_steps
        return total > 0 and self.global_step >= total

    @property
    def draining(self) -> bool:
        """True once this learner was asked to finish its step and leave."""
        return self._exchange.connection.state is State.DRAINING

    @property
    def global_step(self) -> int:
        """Global step of the newest update applied; learning-rate schedules follow it."""
        self._granted()
        return self._exchange.core.global_step

    @property
    def global_version(self) -> Version:
        """Term, global step and digest of the newest update applied.

        A global step may come twice, as after going back to a snapshot; a version never does.
        ``status.versions`` has that of every fragment.
        """
        self._granted()
        versions = self._exchange.core.versions.values()
        return max(versions, key=lambda v: (v.term, v.global_step, v.digest))

    @property
    def local_step(self) -> int:
        """Inner steps over all lives of this learner id: where its data goes on."""
        self._granted()
        return self._exchange.core.local_step

    @property
    def shard(self) -> int:
        """Data shard of this learner id; below ``settings.num_learners`` where shards are fixed."""
        return self._granted().shard

    @property
    def data(self) -> LeasedData:
        """Which samples to train on, where the run leases its data."""
        self._granted()
        return self._exchange.data

    @property
    def settings(self) -> RunSettings:
        """Settings of the run, as served."""
        return self._granted().settings

    @property
    def incarnation(self) -> Incarnation:
        """This life of the learner."""
        return self._granted().incarnation

    @property
    def overhead(self) -> Overhead:
        """Time inside ``step``."""
        return self._meter.read()

    @property
    def status(self) -> LearnerStatus:
        """How the learner stands."""
        address = "" if self._search is None else self._search.leadership.current
        return status_of(self._exchange, address)

    def _granted(self) -> Grant:
        if self._exchange.grant is None:
            raise UsageError(Reason.CONFIG_CONFLICT, "the learner has not joined; enter it first")
        return self._exchange.grant
