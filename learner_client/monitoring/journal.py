"""The learner's journal, from which ``diloco run`` and ``diloco chaos`` make their reports."""

import dataclasses
import math
import os
from pathlib import Path

from decoupled_diloco.errors import DilocoError
from decoupled_diloco.rpc.calls import num_calls
from decoupled_diloco.telemetry.journal import Journal
from decoupled_diloco.values.versions import Version
from learner_client.core.connection import Change
from learner_client.core.leadership import Move
from learner_client.core.reports import StepReport
from learner_client.state.exchange import Exchange
from learner_client.state.grants import View


class LearnerJournal(Journal):
    """Appends one JSON line per inner step and per change of the connection.

    Opening it writes a ``start`` line, which separates this process from earlier ones.

    Args:
        path: the file; None records nothing.

    Raises:
        DilocoError: ``STORAGE_FAILED`` or ``DISK_FULL`` if the file cannot be opened.
    """

    def __init__(self, path: Path | None) -> None:
        super().__init__(path)
        self._versions: dict[int, Version] = {}
        self._calls_at_join = 0
        self._error: DilocoError | None = None
        self.write("start", pid=os.getpid())

    def on_error(self, error: BaseException | None) -> None:
        """Records an error of the library once, for the launcher. Others are ignored."""
        if isinstance(error, DilocoError) and error is not self._error:
            self._error = error
            self.write("error", reason=error.reason, message=error.message)

    def on_change(self, change: Change) -> None:
        """Records a change of the learner's state."""
        self.write(
            "online" if change.online else "offline",
            state=str(change.state),
            reason=change.reason,
            detail=change.detail,
        )

    def on_move(self, move: Move) -> None:
        """Records a move to another synchronizer."""
        self.write("moved", **dataclasses.asdict(move))

    def on_join(self, exchange: Exchange) -> None:
        """Records that the learner has received the published parameters and starts training."""
        self._calls_at_join = num_calls()
        self.write(
            "joined",
            incarnation=str(exchange.grant.incarnation),
            local_step=exchange.core.local_step,
            shard=exchange.grant.shard,
            global_step=exchange.core.global_step,
            total_global_steps=exchange.grant.settings.total_global_steps,
            **_run_tokens(exchange),
        )

    def on_step(self, exchange: Exchange, step: StepReport) -> None:
        """Records an inner step, with the versions applied since the previous one."""
        if self._path is None:
            return
        core = exchange.core
        before = self._versions
        self._versions = core.versions
        self.write(
            "step",
            local_step=core.local_step,
            global_step=core.global_step,
            loss=step.loss if step.loss is not None and math.isfinite(step.loss) else None,
            learning_rate=exchange.signals.learning_rate,
            num_tokens=step.num_tokens,
            step_s=step.step_s,
            compute_s=step.step_s - step.overhead_s,
            overhead_s=step.overhead_s,
            state="online" if exchange.connection.online else "offline",
            incarnation=str(exchange.grant.incarnation),
            applied=[
                [fragment, version.term, version.global_step, version.digest.hex()]
                for fragment, version in sorted(self._versions.items())
                if before.get(fragment) != version
            ],
            **_run_tokens(exchange),
        )

    def on_leave(self, view: View, *, draining: bool, calls_in_training: int) -> None:
        """Records that the learner has left the run cleanly."""
        self.write(
            "stop",
            local_step=view.local_step,
            finished=view.finished,
            draining=draining,
            total_global_steps=view.settings.total_global_steps,  # Rotation may remove the join.
            network_calls=num_calls() - self._calls_at_join,
            network_calls_in_training=calls_in_training,
        )


def _run_tokens(exchange: Exchange) -> dict[str, int]:
    """Returns the fields from which a launcher reads the progress of a run with total_tokens."""
    progress = exchange.run_progress
    if not progress.total_tokens:
        return {}
    return {"run_tokens": progress.num_tokens, "total_tokens": progress.total_tokens}
