"""Counts the tokens in batches whose layout a trainer does not know."""

# ruff: noqa: ANN401 - a batch is whatever the user's loader gives

from collections.abc import Callable, Iterator, Mapping
from functools import partial
from typing import Any, Final

from torch import Tensor

from decoupled_diloco.errors import conflict, invalid
from learner_client import Island, Learner

CountTokens = Callable[[Any], int | Tensor]
"""Returns the number of tokens in a batch."""

_IDS: Final = "input_ids"


def choose_count(learner: Learner | Island, count_samples: Callable[[Any], int]) -> CountTokens:
    """Returns a function that counts by ``DILOCO_TOKENS_PER_SAMPLE``, or else by `count_ids`.

    A batch without token ids counts its samples. If the run has ``total_tokens``, the function
    raises ``CONFIG_CONFLICT`` instead, because the run would be many times too long.
    """
    if declared := learner.trainer_record.options.client.tokens_per_sample.strip():
        return partial(count_declared, declared, count_samples)

    def count(batch: Any) -> int | Tensor:
        if (num_tokens := count_ids(batch)) is not None:
            return num_tokens
        if learner.settings.total_tokens:
            raise conflict(
                "the run ends at total_tokens, but the callback finds no token ids in the batch; "
                "give it count_tokens, or set DILOCO_TOKENS_PER_SAMPLE to the tokens in a sample "
                "(1 counts samples) or to the key of the batch that holds them"
            )
        return count_samples(batch)

    return count


def count_ids(batch: Any) -> int | Tensor | None:
    """Counts the token ids of a batch, or returns None if it does not show which those are.

    They are the tensors whose key ends in ``input_ids``, without the padding that an
    ``attention_mask`` marks. Otherwise they are the first tensor, if it has integers of shape
    [samples, tokens] and all other such tensors have that shape too, as targets and masks do.
    """
    tensors = dict(_list_tensors(batch))
    prefixes = [path.removesuffix(_IDS) for path in tensors if path.endswith(_IDS)]
    if prefixes:
        return sum(
            _count_unmasked(tensors[prefix + _IDS], tensors.get(f"{prefix}attention_mask"))
            for prefix in prefixes
        )
    rows = [
        tensor for tensor in tensors.values() if tensor.ndim == 2 and not tensor.is_floating_point()
    ]
    if rows and rows[0] is next(iter(tensors.values())) and len({row.shape for row in rows}) == 1:
        return rows[0].numel()
    return None


def _count_unmasked(ids: Tensor, mask: Tensor | None) -> int | Tensor:
    # With packing, a mask may number the documents, or have an entry for each pair of tokens.
    return ids.numel() if mask is None or mask.shape != ids.shape else mask.count_nonzero()


def _list_tensors(batch: Any, path: str = "") -> Iterator[tuple[str, Tensor]]:
    """Yields the tensors of nested mappings, lists and tuples, each with its keys as a path."""
    if isinstance(batch, Tensor):
        yield path, batch
    elif isinstance(batch, Mapping | list | tuple):
        for key, part in batch.items() if isinstance(batch, Mapping) else enumerate(batch):
            yield from _list_tensors(part, f"{path}/{key}")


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
    raise invalid(
        f"DILOCO_TOKENS_PER_SAMPLE is {declared!r}; give a whole number of at least 1"
        + (f", or the key of a tensor among {', '.join(map(str, sizes))}" if sizes else "")
    )
