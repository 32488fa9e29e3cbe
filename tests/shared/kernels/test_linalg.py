"""The calls of BLAS and LAPACK equal plain formulas, for views of either order."""

import numpy as np
import pytest

from decoupled_diloco.kernels import linalg, this_platform
from tests.support.kernels import randn

each_shape = pytest.mark.parametrize("shape", [(1, 1), (1, 9), (9, 1), (21, 41), (70, 33)])
each_order = pytest.mark.parametrize("order", "CF")


@pytest.fixture(autouse=True)
def _small_blocks(monkeypatch):
    monkeypatch.setattr(linalg, "_BLOCK", 10)
    monkeypatch.setattr(linalg, "_SMALL", 4)


def view(rows, columns, order="C"):
    whole = randn((rows + 3) * (columns + 5), rows).reshape(rows + 3, -1).copy(order)
    return whole[1 : 1 + rows, 2 : 2 + columns]


@each_shape
@each_order
def test_a_gram_matrix_is_added_to_the_lower_triangle(shape, order):
    matrix = view(*shape, order)
    total = view(len(matrix), len(matrix))
    gram = np.float64(matrix) @ matrix.T
    expected = total - 0.5 * np.tril(gram)
    linalg.add_gram(matrix, -0.5, total)
    np.testing.assert_allclose(total, expected, atol=1e-4)
    np.testing.assert_allclose(linalg.product(matrix, matrix.T), gram, atol=1e-4)


@each_shape
@each_order
@pytest.mark.parametrize("transposed", [False, True])
def test_a_matrix_is_multiplied_by_a_triangle(shape, order, transposed):
    matrix = view(*shape, order)
    square = view(len(matrix), len(matrix))
    lower = np.tril(np.float64(square))
    expected = 2 * (lower.T if transposed else lower) @ matrix
    linalg.multiply(square, matrix, 2.0, transposed=transposed)
    np.testing.assert_allclose(matrix, expected, atol=1e-4)


@pytest.mark.parametrize("size", [1, 4, 5, 67])
def test_the_inverse_factor_is_that_of_cholesky(size):
    wide = view(size, 3 * size)
    matrix = linalg.product(wide, wide.T)
    expected = np.linalg.inv(np.linalg.cholesky(np.float64(matrix)))
    linalg.invert_factor(matrix)
    np.testing.assert_allclose(np.tril(matrix), expected, atol=1e-5)


def test_a_matrix_that_is_not_positive_definite_has_no_factor():
    with pytest.raises(ArithmeticError):
        linalg.invert_factor(np.diag(np.float32([1] * 8 + [-1])))


@pytest.mark.parametrize("matrix", [view(4, 8)[:, ::2], np.eye(4)], ids=["strided", "fp64"])
def test_a_matrix_that_blas_would_misread_is_refused(matrix):
    with pytest.raises(ValueError, match="contiguous"):
        linalg.multiply(view(4, 4), matrix)


def test_a_tape_of_today_is_not_taken_for_one_with_the_own_product():
    assert this_platform().kernels not in ("", "C", "NumPy")
