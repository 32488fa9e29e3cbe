"""The flattening for wide models: its mathematics, and the tensors that it covers."""

import threading
from dataclasses import replace

import numpy as np
import pytest
from torch import nn

from decoupled_diloco.kernels import linalg, use_threads
from decoupled_diloco.layout import Piece, Range, Role, TensorSpec, layout_in
from decoupled_diloco.outer import OuterOptimizer
from decoupled_diloco.outer.matrices import (
    Matrix,
    MatrixWork,
    lookup_tables,
    matrices_in,
    of_vocabulary,
)
from decoupled_diloco.outer.optimizers import isoloco_wide
from decoupled_diloco.outer.optimizers.isoloco_wide import IsolocoWide, flatten
from decoupled_diloco.settings import RunSettings
from learner_client import ModuleParameters
from learner_client.train.model import build_model
from synchronizer_server.fragments.merger import Merger, ValidatedGradient
from tests.support.run_settings import paper_settings
from tests.support.scripted.learner import SMALL_MODEL


def normal(*shape):
    return np.random.default_rng(shape).standard_normal(shape, dtype=np.float32)


def by_svd(matrix):
    left, values, right = np.linalg.svd(np.float64(matrix), full_matrices=False)
    x = values / np.sqrt(np.mean(values**2))
    flat = x / (x**2 + 1 / 4) + x / 8
    return left * (flat * np.linalg.norm(values) / np.linalg.norm(flat)) @ right


def flattened(matrix):
    flatten(result := matrix.copy())
    return result


def error(found, expected):
    return np.linalg.norm(np.float64(found) - expected) / np.linalg.norm(expected)


@pytest.mark.parametrize("shape", [(2, 2), (7, 30), (131, 131), (150, 600), (1100, 70)])
@pytest.mark.parametrize("scale", [1e-25, 1.0, 1e25])
def test_singular_values_even_out_and_vectors_and_norm_stay(shape, scale):
    left, _, right = np.linalg.svd(normal(*shape), full_matrices=False)
    matrix = np.float32(left * (scale * np.arange(1, min(shape) + 1) ** -0.75) @ right)
    assert error(flattened(matrix), by_svd(matrix)) < 2e-3
    assert np.linalg.cond(np.float64(flattened(matrix))) < 2


@pytest.mark.parametrize("recipe", ["fast", "classic"])
def test_masked_weights_get_no_gradient_under_the_fast_recipe(recipe):
    is_trained = normal(9, 16) > 0
    gradient = np.ascontiguousarray(normal(16, 9).T * is_trained)
    expected = flattened(gradient)
    assert expected.all()
    piece = Piece(tensor="w", dim=0, start=0, stop=9, shape=(9, 16))
    IsolocoWide(RunSettings.from_recipe(recipe), [piece], 0, gradient.size).matrix(gradient)
    np.testing.assert_array_equal(gradient, expected * is_trained if recipe == "fast" else expected)


@pytest.mark.parametrize(("shape", "axis"), [((17, 40), 0), ((40, 17), 1)])
def test_a_longer_side_than_the_limit_is_cut_into_even_bands(monkeypatch, shape, axis):
    monkeypatch.setattr("decoupled_diloco.outer.optimizers.isoloco_wide.MAX_SIDE", 8)
    bands = np.split(normal(*shape), [6, 12], axis)
    assert error(flattened(normal(*shape)), np.concatenate([by_svd(x) for x in bands], axis)) < 2e-3


@pytest.mark.parametrize("shape", [(2, 100_000), (600, 600)])
def test_rounding_errors_of_a_matrix_of_rank_one_do_not_grow(shape):
    matrix = normal(shape[0], 1).repeat(shape[1], axis=1)
    assert error(flattened(matrix), matrix) < 0.02


@pytest.mark.parametrize("value", [0.0, 1e-44, 3e38, np.inf, np.nan])
def test_matrix_without_a_usable_norm_stays(value):
    np.testing.assert_array_equal(flattened(np.full((3, 4), value, np.float32)), np.float32(value))


def test_a_matrix_without_an_inverse_keeps_its_direction(monkeypatch, caplog):
    monkeypatch.setattr("decoupled_diloco.outer.optimizers.isoloco_wide.SHIFT", -9)
    assert error(flattened(normal(3, 4)), normal(3, 4)) < 1e-3
    assert "without flattening" in caplog.text


@pytest.mark.parametrize("shape", [(9, 20), (20, 9)])
def test_a_row_without_a_gradient_gets_none(shape):
    matrix = normal(*shape)
    matrix[3] = 0
    assert not flattened(matrix)[3].any()


@pytest.mark.parametrize("shape", [(140, 300), (300, 140)])
def test_no_bit_depends_on_the_threads(monkeypatch, shape):
    monkeypatch.setattr(linalg, "_BLOCK", 25)
    alone = flattened(normal(*shape))
    assert error(alone, by_svd(normal(*shape))) < 1e-5
    use_threads(3)
    try:
        assert flattened(normal(*shape)).tobytes() == alone.tobytes()
    finally:
        use_threads(1)


@pytest.mark.parametrize("is_thread_safe", [False, True])
def test_only_a_thread_safe_hook_gets_several_matrices_at_once(is_thread_safe):
    def hook(matrix):
        callers.add(threading.current_thread())
        matrix += 1

    callers, vector = set(), np.zeros(1 << 21, np.float32)
    matrices = [Matrix(i << 18, 512, 512) for i in range(8)]
    use_threads(2)
    try:
        MatrixWork(matrices, hook, is_thread_safe).apply(vector)
    finally:
        use_threads(1)
    assert (vector == 1).all()
    assert (threading.current_thread() in callers) != is_thread_safe


