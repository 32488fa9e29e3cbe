"""The base class of the trainer callbacks, which holds a learner for one training run."""

from __future__ import annotations

import contextlib
import logging
import os
from collections.abc import Sequence
from types import TracebackType
from typing import Any, ClassVar, Self

import torch.distributed as dist
from torch import nn
from torch.optim import Optimizer
from torch.optim.lr_scheduler import LRScheduler

from decoupled_diloco.config.loading import ENV_PREFIX
from decoupled_diloco.errors import Reason, UsageError
from learner_client import Island, Learner, OptimizerState
from learner_client.integrations.schedule import FleetSchedule, Span
from learner_client.integrations.trackers import Figures

_LOG = logging.getLogger(__name__)


class LearnerCallback:
    """Joins the run once a trainer has created its optimizers.

    A trainer with several ranks joins as an ``Island``. Used as a context manager, the callback
    leaves the run on any exception.

    Args:
        learner_id: stable id of this learner. Defaults to ``DILOCO_LEARNER_ID``.
        stretch_schedule: whether to stretch a finite learning-rate schedule to the run's length. If
            False, the schedule keeps its length but still follows the fleet's progress.
        **options: other keyword arguments of ``Learner`` or ``Island``, with the same defaults from
            ``DILOCO_*`` variables. ``recover`` is ``peer`` if neither sets it.

    Attributes:
        splits_batches: whether the trainer itself splits a stream's batches over its ranks.
    """

    splits_batches: ClassVar[bool] = False

    def __init__(
        self,
        *,
        learner_id: str | None = None,
        stretch_schedule: bool = True,
        **options: Any,  # noqa: ANN401 - passed to Learner
    ) -> None:
        self._options: dict[str, Any] = {"learner_id": learner_id, **options}
        self._stretch_schedule = stretch_schedule
        self._learner: Learner | Island | None = None
        self._joined = contextlib.ExitStack()

    @property
    def learner(self) -> Learner | Island:
        """The learner of the current or most recent training run.

        Raises:
            UsageError: ``CONFIG_CONFLICT`` if training has not started yet.
        """
        if self._learner is None:
            raise UsageError(
                Reason.CONFIG_CONFLICT,
                "the callback has not joined yet; pass it to the trainer and start training first",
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

    def _join(
        self, model: nn.Module, optimizers: Sequence[Optimizer], *, is_resumed: bool, **usual: str
    ) -> None:
        """Joins the run. Arguments and environment variables override the ``usual`` options."""
        # A trainer may restart after an exception without notifying callbacks.
        self._joined.close()
        options = {"inner_state": OptimizerState(model, optimizers), **self._options}
        environ = os.environ if options.get("environ") is None else options["environ"]
        for name, value in {"recover": "peer", **usual}.items():
            if options.get(name) is None and not environ.get(ENV_PREFIX + name.upper(), "").strip():
                options[name] = value
        learner: Learner | Island
        if dist.is_initialized() and dist.get_world_size() > 1:
            learner = Island(model, **options)
        else:
            options.pop("rank_timeout_s", None)  # An island may restart as a single process.
            learner = Learner(model, **options)
        if is_resumed:  # The trainer's checkpoint has the optimizer state.
            learner.assume_restored()
        self._joined.enter_context(learner)
        self._learner = learner
        self._figures = Figures(self._learner)
        run = self._learner.settings
        # Progress is counted in inner steps of a typical learner: H / P per global step.
        self._round_steps = run.sync_interval / len(self._learner.status.versions)
        self._run_steps = run.total_global_steps * self._round_steps
        self._global_step = self._learner.global_step
        self._progress = self._global_step * self._round_steps
        self._schedules: list[tuple[FleetSchedule, float]] = []

    def _drive_scheduler(
        self, scheduler: LRScheduler, span: Span | None, *, period: float = 1
    ) -> None:
        """Drives a scheduler by the fleet's progress, one step per ``period`` inner steps."""
        run_length = self._run_steps / period if self._stretch_schedule else 0
        is_complete = 0 < self.learner.settings.total_global_steps <= self._global_step
        if span and not is_complete and self._progress / period >= (run_length or span.length):
            _LOG.warning(
                "the fleet is past the end of this learning-rate schedule, so the learner trains "
                "at its final rate; raise max_steps or the length of the schedule"
            )
        schedule = FleetSchedule(scheduler, span, run_length)
        self._joined.callback(schedule.release)
        self._schedules.append((schedule, period))
        schedule.follow(self._progress / period)

    def _limit_run(self, max_steps: float) -> None:
        """Ends schedules at the trainer's own step limit if that precedes the end of the run."""
        if max_steps < self._run_steps:
            _LOG.warning(
                "the trainer stops after %d steps and the run takes about %d, so the learning-rate "
                "schedule ends early; raise max_steps, or lower the run's total_global_steps",
                max_steps,
                self._run_steps,
            )
            self._run_steps = max_steps

    def _step(
        self, num_tokens: int, loss: float | None, num_samples: int | None = None, *, is_last: bool
    ) -> bool:
        """Ends an inner step. Returns True if the run is complete or this learner is draining.

        ``is_last`` means that the trainer has reached its own step limit.
        """
        learner = self.learner
        learner.step(num_tokens=num_tokens, loss=loss, num_samples=num_samples)
        is_over = learner.finished or learner.draining
        if is_over or is_last:  # Adopt before the trainer's final evaluation and checkpoint.
            learner.adopt_published()
        self._advance()
        return is_over

    def _advance(self) -> None:
        """Advances the schedules by one local step, but never past the next global step."""
        global_step = self.learner.global_step
        reached = global_step * self._round_steps
        if global_step == self._global_step:
            self._progress = min(self._progress + 1, reached + self._round_steps)
        else:
            self._global_step, self._progress = global_step, reached
        for schedule, period in self._schedules:
            schedule.follow(self._progress / period)
