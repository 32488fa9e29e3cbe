"""Runs a Hugging Face ``Trainer`` as a learner. Needs the extra `huggingface`.

The Trainer's batches come from a `LeasedFeed`, which divides its data among the sites.

A run with ``data_mode = shards`` gives each learner a fixed *shard* instead, which only the join
tells. With ``split_data``, the Trainer plans its epochs with shard 0, which is as long as any
other, and that loader is changed in place after the join.

After a restart, the run's record of the Trainer's step, epoch and batch (a `Count`) replaces the
Trainer's *own* count, and the learner skips the trained batches in place of the Trainer.
"""

# ruff: noqa: ANN401 - the Trainer hands its objects to every hook as keywords

import contextlib
import dataclasses
import functools
import inspect
import logging
import math
from collections.abc import Callable, Iterator, Mapping
from typing import Any

import torch
from accelerate.data_loader import DataLoaderDispatcher
from accelerate.utils import parse_flag_from_env
from torch import Tensor
from torch.distributed.fsdp import FullyShardedDataParallel
from transformers import Trainer, TrainerCallback, TrainerControl, TrainerState, TrainingArguments
from transformers.trainer_pt_utils import find_batch_size

from decoupled_diloco.errors import Reason, UsageError, conflict
from learner_client import Island, Learner
from learner_client.checkpoint.schedulers import plain_scheduler
from learner_client.core.trainer_count import Count
from learner_client.data.loaders.inspection import follows_local_step, length_of, swap_attributes
from learner_client.integrations.callback import LearnerCallback
from learner_client.integrations.huggingface_loop import (
    LeasedLoop,
    TrainerLoop,
    find_sampler,
    unwrap_loader,
)
from learner_client.integrations.leasing import LeasedFeed, Limits
from learner_client.integrations.loading import ShardedStream
from learner_client.integrations.schedule import Span, can_follow, span_of
from learner_client.integrations.splitting import share_of
from learner_client.integrations.tokens import CountTokens, choose_count
from learner_client.integrations.unchanged import wrap_method
from learner_client.model.deepspeed import inner_optimizer, is_engine
from learner_client.private_names import has_names

_LOG = logging.getLogger(__name__)


