"""The fragments and the outer optimizers that torchft is given."""

from collections.abc import Iterable

import torch
from torch import Tensor, nn

from benchmarks.training.plan import FLATTENED, MODEL, Row
from decoupled_diloco.outer.optimizers.isoloco_wide import SHIFT, SLOPE, IsolocoWide


def fragments_of(row: Row, model: nn.Module) -> list[nn.ParameterList]:
    """Divides whole tensors among fragments of about equal size."""
    fragments = [nn.ParameterList() for _ in range(row.num_fragments)]
    for parameter in sorted(model.parameters(), key=torch.numel, reverse=True):
        min(fragments, key=lambda x: sum(map(torch.numel, x))).append(parameter)
    return fragments


def outer_optimizer(row: Row, parameters: Iterable[Tensor]) -> torch.optim.SGD:
    """Returns Nesterov's SGD, which for `FLATTENED` first does what `isoloco-wide` does."""
    rate = row.values["outer_rate"]
    momentum = row.values["outer_momentum"]
    optimizer = torch.optim.SGD(parameters, rate, momentum, nesterov=True)
    if row.system == FLATTENED:
        optimizer.register_step_pre_hook(_flatten_gradients)
    return optimizer


def _flatten_gradients(optimizer: torch.optim.Optimizer, *_: object) -> None:
    group = optimizer.param_groups[0]  # A learner that heals receives this, and so the count.
    group["merges"] = group.get("merges", 0) + 1
    is_warm = group["merges"] > IsolocoWide.vocabulary_warm_up
    for x in group["params"]:
        if x.dim() == 2 and (is_warm or len(x) != MODEL.vocab_size):
            x.grad.copy_(flattened(x.grad))


def flattened(matrix: Tensor) -> Tensor:
    """Applies the formula of `isoloco-wide` in PyTorch."""
    if len(matrix) > matrix.shape[1]:
        return flattened(matrix.T).T
    wide = matrix * len(matrix) ** 0.5 / matrix.norm().clamp(min=1e-30)
    flat = torch.linalg.solve(wide @ wide.T + SHIFT * torch.eye(len(wide)), wide) + SLOPE * wide
    result: Tensor = flat * matrix.norm() / flat.norm().clamp(min=1e-30)
    return result
