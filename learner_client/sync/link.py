"""A learner's identity and the state that its streams share."""

from collections.abc import Callable
from dataclasses import dataclass, field
from typing import NamedTuple

from decoupled_diloco.rpc.frozen import FrozenTensor
from decoupled_diloco.v1 import synchronizer_pb2, types_pb2
from learner_client.checkpoint.snapshots import SnapshotExchange
from learner_client.core.reports import Signals, StepReport
from learner_client.data.leased_data import LeasedData
from learner_client.state.exchange import Exchange
from learner_client.sync.carrier import AnyCarrier
from learner_client.sync.lease_messages import add_places
from learner_client.sync.routes import Routes
from learner_client.transport.base import Transport
from learner_client.transport.runtime import Runtime


@dataclass(frozen=True, slots=True, kw_only=True)
class Identity:
    """The identity that a learner sends when it joins.

    Attributes:
        learner_id: stable id.
        run_id: the run to join. Empty accepts any run.
        site: its datacenter, or empty.
        labels: key-value metadata for operators.
        fingerprints: texts by name, which the synchronizer compares with the run's.
        script: the digest of the user's script.
        tokens_per_step: what the script has declared, over all ranks; 0 if it has not.
        frozen: the model's frozen tensors, which the synchronizer compares with the run's.
        export_names: the model's `ExportNames` as JSON, which a new run stores.
    """

    learner_id: str
    run_id: str = ""
    site: str = ""
    labels: dict[str, str] = field(default_factory=dict)
    fingerprints: dict[str, str] = field(default_factory=dict)
    script: str = ""
    tokens_per_step: int = 0
    frozen: tuple[FrozenTensor, ...] = ()
    export_names: str = ""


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
    """One learner's connection and state, shared by all of its streams."""

    identity: Identity
    exchange: Exchange
    data: LeasedData
    snapshots: SnapshotExchange
    carrier: AnyCarrier
    transport: Transport
    routes: Routes
    runtime: Runtime

    def clock(self) -> types_pb2.Clock:
        """Returns the local step and the fragments' global steps, which most messages carry."""
        if self.exchange.last_grant is None:  # The run has not admitted the learner yet.
            return types_pb2.Clock(sender=self.identity.learner_id)
        core = self.exchange.core
        return types_pb2.Clock(
            sender=self.identity.learner_id,
            term=core.term,
            own_step=core.local_step,
            known_global_steps=core.known_global_steps,
            snapshot=self.snapshots.recorded,
            checkpoint_progress=self.snapshots.progress,
        )

    def encode_report(self, report: StepReport) -> synchronizer_pb2.InnerStep:
        """Converts a report to its protobuf message."""
        # Training may have gone on, so the clock is set back to the reported step.
        clock = self.clock()
        clock.own_step = report.local_step
        del clock.known_global_steps[:]
        clock.known_global_steps.extend(report.applied)
        step = synchronizer_pb2.InnerStep(
            clock=clock,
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
    opening, first_opening = (
        None if batches is None else synchronizer_pb2.BatchOpening(**batches._asdict())
        for batches in (signals.opening, signals.first_opening)
    )
    return synchronizer_pb2.TrainingSignals(
        learning_rate=signals.learning_rate,
        opening=opening,
        first_opening=first_opening,
        epochs=signals.epochs,
        steps_left=signals.steps_left,
        uses_muon=signals.uses_muon,
    )