class DilocoCallback(LearnerCallback, TrainerCallback):
    """Makes each optimizer step of a ``Trainer`` an inner step.

    ::

        with DilocoCallback() as diloco:
            Trainer(model, args, train_dataset=data, callbacks=[diloco]).train()

    Use the ``with`` block, because the Trainer does not notify callbacks of exceptions. Token
    counts exclude padding. With ``include_num_input_tokens_seen``, they are those of the Trainer.
    A batch without the model's main input is counted by ``DILOCO_TOKENS_PER_SAMPLE``, or by its
    token ids. Each step reports its loss, whatever ``logging_steps`` is.

    For a mixture or for packing, let ``get_train_dataloader`` return a loader whose
    ``batch_sampler`` is a ``FleetBatchSampler`` of this callback, and set ``max_steps``.

    Args:
        count_tokens: returns the tokens in a batch, in place of all these counts.
        **options: see `LearnerCallback`.
    """

    splits_batches = True
    _make_shard_loader: Callable[[int, int], Any] | None = None
    """Builds the loader of (shard, number of shards); None unless the data is being split."""

    def __init__(self, *, count_tokens: CountTokens | None = None, **options: Any) -> None:
        super().__init__(**options)
        self._given_count_tokens = count_tokens

    def on_init_end(self, *_: Any, **kwargs: Any) -> None:
        """Prepares to split the data of the Trainer that is being created."""
        # No later hook runs before the Trainer plans its epochs by the loader's length.
        if self.split_data and (trainer := _calling_trainer()) is not None:
            self._split_loader_of(trainer)

    @contextlib.contextmanager
    def added_to(self, trainer: Trainer) -> Iterator[None]:
        """Adds the callback to an existing Trainer until the block ends."""
        make_loader = trainer.get_train_dataloader
        # Callbacks that report to trackers must find the fleet's figures in the log.
        trainer.callback_handler.callbacks.insert(0, self)
        if self.split_data:
            self._split_loader_of(trainer)
        try:
            yield
        finally:
            trainer.get_train_dataloader = make_loader
            trainer.remove_callback(self)

    def on_train_begin(
        self, args: TrainingArguments, state: TrainerState, control: TrainerControl, **kwargs: Any
    ) -> None:
        """Joins the run and writes the published parameters into the model.

        Raises:
            UsageError: ``CONFIG_CONFLICT`` for FSDP1, Megatron-LM, an unsupported feature of
                DeepSpeed or an unsupported data setup.
        """
        if _hides_parameters(args, kwargs.get("model")):
            raise _conflict(
                "the Trainer's FSDP1 and Megatron-LM are not supported, whether its arguments or "
                "`accelerate launch` turn them on; use DDP, FSDP2 or DeepSpeed"
            )
        loader = kwargs["train_dataloader"]
        sampler = find_sampler(loader)
        if sampler is not None and type(loader) is DataLoaderDispatcher:
            raise _conflict("each rank reads its own FleetBatchSampler; set dispatch_batches=False")
        is_resumed = state.global_step > 0
        data = loader.dataset
        # Accelerate wraps the dataset when each rank reads its own batches.
        is_stream = isinstance(getattr(data, "dataset", data), ShardedStream)
        if is_resumed and is_stream and not args.ignore_data_skip:
            raise _conflict("a ShardedStream skips what was trained; set ignore_data_skip=True")
        self.tokenizer = kwargs.get("processing_class")
        trainer = _calling_trainer()
        self._join_with(trainer, kwargs["model"], kwargs["optimizer"], is_resumed=is_resumed)
        self._choose_data(trainer, loader, has_own_order=is_stream or args.data_seed is not None)
        is_run_new = not (self.learner.global_step or self.learner.local_step)
        is_unindexed = self._leased is not None and not length_of(loader)
        if (sampler is not None or is_unindexed) and is_resumed and is_run_new:
            self._trainer_record.warn(
                Reason.DATA_NOT_RESUMED,
                f"the Trainer continues at step {state.global_step:,}, but its data begins at "
                "the first sample, because only a run records its position; continue the earlier "
                "run, or branch from it",
            )
        scheduler = plain_scheduler(kwargs["lr_scheduler"])  # That of DeepSpeed is wrapped.
        span = span_of(scheduler, state.max_steps) if can_follow(scheduler) else None
        if span is not None and 0 < args.warmup_steps < 1:
            # A span's warm-up keeps its length. One given as a fraction must stretch instead.
            span = dataclasses.replace(span, warmup=0)
        count = self._continue_trainer(trainer, loader, scheduler, span)
        control.should_training_stop |= count.is_complete
        self._meter = meter = StepMeter(trainer, self.learner, self._given_count_tokens)
        self.while_joined.enter_context(wrap_method(trainer, "get_batch_samples", meter.fetch))
        self.while_joined.enter_context(wrap_method(trainer, "training_step", meter.train))
        if can_follow(scheduler):
            self._drive_and_warn(scheduler, span)

    def on_step_begin(self, *_: Any, **kwargs: Any) -> None:
        """At the first step, restores ``ignore_data_skip`` and the checkpoint's random state."""
        self._until_first_step.close()

    def on_step_end(
        self, args: TrainingArguments, state: TrainerState, control: TrainerControl, **kwargs: Any
    ) -> None:
        """Ends the inner step. Stops training if the run is complete or the learner is draining."""
        num_tokens = self._meter.take_tokens()
        loss = self._meter.take_loss()
        if self._epoch_steps and self.learner.settings.data_mode == "shards":
            self.learner.record_epochs((self.learner.local_step + 1) / self._epoch_steps)
        if self.end_step(num_tokens, loss, is_last=state.global_step >= state.max_steps):
            self._ask_to_stop(args, state, control)
        self._loop.after_step()

    def _ask_to_stop(
        self, args: TrainingArguments, state: TrainerState, control: TrainerControl
    ) -> None:
        """Asks for what the Trainer does at ``max_steps``."""
        control.should_training_stop = True
        control.should_save |= args.save_strategy == "steps"
        is_due = args.eval_strategy == "steps" and args.eval_delay <= state.global_step
        # The Trainer evaluates before it saves, and SIGTERM leaves no time for both.
        if is_due and self.learner.status.detail != "SIGTERM":
            control.should_evaluate = True

    def _stop_between_steps(self, trainer: Any) -> None:
        self._adopt_last()
        self._ask_to_stop(trainer.args, trainer.state, trainer.control)

    def on_log(
        self, args: TrainingArguments, state: TrainerState, control: TrainerControl, **kwargs: Any
    ) -> None:
        """Adds `Figures` to the Trainer's log."""
        logs = kwargs["logs"]
        if "loss" in logs:
            figures = self.figures.read()
            logs.update(figures)
            state.log_history[-1].update(figures)

    def on_train_end(
        self, args: TrainingArguments, state: TrainerState, control: TrainerControl, **kwargs: Any
    ) -> None:
        """Adopts the published parameters, unless the Trainer loaded its best model, and leaves."""
        self._end_stage()
        with self.while_joined:
            if args.load_best_model_at_end and state.best_model_checkpoint:
                self._trainer_record.ending.on_changed()  # These are not the published weights.
            else:
                self._adopt_last()
        self.saved_to(args.output_dir)  # Marks the folder unless it gets the run's final model.

    def _join_with(self, trainer: Any, model: Any, optimizer: Any, *, is_resumed: bool) -> None:
        """Joins with DeepSpeed's engine if there is one, or else with model and optimizer."""
        # The Trainer saves its collator's tokenizer if it has no other.
        collator_tokenizer = getattr(trainer.data_collator, "tokenizer", None)
        is_saved = self.tokenizer is None and hasattr(collator_tokenizer, "save_pretrained")
        defaults: dict[str, Any] = {"tokenizer": collator_tokenizer} if is_saved else {}
        # With save_only_model, a checkpoint has no optimizer state.
        if is_engine(engine := trainer.model_wrapped):
            has_state = is_resumed and bool(inner_optimizer(engine).state)
            self.join(engine, is_resumed=has_state, **defaults)
        else:
            self.join(model, optimizer, is_resumed=is_resumed and bool(optimizer.state), **defaults)

    def _split_loader_of(self, trainer: Trainer) -> None:
        """Gives the Trainer the loader of shard 0, until the join tells the learner's shard."""
        make_loader = trainer.get_train_dataloader
        fetch_num_shards = functools.cache(self._fetch_num_shards)

        def make_shard_loader(shard: int, num_shards: int) -> Any:
            whole = trainer.train_dataset
            share = None if whole is None else share_of(whole, shard, num_shards)
            with swap_attributes(trainer, train_dataset=share):
                return make_loader()

        def make_first_loader() -> Any:
            loader = make_shard_loader(0, fetch_num_shards())
            # Our sampler splits the data itself, so its indices are those of the whole data set.
            return loader if find_sampler(loader) is None else make_loader()

        trainer.get_train_dataloader = make_first_loader
        self._make_shard_loader = make_shard_loader

    def _choose_data(self, trainer: Any, loader: Any, *, has_own_order: bool) -> None:
        """Leases the Trainer's data, or else points its loader at this learner's shard."""
        args = trainer.args
        run = self.learner.settings
        num_batches = length_of(loader)
        self._epoch_steps = math.ceil(num_batches / args.gradient_accumulation_steps)
        if self._can_lease(whole := unwrap_loader(loader)):
            limits = Limits(trainer.state.max_steps, follows_batch=args.max_steps < 0)
            self._leased = LeasedFeed(self.learner, limits, args.gradient_accumulation_steps)
            self.while_joined.callback(self._leased.close)
            self._leased.read(whole, num_batches, seed=args.data_seed)
        elif (sampler := find_sampler(loader)) is not None:  # Accelerate may have divided it again.
            inner = getattr(loader, "base_dataloader", loader)
            self.while_joined.enter_context(swap_attributes(inner, batch_sampler=sampler))
        elif run.data_mode == "leases":
            return
        elif self._make_shard_loader is not None:
            own = self._make_shard_loader(self.learner.shard, run.num_learners)
            vars(loader).update(vars(own))  # The Trainer already holds this object.
        elif self.split_data:
            raise self._leave_for_conflict(
                "split_data needs the callback before training starts; pass it to the Trainer's "
                "constructor, or use `with diloco.added_to(trainer)` instead of add_callback"
            )
        elif run.num_learners > 1 and not has_own_order:
            _LOG.warning(
                "with data_mode = shards, Trainers with the same data and seed train on the same "
                "batches; pass split_data=True, or give each learner data of its own"
            )

    def _continue_trainer(
        self, trainer: Any, loader: Any, scheduler: Any, span: Span | None
    ) -> Count:
        """Moves the Trainer and its data to the recorded position, and returns its count."""
        args = trainer.args
        leased = self._leased
        loop = TrainerLoop(trainer, loader)
        if leased is not None:
            loop = LeasedLoop(trainer, loader, leased, self._begin_epoch, self._stop_between_steps)
            self.while_joined.enter_context(wrap_method(trainer, "_run_epoch", loop.run_epochs))
        self._loop = loop
        self._until_first_step = self.while_joined.enter_context(contextlib.ExitStack())
        self.while_joined.enter_context(wrap_method(trainer, "get_batch_samples", loop.fetch))
        own = loop.read_count()
        # The learner skips the trained batches in place of the Trainer, unless the script has
        # turned that off. This library's sources resume by themselves, and so do leases.
        if not args.ignore_data_skip:
            # The source is None on a rank that gets its batches from rank 0.
            if leased is None and loop.source is not None and not follows_local_step(loader):
                start = own.epoch * length_of(loop.source) + own.batch * loop.batches_per_fetch
                loop.feed = self._open_feed(
                    loop.source,
                    batches_per_step=own.step_batches * loop.batches_per_fetch,
                    # None follows the run's record. Without one, the checkpoint's count decides.
                    start=start if own.step and self._recorded_count is None else None,
                )
            self._until_first_step.enter_context(swap_attributes(args, ignore_data_skip=True))
            if own.batch:  # The checkpoint lies in mid-epoch.
                self._restore_random_state_later(trainer)
        count = self._continue_count(
            own,
            leased or loop.feed,
            counts_epochs=args.max_steps < 0,
            lengths=[span.length] if span else [],
            schedulers=[scheduler],
            can_go_back=loop.can_add_epochs(own),
            loader=loader,
            update_place=loop.update_place,
        )
        self._continue_plateaus([scheduler], own)
        loop.move_to(count)
        # The Trainer's loop begins at its checkpoint's epoch. If the run was set back to an earlier
        # one, the loop lacks the epochs in between.
        first_epoch = count.epoch if self._has_gone_back else own.epoch
        if first_epoch < own.epoch and leased is None:
            self.while_joined.enter_context(loop.add_epochs(own.epoch - first_epoch))
        if loop.feed is not None:
            # The feed shortens the Trainer's first epoch by the batches that are done. It may take
            # off only those of the steps since that epoch began, or the planned epochs would run
            # out before the last step.
            steps_in_first_epoch = count.step - first_epoch * own.epoch_steps
            num_done = min(count.batch, steps_in_first_epoch * own.step_batches)
            loop.feed.align(count, num_done=max(num_done, 0))
        return count

    def _restore_random_state_later(self, trainer: Any) -> None:
        """Loads the checkpoint's generators at the first step, as the Trainer's own skip would."""
        without = "the random generators of the Trainer's checkpoint are not restored"
        warn = self._trainer_record.warn
        if has_names(trainer, ["_load_rng_state"], "transformers", without=without, warn=warn):
            checkpoint = _calling_variables().get("resume_from_checkpoint")
            self._until_first_step.callback(trainer._load_rng_state, checkpoint)


