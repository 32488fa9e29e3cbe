"""Runs a Lightning ``Trainer`` as a learner. Needs the extra `lightning`.

The run records the trainer's step, epoch and batch (a `Count`) with the position of its data. After
a restart, that *recorded* count replaces the trainer's *own*, which is 0 or comes from Lightning's
checkpoint. The loop reads its loader through a `LeasedFeed`, which divides it among the sites, or
else through a `Feed`, by which the learner follows the position. The *published* parameters are the
run's merged model.

To *join* is to register with the run's leader. A learner is *draining* once it is told to stop
before the run's end. A *restored* run was set back to a snapshot, perhaps to before Lightning's
checkpoint. The loop is *movable* if this version of Lightning lets its counters be set.
"""

# ruff: noqa: ANN401 - a batch is whatever the user's loader gives

import importlib
import math
import os
from collections.abc import Callable, Iterator, Mapping, Sequence
from functools import partial
from pathlib import Path
from typing import Any, ClassVar

import torch
from lightning.pytorch import Callback, LightningModule, Trainer
from lightning.pytorch.utilities.data import extract_batch_size

from decoupled_diloco.errors import EXIT_TERMINATED, Reason, conflict
from learner_client import Island
from learner_client.core.trainer_count import Count
from learner_client.integrations.callback import LearnerCallback
from learner_client.integrations.feed import Feed
from learner_client.integrations.leasing import LeasedFeed
from learner_client.integrations.lightning_loop import FitLoop
from learner_client.integrations.schedule import FleetSchedule, Span, can_follow, move, span_of
from learner_client.integrations.splitting import loader_of_share
from learner_client.integrations.tokens import CountTokens, choose_count
from learner_client.integrations.unchanged import own_folder_name, wrap_method
from learner_client.services.saved_model import MarkPlace


