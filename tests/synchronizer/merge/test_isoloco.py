"""IsoLoCo's flattening: its mathematics, its tiles, and its place before the log."""

import numpy as np
import pytest

from decoupled_diloco.kernels import use_threads
from decoupled_diloco.layout import Piece, Role, TensorSpec, layout_in
from decoupled_diloco.outer import FragmentState
from decoupled_diloco.outer.optimizers.isoloco import Tiling, flatten
from decoupled_diloco.values.versions import SLAB, Version
from synchronizer_server.fragments.merger import Merger, ValidatedGradient
from tests.support.run_settings import paper_settings


def pieces_of(*shapes):
    return [Piece(tensor=str(x), dim=0, start=0, stop=x[0], shape=x) for x in shapes]


def normal(*shape):
    return np.random.default_rng(shape).standard_normal(shape, dtype=np.float32)


def by_svd(matrix):
    left, values, right = np.linalg.svd(matrix.astype(np.float64), full_matrices=False)
    norm = np.linalg.norm(values)
    values /= norm
    for _ in range(5):
        values = 3.4445 * values - 4.775 * values**3 + 2.0315 * values**5
    return left * (values * norm / np.linalg.norm(values)) @ right


@pytest.mark.parametrize("shape", [(2, 2), (7, 30), (32, 32), (64, 1000)])
@pytest.mark.parametrize("scale", [1e-25, 1.0, 1e25])
def test_singular_values_even_out_and_vectors_and_norm_stay(shape, scale):
    left, _, right = np.linalg.svd(normal(*shape), full_matrices=False)
    matrix = np.float32(left * np.geomspace(scale, scale / 100, shape[0]) @ right)
    expected = by_svd(matrix)
    flatten(matrix)
    assert np.linalg.norm(matrix - expected) < 5e-3 * np.linalg.norm(expected)
    assert np.linalg.cond(np.float64(matrix)) < 1.8


@pytest.mark.parametrize("rows", [2, 3, 64])
def test_rounding_errors_of_a_long_matrix_of_rank_one_do_not_grow(rows):
    matrix = normal(rows, 1).repeat(SLAB // rows, axis=1)
    before = matrix.copy()
    flatten(matrix)
    assert np.linalg.norm(matrix - before) < 0.02 * np.linalg.norm(before)


@pytest.mark.parametrize("value", [0.0, 1e-44, 3e38, np.inf, np.nan])
def test_matrix_without_a_usable_norm_stays(value):
    flatten(matrix := np.full((3, 4), value, np.float32))
    np.testing.assert_array_equal(matrix, np.float32(value))


@pytest.mark.parametrize("side", [5, 64, 10_000])
def test_tiles_cover_each_matrix_once_and_keep_its_columns(side):
    pieces = pieces_of((7,), (900, 700), (4, 5, 6), (9000, 30))
    is_matrix = np.concatenate([np.full(x.num_elements, len(x.shape) == 2) for x in pieces])
    places = np.arange(len(is_matrix), dtype=np.float32)
    columns = np.float32(np.concatenate([np.arange(x.num_elements) % x.shape[-1] for x in pieces]))
    counts = np.zeros_like(places)
    for slab, tiles in Tiling(pieces, side, 0, len(places)).slabs.items():
        for tile in tiles:
            assert len(tile.of(places)) <= side
            assert slab <= tile.of(places).min() < tile.of(places).max() < slab + SLAB
            assert np.ptp(tile.of(columns)) == tile.columns - 1
            tile.of(counts)[:] += 1
    np.testing.assert_array_equal(counts, is_matrix)


def test_no_bit_depends_on_ranges_or_threads():
    pieces = pieces_of((600, 501), (11,), (2, SLAB + 3), (70, 9))
    vector = normal(size := sum(x.num_elements for x in pieces))

    def flattened(start, stop):
        return Tiling(pieces, 40, start, stop).flattened(vector[start:stop], flatten).tobytes()

    whole = flattened(0, size)
    assert whole != vector.tobytes()
    assert whole == b"".join(flattened(x, min(x + SLAB, size)) for x in range(0, size, SLAB))
    use_threads(3)
    try:
        assert whole == flattened(0, size)
    finally:
        use_threads(1)


def test_the_log_holds_the_flattened_gradient_for_a_nesterov_step():
    run = paper_settings(
        outer_optimizer="isoloco", outer_tile=4, codec_up="fp32", strategy="balanced"
    )
    tensors = [TensorSpec(name=x, shape=(20, 8), dtype="float32") for x in "abc"]
    merger, push = Merger(layout_in(run, tensors), run, 1), normal(20, 8)
    state = FragmentState.seeded(normal(160))
    merger.add(1, 1, ValidatedGradient(push.ravel()), 1.0)
    merged = merger.merge(1, 1, Version(1, 0, state.digest()), state)
    expected = np.hstack([by_svd(x) for x in np.hsplit(push, 2)]).ravel()
    logged = np.frombuffer(merged.entry.step.gradient, np.float32)
    np.testing.assert_allclose(logged, expected, atol=1e-4)
    moved = state.published - merged.state.published - merged.state.residual
    np.testing.assert_allclose(moved, 0.4 * 1.7 * expected, atol=1e-4)


@pytest.mark.parametrize(
    ("merge", "warms_up", "spared"),
    [
        (1, True, {"embed"}),
        (3, True, {"embed"}),
        (4, True, set()),
        (1, False, set()),
    ],
)
def test_the_first_merges_do_not_flatten_the_matrices_of_the_vocabulary(merge, warms_up, spared):
    """Only the stated role counts. A tensor of the embedding's shape may be any layer."""
    run = paper_settings(outer_optimizer="isoloco", strategy="balanced", num_fragments=2, overlap=1)
    shapes = {"embed": (20, 8), "head": (20, 8), "layers.0.up": (20, 8), "project": (8, 8)}
    roles = dict.fromkeys(shapes, Role.BODY) | {"embed": Role.EMBEDDING}
    tensors = [
        TensorSpec(name=k, shape=v, dtype="float32", role=roles[k]) for k, v in shapes.items()
    ]
    layout = layout_in(run, tensors)
    merger, unchanged = Merger(layout, run, 1, warms_up=warms_up), set()
    for fragment in layout.fragments:
        step, push = 2 * merge - fragment.index, normal(fragment.num_elements)
        merger.add(step, fragment.index, ValidatedGradient(push), 1.0)
        errors = np.split(merger.take_sum(step).dense() - push, fragment.offsets[1:])
        pieces = zip(fragment.pieces, errors, strict=True)
        unchanged |= {piece.tensor for piece, error in pieces if abs(error).max() < 1e-5}
    assert unchanged == spared