class StepMeter:
    """Adds up each step's tokens and loss on their device, by way of `fetch` and `train`.

    The Trainer must have resumed, since tokens count from its present total. The script's own
    ``count_tokens`` replaces all other counts. An island adds up the tokens that its data-parallel
    ranks report, and weights each rank's loss by its tokens.
    """

    def __init__(
        self, trainer: Any, learner: Learner | Island, count_tokens: CountTokens | None
    ) -> None:
        self._trainer = trainer
        self._data_parallel = learner.data_parallel if isinstance(learner, Island) else (0, 1)
        self._given_count_tokens = count_tokens
        self._tokens_seen = int(trainer.state.num_input_tokens_seen)
        self._token_counts: list[int | Tensor] = []
        self._unknown_batches: list[Any] = []
        self._losses: list[Tensor] = []
        # It may refuse a batch without the model's main input, so it runs only at the step's end:
        # a subclass of the Trainer may have counted the batch by then.
        self._count_unknown = choose_count(learner, self._count_samples)

    def fetch(self, get_batch_samples: Callable[..., Any], *args: Any) -> Any:
        """Wraps the Trainer's method that takes one step's batches, and counts their tokens."""
        batches, num_items = get_batch_samples(*args)
        self._token_counts = []
        self._unknown_batches = []
        for batch in batches:
            if (count := (self._given_count_tokens or self._count_main_input)(batch)) is not None:
                self._token_counts.append(count)
            else:  # The step may remove keys from its batch.
                self._unknown_batches.append(dict(batch) if isinstance(batch, Mapping) else batch)
        return batches, num_items

    def train(self, training_step: Callable[..., Tensor], *args: Any, **kwargs: Any) -> Tensor:
        """Wraps the Trainer's method that returns one batch's part of the step's loss."""
        loss = training_step(*args, **kwargs)
        # A CUDA graph would overwrite its output with the next batch's.
        self._losses.append(loss.detach().to(torch.float32, copy=True))
        return loss

    def take_loss(self) -> Tensor | None:
        """Returns the loss that the Trainer would log for this step alone. All ranks call it."""
        if not self._losses:
            return None
        loss = torch.stack(self._losses).sum()
        self._losses = []
        # The Trainer may have weighted each rank's loss by its tokens already. All ranks report the
        # same mean, so that the island's weighting does not apply a second time.
        mean: Tensor = self._trainer.accelerator.reduce(loss, "mean")
        return mean

    def take_tokens(self) -> int | Tensor:
        """Returns the tokens that this rank reports for the step.

        Raises:
            UsageError: as the function of `choose_count`.
        """
        num_seen = int(self._trainer.state.num_input_tokens_seen) - self._tokens_seen
        self._tokens_seen += num_seen
        # The Trainer's total rises only if it counts, as with `include_num_input_tokens_seen`.
        if num_seen > 0 and self._given_count_tokens is None:
            # The Trainer has summed over all ranks, also over those that share a batch. An island
            # sums again over its data-parallel ranks, so only the first passes the tokens.
            data_rank, num_data_ranks = self._data_parallel
            if data_rank != 0:
                return 0
            return int(num_seen * num_data_ranks // self._trainer.args.world_size)
        return sum([*self._token_counts, *(self._count_unknown(x) for x in self._unknown_batches)])

    def _count_main_input(self, batch: Any) -> int | Tensor | None:
        """Counts the tokens without padding. The Trainer's own count would wait for the device."""
        name = getattr(self._trainer.model, "main_input_name", "input_ids")
        if not isinstance(batch, Mapping) or name not in batch:
            return None
        # With packing, a mask may number the documents, or have an entry for each pair of tokens.
        mask = batch.get("attention_mask")
        if isinstance(mask, Tensor) and mask.ndim <= getattr(batch[name], "ndim", 2):
            return torch.sum(mask != 0)
        padding = getattr(self._trainer.processing_class, "pad_token_id", None)
        if padding is not None:
            return torch.sum(batch[name] != padding)
        return int(batch[name].numel())

    def _count_samples(self, batch: Any) -> int:
        return int(find_batch_size(batch) or self._trainer.args.train_batch_size)


def _calling_trainer() -> Any:
    """Returns the Trainer that runs the current hook, or None. No hook receives it."""
    return _calling_variables().get("self")


def _calling_variables() -> dict[str, Any]:
    """Returns the local variables of the Trainer's method that runs the current hook."""
    frame = inspect.currentframe()
    while frame is not None and not isinstance(frame.f_locals.get("self"), Trainer):
        frame = frame.f_back
    return {} if frame is None else frame.f_locals


def _hides_parameters(args: TrainingArguments, model: Any) -> bool:
    """Whether the arguments or ``accelerate launch`` keep the parameters outside the model."""
    return (
        bool(args.fsdp and args.fsdp_config.get("xla"))
        or parse_flag_from_env("ACCELERATE_USE_MEGATRON_LM")
        or isinstance(model, FullyShardedDataParallel)
    )


def _conflict(message: str) -> UsageError:
    return conflict(message)
