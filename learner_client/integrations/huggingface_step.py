"""Measures the tokens and the loss of a Hugging Face ``Trainer``'s steps, on their device.

An island adds up the tokens that its data-parallel ranks report, and weights each rank's loss by
its tokens.
"""

# ruff: noqa: ANN401 - a batch is whatever the user's collator gives

import functools
from collections.abc import Callable, Mapping
from typing import Any

import torch
from torch import Tensor
from transformers.trainer_pt_utils import find_batch_size

from learner_client import Island, Learner
from learner_client.integrations.tokens import CountTokens, choose_count


class StepMeter:
    """Adds up the batches of each optimizer step, by way of `fetch` and `train`.

    The Trainer must have resumed, since tokens count from its present total. The script's own
    ``count_tokens`` replaces all other counts.
    """

    def __init__(
        self, trainer: Any, learner: Learner | Island, count_tokens: CountTokens | None
    ) -> None:
        self._trainer = trainer
        self._learner = learner
        self._given_count_tokens = count_tokens
        self._tokens_seen = int(trainer.state.num_input_tokens_seen)
        self._token_counts: list[int | Tensor] = []
        self._unknown_batches: list[Any] = []
        self._losses: list[Tensor] = []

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
            learner = self._learner
            data_rank, num_data_ranks = (
                learner.data_parallel if isinstance(learner, Island) else (0, 1)
            )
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

    @functools.cached_property
    def _count_unknown(self) -> CountTokens:
        """The function that counts batches without the model's main input.

        It may refuse a batch, so it runs only at the step's end: a subclass of the Trainer may
        have counted the batch by then.
        """
        return choose_count(self._learner, self._count_samples)

    def _count_samples(self, batch: Any) -> int:
        return int(find_batch_size(batch) or self._trainer.args.train_batch_size)
