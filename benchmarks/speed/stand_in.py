"""A model of any size whose training costs nothing."""

from __future__ import annotations

from typing import Final

import torch
from torch import nn

WIDTH: Final = 512


class StandIn(nn.Module):
    """``num_tensors`` equal matrices with about ``millions`` million parameters in all."""

    def __init__(self, millions: float, num_tensors: int, width: int = WIDTH) -> None:
        super().__init__()
        rows = max(1, round(millions * 1e6 / num_tensors / width))
        self.matrices = nn.ParameterList(torch.rand(rows, width) for _ in range(num_tensors))

    @torch.no_grad()
    def train_a_step(self) -> None:
        """Moves one row of each matrix: enough for bf16, whose cost does not depend on values."""
        for matrix in self.matrices:
            matrix[0] += 1e-3
