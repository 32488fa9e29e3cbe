"""The state that a learner's streams share."""

from collections.abc import Callable
from dataclasses import dataclass
from typing import Any, NamedTuple

from decoupled_diloco.v1 import synchronizer_pb2, types_pb2
from learner_client.checkpoint.snapshots import SnapshotExchange
from learner_client.core.reports import Signals, StepReport
from learner_client.data.leased_data import LeasedData
from learner_client.options import LearnerOptions
from learner_client.state.exchange import Exchange
from learner_client.sync.carrier import AnyCarrier
from learner_client.sync.lease_messages import add_places
from learner_client.sync.routes import Routes
from learner_client.transport.grpc import Transport
from learner_client.transport.leaders import LeaderSearch
from learner_client.transport.runtime import Runtime


class ProcessState(NamedTuple):
    """Callbacks that describe this process's activity and signals. Any thread may call them.

    Attributes:
        idle_seconds: the time since the training thread last progressed; None if it is unknown.
        is_paused: whether that thread has a reason not to step.
        is_terminated: whether the process ends because of SIGTERM.
        stop_signal: the name of a signal that came during training, or an empty string.
    """

    idle_seconds: Callable[[], float | None]
    is_paused: Callable[[], bool]
    is_terminated: Callable[[], bool]
    stop_signal: Callable[[], str]


@dataclass(frozen=True, slots=True, kw_only=True)
class LearnerLink:
    """One learner's connection and state, shared by all of its streams. ``name`` is its id."""

    name: str
    options: LearnerOptions
    exchange: Exchange
    data: LeasedData
    snapshots: SnapshotExchange
    carrier: AnyCarrier
    search: LeaderSearch
    transport: Transport
    routes: Routes
    runtime: Runtime

    def clock(self, **fields: Any) -> types_pb2.Clock:  # noqa: ANN401 - of the message
        """Returns the local step and the fragments' global steps, unless ``fields`` has others."""
        if self.exchange.last_grant is None:  # The run has not admitted the learner yet.
            return types_pb2.Clock(sender=self.name)
        core = self.exchange.core
        fields.setdefault("own_step", core.local_step)
        fields.setdefault("known_global_steps", core.known_global_steps)
        return types_pb2.Clock(
            sender=self.name,
            term=core.term,
            snapshot=self.snapshots.recorded,
            checkpoint_progress=self.snapshots.progress,
            **fields,
        )

    def encode_report(self, report: StepReport) -> synchronizer_pb2.InnerStep:
        """Converts a report to its protobuf message."""
        step = synchronizer_pb2.InnerStep(
            # Training may have gone on, so the clock is set back to the reported step.
            clock=self.clock(own_step=report.local_step, known_global_steps=report.applied),
            num_tokens=report.num_tokens,
            num_steps=report.num_steps,
            loss=report.loss,
            step_seconds=report.step_s,
            overhead_seconds=report.overhead_s,
            trace=self.exchange.trace.to_send(),
            is_fine_tuning=self.exchange.is_fine_tuning,
            signals=_signals_message(self.exchange.signals),
        )
        add_places(step, report.data_places)
        return step


def _signals_message(signals: Signals) -> synchronizer_pb2.TrainingSignals:
    fields = signals._asdict()
    del fields["loaders"]  # They travel in a field of their own.
    for name in ("opening", "first_opening"):
        fields[name] = fields[name] and fields[name]._asdict()
    return synchronizer_pb2.TrainingSignals(**fields)
