"""Products and inverses of fp32 matrices, by BLAS and LAPACK.

Their bits differ between processors and libraries, but not with the number of threads: BLAS gets
one thread, and the kernels' threads share blocks of a fixed size. All matrices may be views, as
long as their rows or their columns are contiguous. A matrix *has rows* if these are.
"""

import ctypes
import importlib.machinery
import importlib.util
import math
import sys
from collections.abc import Callable
from functools import cache
from types import ModuleType
from typing import Any, Final

import numpy as np

from decoupled_diloco.kernels import backend
from decoupled_diloco.kernels.formats import Floats
from decoupled_diloco.kernels.vectors import Sum
from decoupled_diloco.v1.trace_pb2 import Platform

_BLOCK: Final = 512
"""The side of one thread's part of a Gram matrix. It multiplies twice as many columns at once."""
_SMALL: Final = 64
"""The largest matrix that LAPACK factorizes. On larger ones, products are twice as fast."""

_ROUTINES: Final = {"blas": ("sgemm", "ssyrk", "strmm"), "lapack": ("spotrf", "strtri")}


@cache
def load() -> dict[str, Callable[..., None]]:
    """Returns the routines by name, and limits every BLAS in this process to one thread.

    They are called through ctypes, because SciPy's own wrappers hold the GIL and copy views.
    """
    pointer = ctypes.c_void_p
    api = ctypes.pythonapi
    name_of = ctypes.PYFUNCTYPE(pointer, ctypes.py_object)(("PyCapsule_GetName", api))
    address_in = ctypes.PYFUNCTYPE(pointer, ctypes.py_object, pointer)(
        ("PyCapsule_GetPointer", api)
    )
    routines: dict[str, Callable[..., None]] = {}
    for library, names in _ROUTINES.items():
        capsules = vars(_import_alone(f"scipy.linalg.cython_{library}"))["__pyx_capi__"]
        for name in names:
            address = address_in(capsules[name], name_of(capsules[name]))
            routines[name] = ctypes.CFUNCTYPE(None)(address)
    _libraries().limit(limits=1)
    return routines


def this_platform() -> Platform:
    """Names the libraries and their code for this processor, which decide the last bits here."""
    load()
    found = _libraries().info()
    names = {f"{x['internal_api']} {x['version']} {x.get('architecture', '')}" for x in found}
    return Platform(kernels=" and ".join(sorted(map(str.strip, names))) or "BLAS")


def norm(matrix: Floats) -> float:
    """Returns the Frobenius norm."""
    return math.sqrt(math.fsum(Sum(matrix.ravel("K")).squares()))


def product(left: Floats, right: Floats) -> Floats:
    """Returns the product of [m, k] and [k, n], on the calling thread."""
    load()
    return left @ right


def add_gram(matrix: Floats, factor: float, total: Floats) -> None:
    """Adds ``factor * matrix @ matrix.T`` to the lower triangle of ``total``, which has rows."""
    # BLAS reads by columns, so it sees the transpose of a matrix that has rows.
    forms = "TN" if _has_rows(matrix) else "NT"
    depth = matrix.shape[1]

    def work(rows: slice, columns: slice) -> None:
        left = matrix[columns]
        block = total[rows, columns]
        if rows == columns:
            _call("ssyrk", "U", forms[0], len(left), depth, factor, left, 1.0, block)
        else:
            _call("sgemm", *forms, *block.T.shape, depth, factor, left, matrix[rows], 1.0, block)

    blocks = _blocks(len(matrix), _BLOCK)
    backend.run_each(work, [(x, y) for x in blocks for y in blocks if y.start <= x.start])


def multiply(
    lower: Floats, matrix: Floats, factor: float = 1.0, *, transposed: bool = False
) -> None:
    """Multiplies a matrix from the left by the lower triangle of ``lower``, which has rows."""

    def work(rows: slice, columns: slice) -> None:
        block = matrix[rows, columns]
        side, shape = ("R", block.T.shape) if _has_rows(block) else ("L", block.shape)
        form = "T" if _has_rows(block) == transposed else "N"
        _call("strmm", side, "U", form, "N", *shape, factor, lower, block)

    backend.run_each(work, [(slice(None), x) for x in _blocks(matrix.shape[1], 2 * _BLOCK)])


def invert_factor(matrix: Floats) -> None:
    """Replaces the lower triangle of a symmetric matrix with the inverse of its Cholesky factor.

    Raises:
        ArithmeticError: the matrix is not positive definite in fp32.
    """
    if len(matrix) <= _SMALL:
        failure = ctypes.c_int()
        _call("spotrf", "U", len(matrix), matrix, failure)
        if failure.value:
            raise ArithmeticError("the matrix is not positive definite")
        _call("strtri", "U", "N", len(matrix), matrix, failure)
        return
    half = len(matrix) // 2
    first = matrix[:half, :half]
    coupling = matrix[half:, :half]
    second = matrix[half:, half:]
    invert_factor(first)
    multiply(first, coupling.T)
    add_gram(coupling, -1.0, second)
    invert_factor(second)
    multiply(first, coupling.T, transposed=True)
    multiply(second, coupling, -1.0)


def _import_alone(name: str) -> ModuleType:
    """Imports a module without its package, which for ``scipy.linalg`` takes ten times as long."""
    if name in sys.modules:
        return sys.modules[name]
    package = importlib.util.find_spec(name.rpartition(".")[0])
    spec = package and importlib.machinery.PathFinder.find_spec(
        name, package.submodule_search_locations
    )
    if spec is None or spec.loader is None:
        return importlib.import_module(name)
    spec.loader.exec_module(module := importlib.util.module_from_spec(spec))
    sys.modules.pop(name, None)  # Otherwise a later import would not add it to its package.
    return module


def _libraries() -> Any:  # noqa: ANN401 - threadpoolctl has no types
    return importlib.import_module("threadpoolctl").ThreadpoolController().select(user_api="blas")


def _has_rows(matrix: Floats) -> bool:
    return matrix.strides[1] == matrix.itemsize


def _call(name: str, *arguments: str | int | float | ctypes.c_int | Floats) -> None:
    """Calls a Fortran routine. A matrix stands for its address and its leading dimension."""
    passed: list[object] = []
    for x in arguments:
        if isinstance(x, np.ndarray):
            lines = x if _has_rows(x) else x.T
            if x.dtype != np.float32 or not _has_rows(lines):
                raise ValueError("expected an fp32 matrix with contiguous rows or columns")
            leading = max(lines.strides[0] // x.itemsize, lines.shape[1])
            passed += ctypes.c_void_p(x.ctypes.data), ctypes.byref(ctypes.c_int(leading))
        elif isinstance(x, str):
            passed.append(x.encode())
        elif isinstance(x, float):
            passed.append(ctypes.byref(ctypes.c_float(x)))
        else:
            passed.append(ctypes.byref(ctypes.c_int(x) if isinstance(x, int) else x))
    load()[name](*passed)


def _blocks(size: int, side: int) -> list[slice]:
    return [slice(start, start + side) for start in range(0, size, side)]
