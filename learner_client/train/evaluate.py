"""Held-out loss, and the accuracy on images."""

from dataclasses import dataclass
from typing import Final

import numpy as np
import torch
import torch.nn.functional as F
from torch import Tensor

from decoupled_diloco.errors import Reason, UsageError
from learner_client.train.corpus import Tokens
from learner_client.train.data import images_of
from learner_client.train.model import Model, evaluating

_MAX_LOGITS: Final = 1 << 27


@dataclass(frozen=True, slots=True, kw_only=True)
class EvaluationResult:
    """The loss over held-out tokens.

    Attributes:
        loss: mean cross-entropy, nats per token.
        num_tokens: tokens predicted; an image counts as one.
        accuracy: share of the images whose likeliest class is right; None for text.
    """

    loss: float
    num_tokens: int
    accuracy: float | None = None


@torch.no_grad()
def evaluate(
    model: Model,
    tokens: Tokens,
    *,
    sequence_length: int,
    max_tokens: int | None = None,
    batch_size: int = 16,
) -> EvaluationResult:
    """Measures a model on held-out tokens, in fp32; equal arguments give an equal result.

    The tokens are cut into windows of ``sequence_length``. If ``max_tokens`` excludes some, the
    rest are spread evenly. The model's training mode is restored afterwards.

    Args:
        model: the model.
        tokens: ``[n]`` token ids; for a vision model, the records of its images.
        sequence_length: tokens per window, T; at most that of the model.
        max_tokens: maximum tokens to predict, but at least one window. None predicts all.
        batch_size: windows per forward pass; fewer if their logits would exceed 512 MiB.

    Raises:
        UsageError: DATA_EMPTY with fewer than 2 tokens, DATA_MISMATCH when a token is not in
            the model's vocabulary.
    """
    if shape := model.config.images:
        count = len(tokens) // (shape.num_values + 1)
        count = count if max_tokens is None else max(1, min(count, max_tokens))
        inputs, targets = images_of(tokens, list(range(count)), shape)  # They are already shuffled.
    else:
        inputs, targets = _windows(tokens, sequence_length, max_tokens)
        vocab_size = model.config.vocab_size
        if (highest := int(max(inputs.max(), targets.max()))) >= vocab_size:
            raise UsageError(
                Reason.DATA_MISMATCH,
                f"held-out token {highest} is not in the model's vocabulary of {vocab_size}; "
                "use the corpus that the model was trained on",
            )
        batch_size = max(1, min(batch_size, _MAX_LOGITS // (sequence_length * vocab_size)))
    total = 0.0
    num_right = 0
    with evaluating(model) as device:
        for first in range(0, len(inputs), batch_size):
            logits = model(inputs[first : first + batch_size].to(device)).flatten(0, -2).float()
            wanted = targets[first : first + batch_size].to(device).flatten()
            total += float(F.cross_entropy(logits, wanted, reduction="sum"))
            if shape:
                num_right += int((logits.argmax(-1) == wanted).sum())
    count = targets.numel()
    accuracy = num_right / count if shape else None
    return EvaluationResult(loss=total / count, num_tokens=count, accuracy=accuracy)


def _windows(tokens: Tokens, sequence_length: int, max_tokens: int | None) -> tuple[Tensor, Tensor]:
    """Cuts inputs and targets, int64 ``[n, T]``. Too few tokens give one shorter window."""
    if len(tokens) < 2:
        raise UsageError(
            Reason.DATA_EMPTY,
            f"{len(tokens)} held-out tokens are too few to evaluate on; hold out more text",
        )
    length = min(sequence_length, len(tokens) - 1)
    num_windows = (len(tokens) - 1) // length
    num_wanted = num_windows if max_tokens is None else max_tokens // length
    num_taken = max(1, min(num_windows, num_wanted))
    starts = [length * (index * num_windows // num_taken) for index in range(num_taken)]
    windows = np.stack([tokens[start : start + length + 1] for start in starts], dtype=np.int64)
    return torch.from_numpy(windows[:, :-1]), torch.from_numpy(windows[:, 1:])
