"""L2 norms of long fp32 vectors, at the speed of one fp32 pass and almost fp64 accuracy.

One fp32 sum over tens of millions of squares is off by 1e-3, and fp64 sums of fp32 data are about
25 times slower. Sums over short blocks, combined in fp64, are off by less than 1e-6 at full speed.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterable
from typing import Final

import torch
from torch import Tensor

_BLOCK: Final = 1024
# Below this, squares of entries may underflow in fp32; such rows are summed again in fp64.
_FAST_MIN: Final = 1e-12


def row_norms(matrix: Tensor) -> Tensor:
    """L2 norm of each row.

    Args:
        matrix: fp32 [rows, columns], columns >= 1.

    Returns:
        fp64 [rows]. Non-finite exactly where a row holds a non-finite value.
    """
    norms: Tensor
    if matrix.shape[1] >= 2 * _BLOCK:
        norms = _by_blocks([matrix])
    else:
        norms = torch.linalg.vector_norm(matrix, dim=1).double()
    if doubtful := [row for row, norm in enumerate(norms.tolist()) if not _is_sure(norm)]:
        rows = matrix if len(matrix) == 1 else matrix[doubtful]
        norms[doubtful] = torch.linalg.vector_norm(rows, dim=1, dtype=torch.float64)
    return norms


def long_norm(slabs: Callable[[], Iterable[Tensor]]) -> Tensor:
    """`row_norms` of one row that comes in slabs, each fp32 [1, columns]; may read them twice."""
    norm = _by_blocks(slabs())
    if not _is_sure(float(norm)):
        parts = (float(torch.linalg.vector_norm(x, dtype=torch.float64)) for x in slabs())
        norm.fill_(math.hypot(*parts))
    return norm


def _is_sure(norm: float) -> bool:
    return _FAST_MIN <= norm < math.inf


def _by_blocks(parts: Iterable[Tensor]) -> Tensor:
    """Norms of the rows of matrices side by side; only the last may end within a block."""
    blocks, tail = [], None
    for part in parts:
        (num_rows, num_columns), body = part.shape, part
        if rest := num_columns % _BLOCK:
            body, tail = part[:, :-rest], torch.linalg.vector_norm(part[:, -rest:], dim=1)
        body = body.view(num_rows, num_columns // _BLOCK, _BLOCK)
        blocks.append(torch.linalg.vector_norm(body, dim=2))
    squares = torch.cat(blocks, dim=1).double().square().sum(dim=1)
    if tail is not None:
        squares += tail.double().square()
    return squares.sqrt()


def vector_norm(vector: Tensor) -> float:
    """L2 norm of fp32 [n]; 0 for n = 0. Non-finite exactly where an entry is non-finite."""
    return float(row_norms(vector.view(1, -1))) if vector.numel() else 0.0
