"""Assigns the tensors of a model to fragments, the units of merging."""

from decoupled_diloco.layout.build import Layout, build_layout, first_difference, layout_in
from decoupled_diloco.layout.parts import (
    AUTO,
    DTYPE_BYTES,
    Fragment,
    Piece,
    Role,
    Strategy,
    TensorSpec,
)
from decoupled_diloco.layout.ranges import MAX_SHARDS, Range, Share, ranges_of
