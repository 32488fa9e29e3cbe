"""Samples text from a run's model."""

from __future__ import annotations

from pathlib import Path

from decoupled_diloco.errors import Reason, UsageError


def sample_text(
    model_folder: Path,
    prompt: str,
    *,
    num_tokens: int,
    temperature: float = 0.8,
    top_k: int = 0,
    seed: int = 0,
) -> str:
    """Loads an exported model and returns the prompt with its continuation.

    Args:
        model_folder: folder of the exported model.
        prompt: the beginning of the text.
        num_tokens: tokens to add.
        temperature: 0 takes the likeliest token.
        top_k: sample among the k likeliest tokens only; 0 for all.
        seed: random seed.

    Raises:
        UsageError: RUN_NOT_FOUND without a model, CONFIG_INVALID for arguments out of range,
            STORE_CORRUPT for a damaged one, CONFIG_CONFLICT for a model without a tokenizer.
    """
    # Imported late, because torch takes seconds to import.
    import torch

    from learner_client.train.export import load_model
    from learner_client.train.generate import generate

    # Generating one token at a time uses one thread; more would only compete for cores.
    torch.set_num_threads(1)
    loaded = load_model(model_folder)
    if loaded.config.images:
        raise UsageError(
            Reason.CONFIG_CONFLICT,
            f"the model in {model_folder} classifies images and writes no text; its accuracy is "
            "in the run's report, and docs/models.md shows how to use it",
        )
    if loaded.tokenizer is None:
        raise UsageError(
            Reason.CONFIG_CONFLICT,
            f"the model in {model_folder} was trained on token ids without a tokenizer; give "
            "--tokenizer when you train on token shards",
        )
    ids = generate(
        loaded.model,
        [int(token) for token in loaded.tokenizer.encode(prompt)],
        max_new_tokens=num_tokens,
        temperature=temperature,
        top_k=top_k,
        seed=seed,
    )
    return prompt + loaded.tokenizer.decode(ids)
