"""A Lightning ``Trainer`` as a learner (extra `lightning`)."""

# ruff: noqa: ANN401 - a batch is whatever the user's loader gives

from __future__ import annotations

import math
from collections.abc import Callable, Mapping
from typing import Any

import torch
from lightning.pytorch import Callback, LightningModule, Trainer
from lightning.pytorch.strategies import DDPStrategy, DeepSpeedStrategy, SingleDeviceStrategy
from lightning.pytorch.utilities.data import extract_batch_size
from torch.optim.lr_scheduler import LRScheduler

from decoupled_diloco.errors import Reason, UsageError
from learner_client.integrations.callback import LearnerCallback


class DilocoCallback(LearnerCallback, Callback):
    """Ends an inner step with every batch in which an optimizer stepped.

    ::

        diloco = DilocoCallback(address="127.0.0.1:50051", learner_id="learner-0")
        Trainer(callbacks=[diloco], max_epochs=-1).fit(module, datamodule)

    It has joined by the time ``train_dataloader`` is called, which may use ``diloco.learner``.

    Args:
        learner_id: stable id of this learner.
        count_tokens: tokens of a batch, which weigh the learner; by default its samples.
        **options: see `LearnerCallback`.
    """

    def __init__(
        self,
        *,
        learner_id: str,
        count_tokens: Callable[[Any], int] = extract_batch_size,
        **options: Any,
    ) -> None:
        super().__init__(learner_id=learner_id, **options)
        self._count_tokens = count_tokens

    def setup(self, trainer: Trainer, pl_module: LightningModule, stage: str) -> None:
        """Refuses strategies that keep parameters elsewhere than in the module.

        Raises:
            UsageError: ``CONFIG_CONFLICT``.
        """
        strategy = trainer.strategy
        is_plain = isinstance(strategy, SingleDeviceStrategy | DDPStrategy)
        if stage == "fit" and (not is_plain or isinstance(strategy, DeepSpeedStrategy)):
            raise UsageError(
                Reason.CONFIG_CONFLICT,
                f"{type(strategy).__name__} is not supported; use one device, DDP, or FSDP2 in a "
                "loop of your own (examples/titan_loop.py)",
            )

    def on_fit_start(self, trainer: Trainer, pl_module: LightningModule) -> None:
        """Joins, and writes the published parameters into the module."""
        self._join(trainer.model, trainer.optimizers, is_resumed=trainer.ckpt_path is not None)

    def on_train_start(self, trainer: Trainer, pl_module: LightningModule) -> None:
        """Catches up with the fleet's schedule, now that a checkpoint's is restored."""
        accumulated = trainer.accumulate_grad_batches
        by_period: dict[int, list[LRScheduler]] = {}
        for config in trainer.lr_scheduler_configs:
            if config.interval == "step" and not config.reduce_on_plateau:
                # The frequency counts batches, and is looked at where the optimizer has stepped.
                period = math.lcm(config.frequency, accumulated) // accumulated
                by_period.setdefault(period, []).append(config.scheduler)
        for period, schedulers in by_period.items():
            self._catch_up(schedulers, period=period)
        self._begin_step(trainer)

    def on_train_batch_end(
        self, trainer: Trainer, pl_module: LightningModule, outputs: Any, batch: Any, batch_idx: int
    ) -> None:
        """Counts the batch; stops the trainer once the run is complete or drains it."""
        if batch is None:  # Lightning has passed over it
            return
        self._num_tokens += int(self._count_tokens(batch))
        if self.learner.settings.data_mode == "leases":
            self._num_samples += extract_batch_size(batch)
        if isinstance(outputs, Mapping) and (loss := outputs.get("loss")) is not None:
            # Lightning has divided it for accumulation.
            self._losses.append(loss.detach() * trainer.accumulate_grad_batches)
        if trainer.global_step == self._began_at:
            return
        mean = torch.stack(self._losses).mean().item() if self._losses else None
        if self._step(self._num_tokens, mean, self._num_samples, is_last=_is_at_limit(trainer)):
            _stop(trainer)
        if trainer.loggers:
            pl_module.log_dict(self._figures.read(), batch_size=1)
        self._begin_step(trainer)

    def on_train_epoch_end(self, trainer: Trainer, pl_module: LightningModule) -> None:
        """Leased data ends with the run, which may be between two steps."""
        if self.learner.finished or self.learner.draining:
            self.learner.adopt_published()
            _stop(trainer)

    def on_train_end(self, trainer: Trainer, pl_module: LightningModule) -> None:
        """Leaves the published copy in the module."""
        self.learner.adopt_published()

    def on_fit_end(self, trainer: Trainer, pl_module: LightningModule) -> None:
        """Leaves the run."""
        self._joined.close()

    def on_exception(
        self, trainer: Trainer, pl_module: LightningModule, exception: BaseException
    ) -> None:
        """Leaves the run, and says why."""
        self.__exit__(type(exception), exception, exception.__traceback__)

    def _begin_step(self, trainer: Trainer) -> None:
        self._began_at: int = trainer.global_step
        self._num_tokens: int = 0
        self._num_samples: int = 0
        self._losses: list[torch.Tensor] = []


def _is_at_limit(trainer: Trainer) -> bool:
    """Whether ``max_steps`` or ``max_epochs`` make this batch the last."""
    ends_last_epoch = trainer.is_last_batch and trainer.current_epoch + 1 == trainer.max_epochs
    return bool(ends_last_epoch or 0 <= trainer.max_steps <= trainer.global_step)


def _stop(trainer: Trainer) -> None:
    """Also below ``min_steps`` or ``min_epochs``: an epoch of a fleet's data may have no end."""
    trainer.fit_loop.min_epochs = trainer.fit_loop.epoch_loop.min_steps = None
    trainer.should_stop = True
