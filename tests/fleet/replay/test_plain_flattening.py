"""Tapes up to release 0.8.0 are flattened with the bits of that release's C kernels."""

import hashlib

import pytest

from decoupled_diloco.kernels import this_platform
from decoupled_diloco.outer import OuterOptimizer
from decoupled_diloco.v1.trace_pb2 import Platform
from diloco_fleet.compat.plain_flattening import optimizer_on
from tests.support.kernels import portable
from tests.support.tiers import for_release

RECORDED = {
    ("isoloco-dense", 7, 30): "55f94f44a76d3f39",
    ("isoloco-dense", 131, 131): "36032d50760bcf54",
    ("isoloco-wide", 150, 600): "27cf106b498f4ac4",
    ("isoloco-wide", 600, 150): "0d17694cb42d6e29",
    ("isoloco", 7, 30): "0992b03a4706554b",
    ("isoloco", 64, 1000): "7fe7ab62d9fc8b2c",
}
IN_BANDS = {("isoloco-wide", 2100, 2050): "85799e3ac0f02ab0"}


@pytest.mark.parametrize("case", [*RECORDED, *for_release(*IN_BANDS)], ids=str)
def test_a_matrix_gets_the_recorded_bits(case):
    name, rows, columns = case
    matrix = portable(rows * columns, rows).reshape(rows, columns)
    optimizer_on(Platform(kernels="C"), name).flatten(matrix)
    assert hashlib.sha256(matrix).hexdigest()[:16] == (RECORDED | IN_BANDS)[case]


def test_newer_tapes_and_other_optimizers_keep_their_class():
    assert optimizer_on(this_platform(), "isoloco-wide") is OuterOptimizer.named("isoloco-wide")
    assert optimizer_on(Platform(kernels="NumPy"), "sgd") is OuterOptimizer.named("sgd")
