"""Counts the tokens in batches whose layout a trainer does not know."""

# ruff: noqa: ANN401 - a batch is whatever the user's loader gives

from __future__ import annotations

from collections.abc import Callable, Mapping
from functools import partial
from typing import Any

from torch import Tensor

from decoupled_diloco.errors import Reason, UsageError
from learner_client import Island, Learner

CountTokens = Callable[[Any], int | Tensor]
"""Returns the number of tokens in a batch."""


def choose_count(learner: Learner | Island, count_samples: Callable[[Any], int]) -> CountTokens:
    """Returns a function that counts by ``DILOCO_TOKENS_PER_SAMPLE``, or else counts samples.

    It warns if samples then stand for the run's ``total_tokens``.
    """
    record = learner.trainer_record
    if declared := record.options.client.tokens_per_sample.strip():
        return partial(count_declared, declared, count_samples)
    if total := learner.settings.total_tokens:
        record.warn(
            Reason.TOKENS_NOT_COUNTED,
            f"the callback counts samples as tokens, so the run ends after {total:,} samples; "
            "set DILOCO_TOKENS_PER_SAMPLE to their length, or to the key of a batch that holds "
            "the tokens, such as input_ids, or give the callback count_tokens",
        )
    return count_samples


def count_declared(declared: str, count_samples: Callable[[Any], int], batch: Any) -> int:
    """Counts a batch by a number of tokens per sample, or by keys that commas separate.

    Raises:
        UsageError: ``CONFIG_INVALID`` for 0, or a key under which the batch has no tensor.
    """
    if declared.isdecimal() and int(declared):
        return int(declared) * int(count_samples(batch))
    items = batch.items() if isinstance(batch, Mapping) else ()
    sizes = {key: x.numel() for key, x in items if isinstance(x, Tensor)}
    keys = {key.strip() for key in declared.split(",")}
    if keys <= sizes.keys():
        return sum(sizes[key] for key in keys)
    raise UsageError(
        Reason.CONFIG_INVALID,
        f"DILOCO_TOKENS_PER_SAMPLE is {declared!r}; give a whole number of at least 1"
        + (f", or the key of a tensor among {', '.join(map(str, sizes))}" if sizes else ""),
    )
