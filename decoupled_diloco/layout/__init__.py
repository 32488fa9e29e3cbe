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

__all__ = [
    "AUTO",
    "DTYPE_BYTES",
    "MAX_SHARDS",
    "Fragment",
    "Layout",
    "Piece",
    "Range",
    "Role",
    "Share",
    "Strategy",
    "TensorSpec",
    "build_layout",
    "first_difference",
    "layout_in",
    "ranges_of",
]
