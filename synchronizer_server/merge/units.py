"""The units of RDA in a fragment."""

from __future__ import annotations

from collections.abc import Sequence
from enum import StrEnum

import numpy as np

from decoupled_diloco.kernels import Units
from decoupled_diloco.layout import Piece


class Granularity(StrEnum):
    """What RDA treats as one vector, with a norm and a direction of its own.

    TENSOR is the piece where a tensor is cut; ROW is a row along the first dimension of a piece
    with two dimensions or more (a piece with fewer is one row).
    """

    TENSOR = "tensor"
    FRAGMENT = "fragment"
    ROW = "row"


def units_of(pieces: Sequence[Piece], granularity: Granularity) -> Units:
    """Returns the units of a fragment with these pieces."""
    sizes = np.array([piece.num_elements for piece in pieces])
    if granularity is Granularity.FRAGMENT:
        return Units([sizes.sum()])
    if granularity is Granularity.TENSOR:
        return Units(sizes)
    rows = np.array([piece.rows for piece in pieces])
    return Units(np.repeat(sizes // rows, rows))
