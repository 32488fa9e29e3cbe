"""Finds the matrices in a fragment that an outer optimizer changes."""

import math
from collections.abc import Callable, Collection, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from functools import lru_cache
from itertools import pairwise
from typing import Final, NamedTuple

import numpy as np

from decoupled_diloco.kernels import Floats
from decoupled_diloco.kernels.backend import num_threads
from decoupled_diloco.layout import Layout, Piece, Role
from decoupled_diloco.outer.bands import Band, cut_into_bands

_MIN_STACKED_SIDE: Final = 16
"""A tensor of three dimensions with a shorter side is a convolution, and no stack of experts."""
_MAX_ELEMENTS: Final = 1 << 26
_MAX_ROWS_PER_COLUMN: Final = 4
"""A matrix above both limits, such as a vocabulary's, is split so that shards can share it."""
_LARGE_VOCABULARY: Final = 10_000
"""From this length on, a model's longest side counts as its vocabulary. That finds an embedding of
a class that the learner does not know, such as Megatron's."""
_PADDING: Final = 32
"""An output layer's length may differ from the embedding's by up to 1 / `_PADDING` of it."""
_BANDS_PER_CALLER: Final = 4
"""The fewest bands per thread, so that the working copies need about a fragment's memory."""
_THREAD_WORTH: Final = 1 << 20
"""The fewest elements for which another thread is worthwhile."""


class Matrix(NamedTuple):
    """A matrix whose rows lie one after the other in a fragment, from element ``start`` on."""

    start: int
    rows: int
    columns: int

    @property
    def stop(self) -> int:
        """The index after its last element."""
        return self.start + self.rows * self.columns


def matrices_in(pieces: Sequence[Piece], spared: Collection[str] = ()) -> Iterator[Matrix]:
    """Yields the matrices of a fragment in order, skipping the tensors in ``spared``."""
    start = 0
    for piece in pieces:
        if piece.tensor not in spared:
            for offset, rows, columns in _cut_shape(piece.shape):
                yield Matrix(start + offset, rows, columns)
        start += piece.num_elements


# A leader walks through up to 100,000 tensors on its event loop, and they have few shapes.
@lru_cache(maxsize=1024)
def _cut_shape(shape: tuple[int, ...]) -> tuple[Matrix, ...]:
    """Returns the matrices of a piece that starts at 0."""
    least = {2: 2, 3: _MIN_STACKED_SIDE}.get(len(shape))
    if least is None or min(shape[-2:]) < least:
        return ()
    rows, columns = shape[-2:]
    count = -(-rows // max(_MAX_ELEMENTS // columns, _MAX_ROWS_PER_COLUMN * columns))
    return tuple(
        Matrix(origin + top * columns, bottom - top, columns)
        for origin in range(0, math.prod(shape), rows * columns)
        for top, bottom in pairwise(rows * i // count for i in range(count + 1))
    )


class MatrixWork(NamedTuple):
    """The matrices of one round, and the `OuterOptimizer.matrix` that changes them.

    Attributes:
        matrices: in the order of the fragment.
        hook: changes one band in place.
        is_thread_safe: whether it may run for several bands at once.
        band_side: see `OuterOptimizer.band_side`. Without it, each matrix is one band.
    """

    matrices: Sequence[Matrix]
    hook: Callable[[Floats], None]
    is_thread_safe: bool = False
    band_side: int | None = None

    @property
    def bands(self) -> list[Band]:
        """The bands of all matrices."""
        return [band for x in self.matrices for band in cut_into_bands(*x, self.band_side)]

    def apply(self, vector: Floats) -> None:
        """Changes all matrices of a whole fragment, fp32 [n]."""
        self.change([band.view(vector) for band in self.bands])

    def change(self, bands: Sequence[Floats]) -> None:
        """Calls the hook for each fp32 [rows, columns]."""
        num_elements = sum(band.size for band in bands)
        # One band keeps only a few threads busy, because parts of its work are serial.
        count = min(num_threads(), len(bands) // _BANDS_PER_CALLER, num_elements // _THREAD_WORTH)
        if self.is_thread_safe and count > 1:
            with ThreadPoolExecutor(count, thread_name_prefix="matrices") as callers:
                list(callers.map(self.hook, sorted(bands, key=np.size, reverse=True)))
        else:
            for band in bands:
                self.hook(band)


def of_vocabulary(layout: Layout) -> set[str]:
    """Names the embeddings, and the output layer, which has a side as long as the vocabulary."""
    shapes = {x.name: x.shape for x in layout.tensors if len(x.shape) == 2}
    embeddings = {x.name for x in layout.tensors if x.role is Role.EMBEDDING} & shapes.keys()
    sizes = {shapes[name][0] for name in embeddings}
    longest = max(map(max, shapes.values()), default=0)
    if longest >= _LARGE_VOCABULARY:
        sizes.add(longest)
    found = set(embeddings)
    for size in sizes:
        near = range(size - size // _PADDING, size + size // _PADDING + 1)
        names = {name for name, (a, b) in shapes.items() if a in near or b in near} - embeddings
        # If many tensors have a side of this length, it is also a hidden width. Leave out the
        # numbered layers then, because sparing them would raise the loss.
        found |= {x for x in names if len(names) <= 2 or not any(map(str.isdigit, x.split(".")))}
    return found


def lookup_tables(layout: Layout) -> set[str]:
    """Names the embeddings that no other layer shares.

    One that is tied to the output layer gets a dense gradient, and gains from flattening as any
    other layer does. A model shows the tie by a second name for the tensor.
    """
    tables = {x.name for x in layout.tensors if x.role is Role.EMBEDDING and not x.aliases}
    # Like Llama's checkpoints, the shipped trainer shows a tie by a decoder without a head.
    names = {x.name for x in layout.tensors}
    if "model.norm.weight" in names and all(name.startswith("model.") for name in names):
        tables.discard("model.embed_tokens.weight")
    return tables
