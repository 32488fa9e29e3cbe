"""Runs a Hugging Face ``Trainer`` as a learner. Needs the extra `huggingface`."""

# ruff: noqa: ANN401 - the Trainer hands its objects to every hook as keywords

from __future__ import annotations

import dataclasses
import logging
from typing import Any

from accelerate.utils import parse_flag_from_env
from transformers import TrainerCallback, TrainerControl, TrainerState, TrainingArguments
from transformers.trainer_utils import has_length

from decoupled_diloco.errors import Reason, UsageError
from learner_client.integrations.callback import LearnerCallback
from learner_client.integrations.loading import ShardedStream
from learner_client.integrations.position import continuing
from learner_client.integrations.schedule import can_follow, span_of

_LOG = logging.getLogger(__name__)


class DilocoCallback(LearnerCallback, TrainerCallback):
    """Makes each optimizer step of a ``Trainer`` an inner step. Arguments: `LearnerCallback`.

    ::

        with DilocoCallback() as diloco:
            Trainer(model, args, train_dataset=data, callbacks=[diloco]).train()

    Use the ``with`` block, because the Trainer does not notify callbacks of exceptions. Token
    counts come from the Trainer. They exclude padding unless ``include_num_input_tokens_seen`` is
    set otherwise.
    """

    splits_batches = True

    def on_train_begin(
        self, args: TrainingArguments, state: TrainerState, control: TrainerControl, **kwargs: Any
    ) -> None:
        """Joins the run and writes the published parameters into the model.

        Raises:
            UsageError: ``CONFIG_CONFLICT`` for DeepSpeed, FSDP or an unsupported data setup.
        """
        if _shards_parameters(args):
            raise _conflict(
                "the Trainer's DeepSpeed, FSDP and Megatron-LM are not supported, whether its "
                "arguments or `accelerate launch` turn them on; use DDP, or FSDP2 in a loop of "
                "your own (examples/titan_loop.py)"
            )
        is_resumed = state.global_step > 0
        data = kwargs["train_dataloader"].dataset
        # Accelerate wraps the dataset when each rank reads its own batches.
        is_stream = isinstance(getattr(data, "dataset", data), ShardedStream)
        if is_resumed and is_stream and not args.ignore_data_skip:
            raise _conflict("a ShardedStream skips what was trained; set ignore_data_skip=True")
        if args.include_num_input_tokens_seen == "no":
            args.include_num_input_tokens_seen = "non_padding"
        self._tokens_seen = int(state.num_input_tokens_seen)
        self._loss: float | None = None
        optimizer = kwargs["optimizer"]
        # With save_only_model, a checkpoint has no optimizer state.
        self._join(kwargs["model"], [optimizer], is_resumed=is_resumed and bool(optimizer.state))
        run = self.learner.settings
        if run.data_mode == "leases":
            self._joined.close()
            raise _conflict("the Trainer chooses its samples itself; serve data_mode = shards")
        if run.num_learners > 1 and not is_stream and args.data_seed is None:
            _LOG.warning(
                "Trainers with the same data and seed train on the same batches; give each "
                "learner a ShardedStream, data of its own, or its own data_seed"
            )
        if not (is_resumed or args.ignore_data_skip):
            self._continue_data(kwargs["train_dataloader"], args)
        self._limit_run(state.max_steps)
        if can_follow(scheduler := kwargs["lr_scheduler"]):
            span = span_of(scheduler, state.max_steps)
            if span is not None and 0 < args.warmup_steps < 1:
                # A fractional warm-up stretches with the schedule.
                span = dataclasses.replace(span, warmup=0)
            self._drive_scheduler(scheduler, span)

    def on_step_end(
        self, args: TrainingArguments, state: TrainerState, control: TrainerControl, **kwargs: Any
    ) -> None:
        """Ends the inner step. Stops training if the run is complete or the learner is draining."""
        before, self._tokens_seen = self._tokens_seen, int(state.num_input_tokens_seen)
        if not self._tokens_seen:
            raise _conflict(
                "the Trainer counts no tokens, so this learner would have no weight; set "
                "model.main_input_name to the key of a batch that holds them"
            )
        # The Trainer has already summed over its ranks, and an island would sum again.
        num_tokens = self._tokens_seen - before if args.process_index == 0 else 0
        if self._step(num_tokens, self._loss, is_last=state.global_step >= state.max_steps):
            # Do what the Trainer does at max_steps.
            control.should_training_stop = True
            control.should_save |= args.save_strategy == "steps"
            is_due = args.eval_strategy == "steps" and args.eval_delay <= state.global_step
            # The Trainer evaluates before it saves, and SIGTERM leaves no time for both.
            if is_due and self.learner.status.detail != "SIGTERM":
                control.should_evaluate = True

    def on_log(
        self, args: TrainingArguments, state: TrainerState, control: TrainerControl, **kwargs: Any
    ) -> None:
        """Records the loss for the next reports and adds `Figures` to the Trainer's log."""
        logs = kwargs["logs"]
        if "loss" in logs:
            self._loss = logs["loss"]
            figures = self._figures.read()
            logs.update(figures)
            state.log_history[-1].update(figures)

    def on_train_end(
        self, args: TrainingArguments, state: TrainerState, control: TrainerControl, **kwargs: Any
    ) -> None:
        """Adopts the published parameters, unless the Trainer loaded its best model, and leaves."""
        with self._joined:
            if not (args.load_best_model_at_end and state.best_model_checkpoint):
                self.learner.adopt_published()

    def _continue_data(self, loader: Any, args: TrainingArguments) -> None:
        position = continuing(
            getattr(loader, "base_dataloader", loader),  # Accelerate wraps the loader.
            self.learner.local_step,
            batches_per_step=args.gradient_accumulation_steps,
            batches_per_epoch=len(loader) if has_length(loader) else None,
        )
        self._joined.enter_context(position)


def _shards_parameters(args: TrainingArguments) -> bool:
    """Whether the arguments or the variables of ``accelerate launch`` shard the parameters."""
    backends = ("DEEPSPEED", "FSDP", "MEGATRON_LM")
    return bool(args.deepspeed or args.deepspeed_plugin or args.fsdp) or any(
        parse_flag_from_env(f"ACCELERATE_USE_{name}") for name in backends
    )


def _conflict(message: str) -> UsageError:
    return UsageError(Reason.CONFIG_CONFLICT, message)
