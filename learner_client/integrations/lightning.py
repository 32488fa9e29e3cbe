"""Runs a Lightning ``Trainer`` as a learner. Needs the extra `lightning`."""

# ruff: noqa: ANN401 - a batch is whatever the user's loader gives

from __future__ import annotations

import importlib
import math
from collections.abc import Callable, Mapping
from typing import Any, ClassVar

import torch
from lightning.pytorch import Callback, LightningModule, Trainer
from lightning.pytorch.utilities.data import extract_batch_size

from decoupled_diloco.errors import EXIT_TERMINATED, Reason, UsageError
from learner_client import Island
from learner_client.integrations.callback import LearnerCallback
from learner_client.integrations.position import continuing
from learner_client.integrations.schedule import Span, can_follow, span_of
from learner_client.integrations.splitting import loader_of_share


class DilocoCallback(LearnerCallback, Callback):
    """Ends an inner step after every batch in which an optimizer stepped.

    ::

        diloco = DilocoCallback()
        Trainer(callbacks=[diloco], max_epochs=-1).fit(module, datamodule)

    The callback joins before ``train_dataloader`` is called, so that method may use
    ``diloco.learner``. With a ``BaseFinetuning`` callback, ``frozen_weights`` defaults to
    ``shared``.

    Args:
        learner_id: stable id of this learner. Defaults to ``DILOCO_LEARNER_ID``.
        count_tokens: returns the tokens in a batch, which set the learner's merge weight. The
            default counts samples.
        **options: see `LearnerCallback`.
    """

    _package: ClassVar[str] = "lightning.pytorch"

    def __init__(
        self,
        *,
        learner_id: str | None = None,
        count_tokens: Callable[[Any], int] = extract_batch_size,
        **options: Any,
    ) -> None:
        super().__init__(learner_id=learner_id, **options)
        self._count_tokens = count_tokens

    def setup(self, trainer: Trainer, pl_module: LightningModule, stage: str) -> None:
        """Rejects strategies that keep the parameters outside the module.

        Raises:
            UsageError: ``CONFIG_CONFLICT``.
        """
        strategy, kinds = trainer.strategy, self._module("strategies")
        supported = kinds.SingleDeviceStrategy, kinds.DDPStrategy, kinds.ModelParallelStrategy
        is_supported = isinstance(strategy, supported)
        if stage == "fit" and (not is_supported or isinstance(strategy, kinds.DeepSpeedStrategy)):
            raise UsageError(
                Reason.CONFIG_CONFLICT,
                f"{type(strategy).__name__} is not supported; use one device, DDP, or FSDP2 "
                "with ModelParallelStrategy",
            )

    def on_fit_start(self, trainer: Trainer, pl_module: LightningModule) -> None:
        """Joins the run and writes the published parameters into the module."""
        finetuning = self._module("callbacks").BaseFinetuning
        unfreezes = any(isinstance(callback, finetuning) for callback in trainer.callbacks)
        usual: dict[str, Any] = {"frozen_weights": "shared"} if unfreezes else {}
        if isinstance(trainer.strategy, self._module("strategies").ModelParallelStrategy):
            place = trainer.strategy.distributed_sampler_kwargs
            usual["data_parallel"] = place["rank"], place["num_replicas"]
        is_resumed = trainer.ckpt_path is not None
        self.join(trainer.model, trainer.optimizers, is_resumed=is_resumed, **usual)
        if self.split_data:
            self._split_loaders_of(trainer)

    def on_train_start(self, trainer: Trainer, pl_module: LightningModule) -> None:
        """Continues the data, and takes control of the schedulers that Lightning has restored."""
        if trainer.ckpt_path is not None and trainer.strategy.restore_checkpoint_after_setup:
            self.learner.adopt_published()  # The checkpoint was loaded after the join.
        is_new = trainer.ckpt_path is None and not trainer.global_step
        if is_new and self.learner.settings.data_mode == "shards":
            self._continue_data(trainer)
        accumulated, limit = trainer.accumulate_grad_batches, trainer.estimated_stepping_batches
        has_limit = 0 <= limit < math.inf
        if has_limit:
            self.limit_run(limit)
        for config in trainer.lr_scheduler_configs:
            scheduler: Any = config.scheduler
            if config.reduce_on_plateau or not can_follow(scheduler):
                continue
            if config.interval == "step":
                # The frequency counts batches, but Lightning checks it only on optimizer steps.
                period = math.lcm(config.frequency, accumulated) // accumulated
                span = span_of(scheduler, int(limit) // period if has_limit else None)
                self.drive_scheduler(scheduler, span, period=period)
            elif self.run_steps and self.stretch_schedule:
                # Epochs differ between learners and may never end, so divide the run evenly.
                span = span_of(scheduler, trainer.max_epochs)
                if span is not None and span.length:
                    even = Span(span.length)
                    self.drive_scheduler(scheduler, even, period=self.run_steps / span.length)
        self._begin_step(trainer)

    def on_train_batch_end(
        self, trainer: Trainer, pl_module: LightningModule, outputs: Any, batch: Any, batch_idx: int
    ) -> None:
        """Counts the batch. Stops the trainer if the run is complete or the learner is draining."""
        if batch is None:  # Lightning skipped this batch.
            return
        self._num_tokens += int(self._count_tokens(batch))
        if self.learner.settings.data_mode == "leases":
            self._num_samples += extract_batch_size(batch)
        if isinstance(outputs, Mapping) and (loss := outputs.get("loss")) is not None:
            # Undo Lightning's division for gradient accumulation.
            self._losses.append(loss.detach() * trainer.accumulate_grad_batches)
        if trainer.global_step == self._began_at:
            return
        mean = torch.stack(self._losses).mean().item() if self._losses else None
        # With a limit on its batches, an epoch is no pass over the data.
        if trainer.limit_train_batches == 1 and 1 < trainer.num_training_batches < math.inf:
            epoch_steps = math.ceil(trainer.num_training_batches / trainer.accumulate_grad_batches)
            self.learner.record_epochs((self.learner.local_step + 1) / epoch_steps)
        if self.end_step(self._num_tokens, mean, self._num_samples, is_last=_is_at_limit(trainer)):
            _stop(trainer)
        if trainer.loggers:
            pl_module.log_dict(self.figures.read(), batch_size=1)
        self._begin_step(trainer)

    def on_train_epoch_end(self, trainer: Trainer, pl_module: LightningModule) -> None:
        """Stops the trainer if leased data ran out because the run ended between two steps."""
        if self.learner.finished or self.learner.draining:
            self.learner.adopt_published()
            _stop(trainer)

    def on_train_end(self, trainer: Trainer, pl_module: LightningModule) -> None:
        """Writes the published parameters into the module."""
        self.learner.adopt_published()

    def on_fit_end(self, trainer: Trainer, pl_module: LightningModule) -> None:
        """Leaves the run.

        Raises:
            SIGTERMException: after a SIGTERM in the last batch, which Lightning would swallow.
        """
        self.leave()
        if trainer.received_sigterm:
            raise self._module("utilities.exceptions").SIGTERMException(EXIT_TERMINATED)

    def on_exception(
        self, trainer: Trainer, pl_module: LightningModule, exception: BaseException
    ) -> None:
        """Leaves the run with the exception as the reason. SIGTERM ends with exit code 143."""
        if isinstance(exception, self._module("utilities.exceptions").SIGTERMException):
            # Lightning's exit code is 0, which a launcher would take for a completed training.
            exception.code = EXIT_TERMINATED
            if isinstance(self._learner, Island):  # All ranks are between batches, and can save.
                self._learner.close("SIGTERM")
        self.__exit__(type(exception), exception, exception.__traceback__)

    def _module(self, name: str) -> Any:
        """Returns a module of the package that the trainer comes from."""
        return importlib.import_module(f"{self._package}.{name}")

    def _split_loaders_of(self, trainer: Trainer) -> None:
        """Splits each training loader last, because Lightning rebuilds it for several ranks."""
        learner, strategy = self.learner, trainer.strategy
        if learner.settings.data_mode == "leases":
            raise UsageError(
                Reason.CONFIG_CONFLICT,
                "the callback splits data by fixed shards; serve data_mode = shards, or take the "
                "leased samples with FleetBatchSampler and without split_data",
            )
        process = strategy.process_dataloader

        def split(loader: object) -> object:
            if trainer.training:
                loader = loader_of_share(loader, learner.shard, learner.settings.num_learners)
            return process(loader)

        strategy.process_dataloader = split
        self.while_joined.callback(delattr, strategy, "process_dataloader")

    def _continue_data(self, trainer: Trainer) -> None:
        is_reloaded = trainer.reload_dataloaders_every_n_epochs > 0
        position = continuing(
            trainer.train_dataloader,
            self.learner.local_step,
            batches_per_step=trainer.accumulate_grad_batches,
            batches_per_epoch=None if is_reloaded else trainer.num_training_batches,
        )
        if self.while_joined.enter_context(position):
            # Lightning starts the first epoch's iterator before any hook can see the loader.
            fetcher: Any = trainer.fit_loop._data_fetcher
            iter(fetcher)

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
    """Stops even before ``min_steps`` or ``min_epochs``, because an epoch may be endless."""
    trainer.fit_loop.min_epochs = trainer.fit_loop.epoch_loop.min_steps = None
    trainer.should_stop = True
