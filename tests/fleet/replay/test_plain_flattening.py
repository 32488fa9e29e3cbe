"""Tapes up to release 0.8.0 are flattened with the bits of that release's C kernels."""

import hashlib

import numpy as np
import pytest

from decoupled_diloco.kernels import this_platform
from decoupled_diloco.layout import TensorSpec, layout_in
from decoupled_diloco.outer import OuterOptimizer
from decoupled_diloco.v1.trace_pb2 import Platform
from diloco_fleet.compat.plain_flattening import is_plain, mixtures, with_plain_flattening
from tests.support.kernels import portable
from tests.support.run_settings import paper_settings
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
    with_plain_flattening(OuterOptimizer.named(name)).flatten(matrix)
    assert hashlib.sha256(matrix).hexdigest()[:16] == (RECORDED | IN_BANDS)[case]


def test_newer_tapes_and_other_optimizers_keep_their_class():
    assert is_plain(Platform(kernels="C"))
    assert is_plain(Platform(kernels="NumPy"))
    assert not is_plain(this_platform())
    assert with_plain_flattening(OuterOptimizer.named("sgd")) is OuterOptimizer.named("sgd")


@pytest.mark.parametrize(("name", "border"), [("isoloco-dense", 3 << 16), ("isoloco", 1 << 18)])
def test_either_of_two_shards_may_have_been_upgraded_first(name, border):
    """The ranges meet at 2**18, within the second matrix, which the second shard flattens whole."""
    run = paper_settings(outer_optimizer=name, strategy="balanced", num_fragments=2, overlap=1)
    tensors = [TensorSpec(name=f"w{i}", shape=(384, 512), dtype="float32") for i in range(4)]
    ours, theirs = np.zeros(6 << 16, np.float32), np.ones(6 << 16, np.float32)
    found = mixtures(OuterOptimizer.named(name), layout_in(run, tensors), 0, ours, theirs)
    shares = {(float(x[:border].mean()), float(x[border:].mean())) for x in found}
    assert shares == {(0, 1), (1, 0), (1, 1)}
