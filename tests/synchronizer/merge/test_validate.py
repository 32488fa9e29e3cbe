"""The checks that an outer gradient must pass before it is merged."""

import math

import numpy as np
import pytest

from decoupled_diloco.codecs import get_codec
from decoupled_diloco.errors import DilocoError, Reason
from decoupled_diloco.layout import Strategy, TensorSpec, build_layout
from synchronizer_server.fragments.merger import MAX_NORM, Merger, check_norm
from tests.support.run_settings import paper_settings


def norm_of(values, num_elements: int, norm_bound: float = MAX_NORM) -> float:
    specs = [TensorSpec(name="w", shape=(num_elements,), dtype="float32")]
    layout = build_layout(specs, strategy=Strategy.BALANCED, num_fragments=1, overlap=0)
    merger = Merger(layout, paper_settings(max_outer_gradient_norm=norm_bound), 1)
    return merger.decode("fp32", get_codec("fp32").encode(np.float32(values)), 0)[1]


def refused(values, num_elements: int, norm_bound: float = MAX_NORM) -> Reason:
    with pytest.raises(DilocoError) as caught:
        norm_of(values, num_elements, norm_bound)
    return caught.value.reason


def test_returns_the_norm_of_a_good_vector() -> None:
    assert norm_of([3, -4], 2) == norm_of([3, -4], 2, norm_bound=5.0) == 5.0
    assert norm_of([0, 0, 0], 3, norm_bound=1.0) == 0.0


def test_a_vector_of_another_length_is_refused() -> None:
    assert refused([0, 0, 0], 4) is Reason.CODEC_MISMATCH


@pytest.mark.parametrize("value", [math.nan, math.inf, -math.inf])
@pytest.mark.parametrize("position", [0, 4096, 9999])
def test_a_single_non_finite_value_is_found(value: float, position: int) -> None:
    """Anywhere in the vector, in a full block of the norm or in its tail."""
    vector = np.ones(10_000)
    vector[position] = value
    assert refused(vector, 10_000, norm_bound=1e9) is Reason.NON_FINITE


def test_norm_above_the_bound_is_refused() -> None:
    assert refused([3, 4], 2, norm_bound=4.99) is Reason.NORM_BOUND


def test_without_a_bound_overflowing_norms_are_still_refused() -> None:
    assert refused([2 * MAX_NORM], 1) is Reason.NORM_BOUND
    with pytest.raises(DilocoError, match="above the bound"):
        check_norm(2 * MAX_NORM, None)
    with pytest.raises(DilocoError, match="above the bound"):
        check_norm(2 * MAX_NORM, math.inf)