class DilocoCallback(LearnerCallback, Callback):
    """Ends an inner step after every batch in which an optimizer stepped.

    ::

        diloco = DilocoCallback()
        Trainer(callbacks=[diloco], max_epochs=-1).fit(module, datamodule)

    A ``FleetBatchSampler`` takes the callback in place of a learner. The callback joins before
    ``train_dataloader`` is called, so that method may also use ``diloco.learner``. With a
    ``BaseFinetuning`` callback, ``frozen_weights`` defaults to ``shared``.

    Args:
        count_tokens: returns the tokens in a batch, which set the learner's merge weight. The
            default counts its token ids, unless ``DILOCO_TOKENS_PER_SAMPLE`` is set.
        **options: see `LearnerCallback`.
    """

    _package: ClassVar[str] = "lightning.pytorch"

    def __init__(self, *, count_tokens: CountTokens | None = None, **options: Any) -> None:
        super().__init__(**options)
        self._given_count_tokens = count_tokens

    def setup(self, trainer: Trainer, pl_module: LightningModule, stage: str) -> None:
        """Rejects strategies that keep the parameters outside the module.

        Raises:
            UsageError: ``CONFIG_CONFLICT``.
        """
        strategy = trainer.strategy
        kinds = self._import("strategies")
        supported = kinds.SingleDeviceStrategy, kinds.DDPStrategy, kinds.ModelParallelStrategy
        is_supported = isinstance(strategy, supported)
        if stage == "fit" and (not is_supported or isinstance(strategy, kinds.DeepSpeedStrategy)):
            raise conflict(
                f"{type(strategy).__name__} is not supported; use one device, DDP, or FSDP2 "
                "with ModelParallelStrategy"
            )

    def on_fit_start(self, trainer: Trainer, pl_module: LightningModule) -> None:
        """Joins the run and writes the published parameters into the module."""
        finetuning = self._import("callbacks").BaseFinetuning
        unfreezes = any(isinstance(callback, finetuning) for callback in trainer.callbacks)
        defaults: dict[str, Any] = {"frozen_weights": "shared"} if unfreezes else {}
        if isinstance(trainer.strategy, self._import("strategies").ModelParallelStrategy):
            sampler_options = trainer.strategy.distributed_sampler_kwargs
            defaults["data_parallel"] = sampler_options["rank"], sampler_options["num_replicas"]
        is_resumed = trainer.ckpt_path is not None
        self.join(trainer.model, trainer.optimizers, is_resumed=is_resumed, **defaults)
        self._count_tokens = self._given_count_tokens or choose_count(
            self.learner, extract_batch_size
        )
        # In a restored run, the join may have loaded an optimizer state that fits the snapshot.
        # Lightning is about to overwrite it from its checkpoint, so `on_train_start` puts it back.
        is_replaced = is_resumed and self.learner.status.state_source != "script"
        self._restore_optimizers: Callable[[], None] | None = None
        if is_replaced and (inner_state := self._inner_state):
            self._restore_optimizers = partial(inner_state.restore, inner_state.capture())
        combine = self._import("utilities").CombinedLoader
        self._loop = FitLoop(trainer, combine, self._trainer_record.warn, self._can_lease)
        if self.split_data and self.learner.settings.data_mode == "shards":
            self._split_loaders_of(trainer)
        self._feed: Feed | None = None
        self._is_training = False
        if self._loop.is_movable:
            on_loader = partial(self._on_loader, trainer)
            self.while_joined.enter_context(self._loop.take_control(on_loader))

    def on_train_start(self, trainer: Trainer, pl_module: LightningModule) -> None:
        """Continues the count and the data, and takes control of the restored schedulers."""
        if trainer.ckpt_path is not None and trainer.strategy.restore_checkpoint_after_setup:
            self.learner.adopt_published()  # The checkpoint was loaded after the join.
        if self._restore_optimizers is not None:
            self._restore_optimizers()
            self._restore_optimizers = None
        own = self._loop.read_count()
        schedules = list(self._list_schedules(trainer, own))
        if self._loop.is_movable:
            lengths = [phases.length * period for _, phases, period in schedules if phases]
            self._continue_trainer(trainer, own, lengths)
        else:
            self.limit_run(own.limit or math.inf)
        self._is_training = True
        for config, phases, period in schedules:
            if config.interval == "step":
                self._drive_and_warn(config.scheduler, phases, period=period)
            elif self._leased is not None and self._sets_length:
                self._follow_epochs(config, self._leased)
            elif self.run_steps and self.stretch_schedule and phases and phases.length:
                # Epochs differ between learners and may never end, so divide the run evenly.
                even = Span(phases.length)
                self._drive_and_warn(config.scheduler, even, period=self.run_steps / phases.length)
            elif trainer.current_epoch > own.epoch or self._has_gone_back:
                # Lightning goes on stepping this one, but the record has changed the epoch.
                move(config.scheduler, trainer.current_epoch // config.frequency)
        self._continue_plateaus(_schedulers_of(trainer), own)
        is_endless = trainer.max_epochs == -1 and not (self.run_steps or own.limit)
        if is_endless and self.is_script_unchanged:
            self._trainer_record.warn(
                Reason.TRAINER_LENGTH,
                "neither the trainer nor the run has a length, so it trains until it is stopped; "
                "set max_steps, max_epochs or the run's total_tokens",
            )
        self._begin_step(trainer)

    def on_train_batch_end(
        self, trainer: Trainer, pl_module: LightningModule, outputs: Any, batch: Any, batch_idx: int
    ) -> None:
        """Counts the batch. Stops the trainer if the run is complete or the learner is draining."""
        if self._feed is not None:
            self._feed.on_trained(1)
        if batch is not None:  # Or else Lightning has skipped it.
            self._count_batch(trainer, pl_module, outputs, batch)
        if (leased := self._leased) is None:
            return
        if not (trainer.should_stop or _is_at_limit(trainer, leased)):
            leased.settle()
            if leased.is_complete or leased.is_stopped:
                _stop(trainer)
        self._loop.set_epoch_over(is_over=leased.is_epoch_over or leased.is_last_batch)

    def _count_batch(
        self, trainer: Trainer, pl_module: LightningModule, outputs: Any, batch: Any
    ) -> None:
        self._num_tokens += self._count_tokens(batch)
        if isinstance(outputs, Mapping) and (loss := outputs.get("loss")) is not None:
            # Undo Lightning's division for gradient accumulation.
            self._losses.append(loss.detach() * trainer.accumulate_grad_batches)
        if trainer.global_step == self._step_began_at:  # The batch was only accumulated.
            return
        mean = torch.stack(self._losses).mean() if self._losses else None
        # Report the passes over the data. An epoch is one only at the default limit of 1.0 (100 %).
        is_whole = trainer.limit_train_batches == 1 and self._leased is None
        if is_whole and 1 < trainer.num_training_batches < math.inf:
            epoch_steps = math.ceil(trainer.num_training_batches / trainer.accumulate_grad_batches)
            self.learner.record_epochs((self.learner.local_step + 1) / epoch_steps)
        if self.end_step(self._num_tokens, mean, is_last=_is_at_limit(trainer, self._leased)):
            _stop(trainer)
        if trainer.loggers:
            # Lightning would copy plain numbers to the device, and wait for it.
            figures = self.figures.read().items()
            on_host = {name: torch.tensor(float(x), device="cpu") for name, x in figures}
            pl_module.log_dict(on_host, batch_size=1)
        self._begin_step(trainer)

    def on_train_epoch_end(self, trainer: Trainer, pl_module: LightningModule) -> None:
        """Stops the trainer if the run has ended between steps."""
        if self.learner.finished or self.learner.draining:
            self.learner.adopt_published()
            _stop(trainer)

    def on_train_end(self, trainer: Trainer, pl_module: LightningModule) -> None:
        """Writes the published parameters into the module."""
        self._adopt_last()

    def on_fit_end(self, trainer: Trainer, pl_module: LightningModule) -> None:
        """Leaves the run.

        Raises:
            SIGTERMException: after a SIGTERM in the last batch, which Lightning would swallow.
            UsageError: ``CONFIG_CONFLICT`` if the trainer took no step because its checkpoint was
                complete, although the run has been restored to an earlier snapshot.
        """
        if not self._is_training and self._is_discarded(step := self._loop.num_steps):
            raise self._leave_for_discarded(step)
        self._end_stage()
        weights = self.learner._weights
        if weights is not None and weights.have_changed():  # As by a callback that averages them.
            self._trainer_record.ending.on_changed()
        self.leave()
        self._mark_weight_folders(trainer)
        if trainer.received_sigterm:
            raise self._import("utilities.exceptions").SIGTERMException(EXIT_TERMINATED)

    def on_exception(
        self, trainer: Trainer, pl_module: LightningModule, exception: BaseException
    ) -> None:
        """Leaves the run with the exception as the reason. SIGTERM ends with exit code 143."""
        if isinstance(exception, self._import("utilities.exceptions").SIGTERMException):
            # Lightning's exit code is 0, which a launcher would take for a completed training.
            exception.code = EXIT_TERMINATED
            if isinstance(self._learner, Island):  # All ranks are between batches, and can save.
                self._learner.close("SIGTERM")
        self.__exit__(type(exception), exception, exception.__traceback__)

    def _import(self, name: str) -> Any:
        """Returns a module of the package that the trainer comes from."""
        return importlib.import_module(f"{self._package}.{name}")

    def _follow_epochs(self, config: Any, leased: LeasedFeed) -> None:
        """Moves a scheduler with the fleet's epochs, of which this site may miss some."""
        schedule = FleetSchedule(config.scheduler, None, 0, driver=self._driver, is_restored=True)
        self.while_joined.callback(schedule.release)
        self.follow_progress(lambda _: schedule.follow(leased.epoch // config.frequency))

    def _mark_weight_folders(self, trainer: Trainer) -> None:
        """Marks the folders with weights unless those are final."""
        if self._learner is None:
            return
        ending = self._trainer_record.ending
        paths = (getattr(x, "dirpath", None) for x in trainer.checkpoint_callbacks)
        folders = {Path(x).resolve() for x in paths if x and os.path.isdir(x)}
        for folder in sorted(folders):
            # Released programs look for the outermost folder's mark in either place.
            is_outermost = folders.isdisjoint(folder.parents)
            ending.claim(folder, place=MarkPlace.BOTH if is_outermost else MarkPlace.INSIDE)
        root = Path(trainer.default_root_dir).resolve()
        is_covered = any(map(root.is_relative_to, folders))
        # Lightning's default is the working directory, which is no folder of one learner.
        if not (is_covered or root == Path.cwd() or "://" in trainer.default_root_dir):
            # A script that has named the folder may be about to save its first file there.
            is_named = root != Path.cwd() / own_folder_name()
            ending.claim(root, may_create=is_named)

    def _split_loaders_of(self, trainer: Trainer) -> None:
        """Makes the trainer read only this learner's part of each training loader.

        It hooks the last step of a loader's preparation, because Lightning rebuilds the loader for
        several ranks before that.
        """
        learner = self.learner

        def split(process: Callable[[object], object], loader: object) -> object:
            if trainer.training:
                loader = loader_of_share(loader, learner.shard, learner.settings.num_learners)
            return process(loader)

        self.while_joined.enter_context(wrap_method(trainer.strategy, "process_dataloader", split))
        self._loop.drop_loader()  # `estimated_stepping_batches` may have created it already.

    def _continue_trainer(self, trainer: Trainer, own: Count, lengths: Sequence[float]) -> None:
        """Moves the trainer and its data to where this data shard's last process was.

        Args:
            trainer: a trainer that has yet to take its first batch.
            own: its count so far.
            lengths: the inner steps of each of its schedules that has an end.
        """
        loop = self._loop
        recorded = self._recorded_count
        is_reloaded = trainer.reload_dataloaders_every_n_epochs > 0
        counts_epochs = own.limit != trainer.max_steps
        if recorded is not None:
            loop.restore_dataset_epoch(recorded)
        if loop.is_leased:
            self._leased = LeasedFeed(self.learner, loop.read_limits(), own.step_batches)
            self.while_joined.callback(self._leased.close)
        if loop.is_leased or not is_reloaded:
            self._feed_loop(trainer, is_anew=recorded is None and own.step > 0)
        count = self._continue_count(
            own,
            self._feed if is_reloaded else self._leased or self._feed,
            counts_epochs=counts_epochs,
            lengths=lengths,
            schedulers=_schedulers_of(trainer),
            can_go_back=not loop.has_restored_loader,
            loader=None if is_reloaded else trainer.train_dataloader,
            update_place=loop.update_place,
        )
        if loop.has_restored_loader and count.step > own.step:
            self._trainer_record.warn(
                Reason.DATA_REPLAYED,
                f"Lightning's checkpoint has set the loader back by {count.step - own.step} steps, "
                "whose data is trained again; save more often, or start without ckpt_path",
            )
        # Only a recorded count has totals; `read_count` leaves them empty.
        is_from_record = bool(count.totals) or count.step != own.step
        if is_from_record:
            loop.move_to(count)
        if self._leased is not None:
            self.while_joined.enter_context(loop.lease_from(self._leased, self._begin_epoch))
        if count.is_complete:
            _stop(trainer)
        elif is_reloaded:  # The script may choose the data by the epoch, which is known only now.
            if count.epoch != own.epoch:
                loop.reload()
            self._feed_loop(trainer, is_anew=count.batch == 0)
        if self._feed is not None and (count.batch or not is_reloaded):
            self._feed.align(count, num_done=count.batch)

    def _on_loader(self, trainer: Trainer) -> None:
        """Follows a loader that Lightning has reloaded. `_continue_trainer` handles the first."""
        if self._is_training:
            self._feed_loop(trainer, is_anew=True)

    def _feed_loop(self, trainer: Trainer, *, is_anew: bool) -> None:
        """Passes the current loader through the learner, which records its position.

        With ``is_anew``, the loader begins at its first batch instead of a recorded position.
        """
        loop = self._loop
        if self._feed is not None:
            self._feed.batches.close()
            self._feed = None
        if self._leased is not None:
            num_batches = loop.read_count().epoch_batches
            is_cut = trainer.limit_train_batches != 1 or type(trainer.limit_train_batches) is int
            self._leased.read(loop.loader, num_batches, is_cut=is_cut and num_batches > 0)
        elif (loader := loop.loader) is not None:
            self._feed = self._open_feed(
                loader,
                batches_per_step=trainer.accumulate_grad_batches,
                start=0 if is_anew else None,
                set_epoch=self._set_epoch,
            )
            loop.read_from(self._feed)

    def _set_epoch(self, epoch_of_data: int) -> None:
        """Sets the samplers' epoch where Lightning's own call would give the wrong order.

        If the trainer's epochs begin in the middle of the data's (``is_shifted``), the samplers get
        the data's epoch. Otherwise Lightning's call is right, except while the loader resumes: that
        replays the epoch of the last trained batch.
        """
        count = self._count if self._is_training else self._recorded_count
        if count is None or count.is_shifted:
            self._loop.set_sampler_epoch(epoch_of_data)
        elif not self._is_training:
            last_trained_epoch = count.epoch - 1 if count.batch == 0 else count.epoch
            self._loop.set_sampler_epoch(last_trained_epoch)

    def _begin_step(self, trainer: Trainer) -> None:
        self._step_began_at: int = trainer.global_step
        self._num_tokens: int | torch.Tensor = 0
        self._losses: list[torch.Tensor] = []

    def _list_schedules(
        self, trainer: Trainer, plan: Count
    ) -> Iterator[tuple[Any, Span | None, int]]:
        """Yields the config, phases and inner steps per step of each scheduler without a metric."""
        for config in trainer.lr_scheduler_configs:
            if config.reduce_on_plateau or not can_follow(config.scheduler):
                continue
            if config.interval == "step":
                # The frequency counts batches, but Lightning checks it only on optimizer steps.
                period = math.lcm(config.frequency, plan.step_batches) // plan.step_batches
                scheduler_steps = plan.limit // period or None  # A limit of 0 means none.
                yield config, span_of(config.scheduler, scheduler_steps), period
            else:
                period = config.frequency * plan.epoch_steps
                yield config, span_of(config.scheduler, trainer.max_epochs), period


def _schedulers_of(trainer: Trainer) -> list[Any]:
    return [config.scheduler for config in trainer.lr_scheduler_configs]


def _is_at_limit(trainer: Trainer, leased: LeasedFeed | None) -> bool:
    """Whether ``max_steps`` or ``max_epochs`` make this batch the last."""
    if leased is not None and leased.sets_length:
        return False
    ends_last_epoch = trainer.is_last_batch and trainer.current_epoch + 1 == trainer.max_epochs
    return bool(ends_last_epoch or 0 <= trainer.max_steps <= trainer.global_step)


def _stop(trainer: Trainer) -> None:
    """Stops even before ``min_steps`` or ``min_epochs``, because an epoch may be endless."""
    trainer.fit_loop.min_epochs = trainer.fit_loop.epoch_loop.min_steps = None
    trainer.should_stop = True
