"""What the callbacks of all trainers share: a learner that lives as long as one training."""

from __future__ import annotations

import contextlib
from collections.abc import Iterable, Iterator, Sequence
from types import TracebackType
from typing import Any, ClassVar, Self

import torch.distributed as dist
from torch import nn
from torch.optim import Optimizer
from torch.optim.lr_scheduler import ChainedScheduler, LRScheduler, ReduceLROnPlateau

from decoupled_diloco.errors import Reason, UsageError
from learner_client import Island, Learner, OptimizerState
from learner_client.hooks import GlobalSchedule
from learner_client.integrations.trackers import Figures


class LearnerCallback:
    """Joins when a trainer has made its optimizers; as an ``Island`` where it has several ranks.

    As a context manager it leaves the run on any exception.

    Args:
        learner_id: stable id of this learner.
        **options: other keyword arguments of ``Learner`` or ``Island``: ``address``, ``security``
            and so on. ``recover`` is ``peer`` unless given.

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
            options.pop("rank_timeout_s", None)  # an island may come back as one process
            self._learner = self._joined.enter_context(Learner(model, **options))
        self._figures = Figures(self._learner)

    def _catch_up(self, schedulers: Sequence[LRScheduler], *, period: int = 1) -> None:
        """Brings schedules to where the fleet is; the trainer steps them every ``period`` steps."""
        status = self.learner.status
        num_steps = status.global_step * self.learner.settings.sync_interval // len(status.versions)
        GlobalSchedule(list(_counting(schedulers))).follow(num_steps // period)

    def _step(
        self, num_tokens: int, loss: float | None, num_samples: int | None = None, *, is_last: bool
    ) -> bool:
        """Ends an inner step; True where the run is complete or drains this learner.

        ``is_last`` says that the trainer has reached a limit of its own.
        """
        learner = self.learner
        learner.step(num_tokens=num_tokens, loss=loss, num_samples=num_samples)
        is_over = learner.finished or learner.draining
        if is_over or is_last:  # now, so that the trainer's last evaluation and checkpoint see it
            learner.adopt_published()
        return is_over


def _counting(schedulers: Iterable[object]) -> Iterator[LRScheduler]:
    """Those that are functions of a step count; of a chain, its parts."""
    for scheduler in schedulers:
        if isinstance(scheduler, ChainedScheduler):
            yield from _counting(scheduler._schedulers)
        elif (
            isinstance(scheduler, LRScheduler)
            and not isinstance(scheduler, ReduceLROnPlateau)
            and hasattr(scheduler, "last_epoch")
        ):
            yield scheduler
