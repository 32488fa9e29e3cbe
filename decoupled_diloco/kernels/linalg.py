"""Products and inverses of fp32 matrices, with the same bits on every machine.

Large products are computed block by block on the kernels' threads.
"""

from __future__ import annotations

import math
from typing import Final

import numpy as np

from decoupled_diloco.kernels import backend
from decoupled_diloco.kernels.formats import Floats
from decoupled_diloco.kernels.vectors import Sum

_BLOCK: Final = 512
"""The side of one thread's part of a product. No result depends on it."""
_SMALL: Final = 64
"""The largest matrix that is factorized row by row."""


def norm(matrix: Floats) -> float:
    """Returns the Frobenius norm."""
    return math.sqrt(math.fsum(Sum(matrix.ravel()).squares()))


def product(left: Floats, right: Floats, *, rounds: bool = False) -> Floats:
    """Returns the product of [m, k] and [k, n]. See `reference.matmul` for ``rounds``."""
    result = np.empty((len(left), right.shape[1]), np.float32)

    def work(rows: slice, columns: slice) -> None:
        backend.matmul(left[rows], right[:, columns], result[rows, columns], rounds)

    tall = _blocks(len(left), 2 * _BLOCK)
    backend.run_each(work, [(x, y) for y in _blocks(right.shape[1], _BLOCK) for x in tall])
    return result


def gram(matrix: Floats, *, rounds: bool = False) -> Floats:
    """Returns the `product` of [m, k] with its transpose, in about half of the time."""
    result = np.empty((len(matrix), len(matrix)), np.float32)

    def work(rows: slice, columns: slice) -> None:
        # On the diagonal, the C kernel itself computes only one triangle.
        block = np.empty_like(result[rows, columns])
        backend.matmul(matrix[rows], matrix[columns].T, block, rounds)
        result[rows, columns] = block
        result[columns, rows] = block.T

    blocks = _blocks(len(matrix), _BLOCK)
    backend.run_each(work, [(x, y) for x in blocks for y in blocks if y.start <= x.start])
    return result


def inverse_factor(matrix: Floats) -> Floats:
    """Returns the lower triangular M for which ``M^T M`` is the inverse of a symmetric [n, n].

    M is the inverse of the Cholesky factor.

    Raises:
        ArithmeticError: the matrix is not positive definite in fp32.
    """
    if len(matrix) <= _SMALL:
        return _by_elimination(matrix)
    half = len(matrix) // 2
    result = np.zeros(matrix.shape, np.float32)
    # Every triangular factor stands on the left, where the kernel skips its zeros.
    first = result[:half, :half] = inverse_factor(matrix[:half, :half])
    coupling = product(first, matrix[:half, half:])
    second = result[half:, half:] = inverse_factor(matrix[half:, half:] - gram(coupling.T))
    np.negative(product(second, product(first.T, coupling).T), out=result[half:, :half])
    return result


def _by_elimination(matrix: Floats) -> Floats:
    size = len(matrix)
    rows = np.eye(size, 2 * size, size)
    rows[:, :size] = matrix
    if not backend.eliminate(rows, size):
        raise ArithmeticError("the matrix is not positive definite")
    return rows[:, size:].astype(np.float32)


def _blocks(size: int, side: int) -> list[slice]:
    return [slice(start, start + side) for start in range(0, size, side)]
