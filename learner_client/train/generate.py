"""Samples text from a model."""

import math
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import torch
from torch import Tensor

from decoupled_diloco.errors import conflict, invalid
from learner_client.train.export import load_model
from learner_client.train.model import Model, evaluating
from learner_client.train.tokenizer import TokenArray

_GREEDY = 1e-6
"""Temperatures below it mean 0: dividing by them would overflow."""


@torch.no_grad()
def generate(
    model: Model,
    prompt: Sequence[int] | TokenArray,
    *,
    max_new_tokens: int,
    temperature: float = 0.8,
    top_k: int = 0,
    seed: int = 0,
) -> list[int]:
    """Returns the ids that continue a prompt; equal arguments give equal ids on the same device.

    The model sees the last ``sequence_length`` tokens. Its training mode is restored afterwards.
    A ``temperature`` of 0 takes the likeliest token, and 1 samples from the model's own
    distribution. ``top_k`` samples among so many of the likeliest tokens only, or with 0 among all.

    Raises:
        UsageError: CONFIG_INVALID for an empty prompt, a token outside of the vocabulary, or a
            number out of range.
    """
    ids = [int(token) for token in prompt]
    vocab_size = model.config.vocab_size
    if not ids:
        raise invalid("the prompt is empty; give at least one character")
    if not all(0 <= token < vocab_size for token in ids):
        raise invalid(
            f"the prompt has tokens outside of the model's vocabulary of {vocab_size}; "
            "use the tokenizer that is saved beside the model"
        )
    numbers = {"max_new_tokens": max_new_tokens, "temperature": temperature, "top_k": top_k}
    for name, number in numbers.items():
        if not 0 <= number < math.inf:
            raise invalid(f"{name} is {number}; it must be at least 0")
    if not 0 <= seed < 1 << 63:
        raise invalid(f"seed is {seed}; it must be from 0 to 2^63 - 1")
    with evaluating(model) as device:
        generator = torch.Generator(device).manual_seed(seed)
        for _ in range(max_new_tokens):
            window = torch.tensor([ids[-model.config.sequence_length :]], device=device)
            logits = model(window)[0, -1].float()
            ids.append(_sample(logits, temperature, top_k, generator))
    return ids[len(prompt) :]


def _sample(logits: Tensor, temperature: float, top_k: int, generator: torch.Generator) -> int:
    if temperature < _GREEDY:
        return int(logits.argmax())
    if 0 < top_k < len(logits):
        lowest = logits.topk(top_k).values[-1]
        logits = logits.masked_fill(logits < lowest, -math.inf)
    probabilities = (logits / temperature).softmax(-1)
    return int(torch.multinomial(probabilities, 1, generator=generator))


def sample_text(folder: Path, prompt: str, **sampling: Any) -> str:  # noqa: ANN401
    """Returns a prompt with an exported model's continuation. For ``sampling``, see `generate`.

    Raises:
        UsageError: CONFIG_CONFLICT for a model without a tokenizer; and as `load_model` and
            `generate`.
    """
    # Generating one token at a time uses one thread; more would only compete for cores.
    torch.set_num_threads(1)
    loaded = load_model(folder)
    if loaded.config.images:
        raise conflict(
            f"the model in {folder} classifies images and writes no text; its accuracy is "
            "in the run's report, and docs/models.md shows how to use it"
        )
    if (tokenizer := loaded.tokenizer) is None:
        raise conflict(
            f"the model in {folder} was trained on token ids without a tokenizer; give "
            "--tokenizer when you train on token shards"
        )
    return prompt + tokenizer.decode(generate(loaded.model, tokenizer.encode(prompt), **sampling))
