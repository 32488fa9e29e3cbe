"""What the callbacks of all trainers share: a learner that lives as long as one training."""

from __future__ import annotations

import contextlib
from collections.abc import Sequence
from types import TracebackType
from typing import Any, ClassVar, Self

import torch.distributed as dist
from torch import nn
from torch.optim import Optimizer
from torch.optim.lr_scheduler import LRScheduler, ReduceLROnPlateau

from decoupled_diloco.errors import Reason, UsageError
from learner_client import Island, Learner, OptimizerState
from learner_client.hooks import GlobalSchedule
from learner_client.integrations.trackers import Figures


class LearnerCallback:
    """Joins when a trainer has made its optimizers; as an ``Island`` where it has several ranks.

    As a context manager it leaves the run on any exception.

    Args:
        learner_id: stable id of this learner.
        **options: other keyword arguments of ``Learner``: ``address``, ``security`` and so on.
            ``recover`` is ``peer`` unless given.

    Attributes:
        splits_batches: whether the trainer itself spreads a stream's batches over its ranks.
    """

    splits_batches: ClassVar[bool] = False

    def __init__(self, *, learner_id: str, **options: Any) -> None:  # noqa: ANN401 - of Learner
        self._options = {"learner_id": learner_id, "recover": "peer", **options}
        self._learner: Learner | Island | None = None
        self._joined = contextlib.ExitStack()

    @property
    def learner(self) -> Learner | Island:
        """The learner of the training under way, or of the last one.

        Raises:
            UsageError: ``CONFIG_CONFLICT`` before the first.
        """
        if self._learner is None:
            raise UsageError(
                Reason.CONFIG_CONFLICT,
                "the callback joins when training begins; give it to the trainer, and ask later",
            )
        return self._learner

    def __enter__(self) -> Self:
        return self

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        trace: TracebackType | None,
    ) -> None:
        self._joined.__exit__(kind, error, trace)

    def _join(self, model: nn.Module, optimizers: Sequence[Optimizer], *, is_resumed: bool) -> None:
        self._joined.close()  # a trainer may begin again after an exception that it told nobody
        options = {"inner_state": OptimizerState(model, optimizers), **self._options}
        if is_resumed:  # the trainer's checkpoint has the optimizer's state
            options["recover"] = "params"
        if dist.is_initialized() and dist.get_world_size() > 1:
            self._learner = self._joined.enter_context(Island(model, **options))
        else:
            self._learner = self._joined.enter_context(Learner(model, **options))
        self._figures = Figures(self._learner)

    def _catch_up(self, schedulers: Sequence[LRScheduler]) -> None:
        """Brings schedules over inner steps to where the fleet is; the trainer steps them on."""
        status = self.learner.status
        num_steps = status.global_step * self.learner.settings.sync_interval // len(status.versions)
        counting = [
            scheduler
            for scheduler in schedulers
            if hasattr(scheduler, "last_epoch") and not isinstance(scheduler, ReduceLROnPlateau)
        ]
        GlobalSchedule(counting).follow(num_steps)

    def _step(self, num_tokens: int, loss: float | None, num_samples: int | None = None) -> bool:
        """Ends an inner step; True where it was the last."""
        learner = self.learner
        learner.step(num_tokens=num_tokens, loss=loss, num_samples=num_samples)
        is_over = learner.finished or learner.draining
        if is_over:  # now, so that the trainer's last evaluation and checkpoint see it
            learner.adopt_published()
        return is_over