@pytest.mark.parametrize(
    ("shape", "expected"),
    [
        ((4096, 14336), [(4096, 14336)]),
        ((14336, 4096), [(14336, 4096)]),
        ((128, 768, 2048), [(768, 2048)] * 128),
        ((128256, 4096), [(16032, 4096)] * 8),
        ((50257, 768), [(50257, 768)]),
        *((x, []) for x in [(), (9,), (1, 9), (64, 64, 3), (768, 3, 16, 16)]),
    ],
)
def test_the_matrices_of_a_tensor(shape, expected):
    pieces = [Piece(tensor="x", dim=0, start=0, stop=1, shape=x) for x in [(5,), shape]]
    assert list(matrices_in(pieces)) == [
        (5 + i * rows * columns, rows, columns) for i, (rows, columns) in enumerate(expected)
    ]


def test_the_shard_with_the_middle_of_a_matrix_gets_all_of_it():
    work = MatrixWork([Matrix(5, 5, 5), Matrix(30, 2, 2)], flatten)
    ranges = [Range(i, 10 * i, 10 * i + 10) for i in range(4)]
    assert [band.home(ranges) for band in work.bands] == [1, 3]


@pytest.mark.parametrize("shape", [(23, 70), (70, 23), (23, 23), (5, 70)])
def test_bands_flattened_apart_have_the_bits_of_their_matrix(shape, monkeypatch):
    monkeypatch.setattr(isoloco_wide, "MAX_SIDE", 8)
    matrix = np.random.default_rng(0).standard_normal(shape, np.float32)
    vector = matrix.flatten()

    def flatten_a_copy(band):
        flatten(copy := band.copy())
        band[:] = copy

    MatrixWork([Matrix(0, *shape)], flatten_a_copy, band_side=8).apply(vector)
    flatten(matrix)
    assert vector.tobytes() == matrix.tobytes()


@pytest.mark.parametrize("shape", [(28_672, 8192), (8192, 28_672)])
def test_four_shards_share_the_bands_of_one_large_matrix(shape):
    side = OuterOptimizer.named("isoloco-dense").band_side
    work = MatrixWork([Matrix(0, *shape)], flatten, band_side=side)
    quarter = shape[0] * shape[1] // 4
    ranges = [Range(i, i * quarter, (i + 1) * quarter) for i in range(4)]
    assert [band.home(ranges) for band in work.bands] == [0, 1, 2, 3]


def test_a_large_vocabulary_is_found_without_any_known_embedding():
    shapes = {"a": (32_000, 8), "b": (32_000, 8), "c": (14_336, 8)}
    tensors = [TensorSpec(name=k, shape=v, dtype="float32") for k, v in shapes.items()]
    assert of_vocabulary(layout_in(paper_settings(strategy="balanced"), tensors)) == {"a", "b"}


def test_layers_as_wide_as_an_embedding_is_long_are_not_spared():
    embeddings = {"bytes": (256, 64), "positions": (64, 64)}
    shapes = embeddings | {f"layers.{i}.up": (256, 64) for i in range(3)} | {"out": (256, 64)}
    roles = dict.fromkeys(shapes, Role.BODY) | dict.fromkeys(embeddings, Role.EMBEDDING)
    tensors = [
        TensorSpec(name=k, shape=v, dtype="float32", role=roles[k]) for k, v in shapes.items()
    ]
    layout = layout_in(paper_settings(strategy="balanced"), tensors)
    assert of_vocabulary(layout) == {*embeddings, "out"}


def test_an_embedding_that_is_tied_to_the_output_layer_is_no_lookup_table():
    model = nn.Sequential(nn.Embedding(50, 16), nn.Embedding(8, 16), nn.Linear(16, 50))
    assert tables_of(model) == {"0.weight", "1.weight"}
    model[2].weight = model[0].weight
    assert tables_of(model) == {"1.weight"}


def test_the_shipped_model_has_a_lookup_table_only_if_it_is_untied():
    assert not tables_of(build_model(SMALL_MODEL, 0))
    untied = build_model(replace(SMALL_MODEL, tie_embeddings=False), 0)
    assert tables_of(untied) == {"model.embed_tokens.weight"}


def tables_of(model):
    return lookup_tables(layout_in(RunSettings.from_recipe(), ModuleParameters(model).tensors))


@pytest.mark.parametrize(
    ("optimizer", "merge", "spared"),
    [
        ("isoloco-wide", 3, {"a", "b", "c"}),
        ("isoloco-wide", 4, set()),
        ("isoloco-dense", 3, {"a", "b", "c"}),
        ("isoloco-dense", 4, {"a"}),
    ],
)
def test_the_first_merges_spare_an_output_layer_of_any_name(optimizer, merge, spared):
    run = paper_settings(outer_optimizer=optimizer, strategy="balanced", num_fragments=2, overlap=1)
    shapes = {"a": (50, 16), "b": (49, 16), "c": (16, 50), "d": (32, 16), "e": (2, 16, 20)}
    roles = dict.fromkeys(shapes, Role.BODY) | {"a": Role.EMBEDDING}
    tensors = [
        TensorSpec(name=k, shape=v, dtype="float32", role=roles[k]) for k, v in shapes.items()
    ]
    layout = layout_in(run, tensors)
    merger = Merger(layout, run, 1)
    for fragment in layout.fragments:
        step, push = 2 * merge - fragment.index, normal(fragment.num_elements)
        merger.add(step, fragment.index, ValidatedGradient(push), 1.0)
        both = np.split(np.stack([push, merger.take_sum(step).dense()]), fragment.offsets[1:], 1)
        for piece, pair in zip(fragment.pieces, both, strict=True):
            for before, after in zip(*pair.reshape(2, -1, *piece.shape[-2:]), strict=True):
                assert error(after, before if piece.tensor in spared else by_svd(before)) < 2e-3
