"""Repeats the paper's merge and the flattening in fp64, independently of the shipped code."""

import math
from collections.abc import Sequence
from functools import partial
from typing import Final

import numpy as np

from decoupled_diloco.kernels import Doubles, Floats
from decoupled_diloco.layout import Fragment
from tests.simulation.harness.relay_oracle import SiteSum, Weighted

_ROUNDING: Final = {"fp32": 0.0, "bf16": 2.0**-8, "int4": 1.01 / 14}
"""By codec, the most that rounding changes an element, relative to the largest one."""
_ARITHMETIC: Final = 1e-5
"""The same for sums in fp32, relative to their terms."""
_FLATTENING: Final = 2.0**-8
"""The same for a flattened matrix, relative to its norm. Its products keep 12 bits of a factor."""


def unit_sizes(fragment: Fragment, granularity: str) -> list[int]:
    """Returns the number of elements in each unit of the merge."""
    if granularity == "fragment":
        return [fragment.num_elements]
    counts = [(x, x.rows if granularity == "row" else 1) for x in fragment.pieces]
    return [x.num_elements // count for x, count in counts for _ in range(count)]


def check_round(
    merged: Floats,
    pushes: Sequence[Weighted],
    sums: Sequence[SiteSum],
    method: str,
    sizes: Sequence[int],
) -> None:
    """Checks that a round's merge is that of its pushes, but for one rounding of each sum.

    Args:
        merged: the undamped merge of the sums and the other pushes, fp32 [n].
        pushes: all pushes of the round, also those in sums.
        sums: its sites' sums, if any.
        method: how the round merges.
        sizes: the `unit_sizes`.
    """
    weight = math.fsum(x.weight for x in pushes)
    if weight == 0:
        assert not merged.any(), "a round without weight has a gradient"
        return
    is_rda = method == "rda"
    sizes = [len(merged)] if method == "average" else sizes
    norms = partial(_unit_norms, sizes=sizes)

    def means(some: Sequence[Weighted]) -> tuple[Doubles, Doubles]:
        """Returns the mean vector, of directions for RDA, and the mean of the norms."""
        shares = np.array([x.weight for x in some]) / math.fsum(x.weight for x in some)
        lengths = [norms(x.vector) for x in some]
        vectors = [
            _over(x.vector, length) if is_rda else x.vector.astype(np.float64)
            for x, length in zip(some, lengths, strict=True)
        ]
        return shares @ np.array(vectors), shares @ np.array(lengths)

    # How far the roundings have moved the round's mean vector.
    moved = np.zeros(len(merged))
    for total in sums:
        assert total.vector is not None, f"the sum of {total.keys} was never added"
        mean, length = means(total.pushes)
        exact = mean * length if is_rda else mean
        error = total.vector - exact
        most = _ROUNDING[total.codec] * np.abs(exact).max() + _ARITHMETIC * length
        assert (np.abs(error) <= most).all(), f"a relay has sent another sum than of {total.keys}"
        moved += total.weight / weight * (_over(error, length) if is_rda else error)
    mean, length = means(pushes)
    error = merged - mean
    most = norms(moved) + _ARITHMETIC * length
    if is_rda:
        # Scaling to unit length at most doubles a relative change. Without a direction, any holds.
        extent = norms(mean)
        error = (merged - _over(mean, extent) * length) * extent
        most = 2 * length * (norms(moved) + _ARITHMETIC)
    elif method == "rescaled":
        # The rescaling stretches no distance by more than its largest gain.
        most_gain = weight / math.hypot(*(x.weight for x in pushes))
        error = merged - mean * _over(length, norms(mean)).clip(1, most_gain)
        most *= most_gain
    assert (norms(error) <= most).all(), "a round is not the merge of its pushes"


def _unit_norms(vector: Floats | Doubles, sizes: Sequence[int]) -> Doubles:
    """Returns the norm of each element's unit, fp64 [n]."""
    starts = np.cumsum([0, *sizes[:-1]]).tolist()
    squares = np.add.reduceat(np.square(vector, dtype=np.float64), starts)
    return np.repeat(np.sqrt(squares), sizes)


def check_flattening(flat: Floats, merged: Floats) -> None:
    """Checks a flattened matrix against the singular values of the merged one, both fp32 [m, n]."""
    norm = np.linalg.norm(merged.astype(np.float64))
    if norm == 0:
        assert not flat.any(), "flattening has moved a matrix without a gradient"
        return
    left, values, right = np.linalg.svd(merged / norm, full_matrices=False)
    values *= math.sqrt(len(values))
    values = values / (values**2 + 1 / 4) + values / 8
    exact = left * (values / np.linalg.norm(values)) @ right
    assert np.linalg.norm(flat / norm - exact) <= _FLATTENING, "a matrix is flattened wrongly"


def _over(above: Floats | Doubles, below: Doubles) -> Doubles:
    ratios: Doubles = np.divide(above, below, out=np.zeros_like(below), where=below > 0)
    return ratios
