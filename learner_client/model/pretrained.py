"""Tells a pretrained model from a fresh one by its weights, for the recipe ``auto``.

The largest singular value of a random matrix is close to ``std * (sqrt(rows) + sqrt(columns))``,
whatever the distribution of its elements. Training raises it above that edge. The *excess* of a
matrix is its largest singular value divided by that edge.
"""

import math
import statistics
from collections.abc import Iterable, Mapping
from typing import Final

import torch
from torch import Tensor, nn

from decoupled_diloco.layout import Layout
from learner_client.model.tensors import local_tensor

_TRAINED_EXCESS: Final = 1.2
"""Fresh models have a median excess of about 1, and public pretrained ones 1.4 or more."""
_MIN_SIDE: Final = 64
"""A narrower matrix has so few directions that flattening takes little from the strongest."""
_MAX_SIDE: Final = 512
_MAX_MATRICES: Final = 15


def is_pretrained(module: nn.Module) -> bool:
    """Whether a model's trainable weights look trained, or are PEFT's adapters on a frozen base.

    Other frozen weights prove nothing. They may be a teacher's, beside a fresh student.
    """
    trainable = [weight for weight in module.parameters() if weight.requires_grad]
    has_adapters = any(hasattr(part, "peft_config") for part in module.modules())
    total = sum(weight.numel() for weight in module.parameters())
    if has_adapters and sum(weight.numel() for weight in trainable) < total / 2:
        return True
    return measure_excess(local_tensor(weight.detach()) for weight in trainable) > _TRAINED_EXCESS


def are_pretrained(layout: Layout, vectors: Mapping[int, Tensor]) -> bool:
    """Like `is_pretrained`, for a model of which only the fp32 fragments are known."""
    pieces: list[Tensor] = []
    for index, vector in vectors.items():
        described = layout.fragments[index].pieces
        parts = vector.split_with_sizes([x.num_elements for x in described])
        pieces += (part.view(x.shape) for x, part in zip(described, parts, strict=True))
    return measure_excess(pieces) > _TRAINED_EXCESS


def measure_excess(weights: Iterable[Tensor]) -> float:
    """Returns the median excess of some of the wide matrices among weights, or 0 without any."""
    matrices = [x for x in weights if _is_wide(x)]
    spacing = math.ceil(len(matrices) / _MAX_MATRICES) or 1
    found = [excess for x in matrices[::spacing] if (excess := _excess_of(x))]
    return statistics.median(found) if found else 0.0


def _is_wide(weight: Tensor) -> bool:
    is_plain = type(weight) is Tensor and weight.is_floating_point() and not weight.is_sparse
    if not is_plain or weight.dim() <= 1:
        return False
    return min(weight.shape[0], math.prod(weight.shape[1:])) >= _MIN_SIDE


def _excess_of(weight: Tensor) -> float:
    """Returns the excess of a matrix's corner, or 0 if that is constant or not finite."""
    corner = weight[:_MAX_SIDE].flatten(1)[:, :_MAX_SIDE].to("cpu", torch.float32)
    corner = corner - corner.mean()
    edge = float(corner.std()) * sum(map(math.sqrt, corner.shape))
    return float(torch.linalg.matrix_norm(corner, 2)) / edge if 0 < edge < math.inf else 0.0
