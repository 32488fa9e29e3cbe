"""Lets the learner read and write a pytree, by implementing ``Parameters``.

Each piece of a fragment maps to boxes of a leaf. A fragment's *pushed* values are those that this
learner last sent.
"""

import logging
import threading
from collections.abc import Callable, Collection, Iterator, Sequence
from math import prod
from typing import Final

import jax
import jax.numpy as jnp
import numpy as np
import torch

from decoupled_diloco.errors import Reason, UsageError
from decoupled_diloco.kernels import Floats
from decoupled_diloco.layout import Fragment
from learner_client.integrations.jax.axes import LeafForm
from learner_client.integrations.jax.buffers import TreeBuffers
from learner_client.integrations.jax.misplaced import CopyCheck
from learner_client.integrations.jax.shards import place_like, read_sample, start_reading, write_box
from learner_client.integrations.jax.state import TreeState
from learner_client.integrations.jax.trees import Tree
from learner_client.model.boxes import Box, shape_of
from learner_client.model.export_names import ExportNames
from learner_client.model.handles import HostCapture

_LOG: Final = logging.getLogger("learner_client")


class TreeParameters:
    """Reads and replaces the leaves of a pytree by fragment.

    Args:
        forms: one for each leaf.
        state: the optimizer's, whose copies of the weights move with each write.
        buffers: the tree that the run averages.
        check: sees each write.

    Attributes:
        tensors: the name, shape and dtype under which the run holds each leaf.
    """

    def __init__(
        self,
        tree: Tree,
        forms: Sequence[LeafForm],
        state: TreeState | None = None,
        buffers: TreeBuffers | None = None,
        check: CopyCheck | None = None,
    ) -> None:
        self._check = check or CopyCheck(tree, ())
        self._tree = tree
        self._state = TreeState(()) if state is None else state
        self.buffers = buffers
        self._is_replicated = are_replicated(tree.leaves.values())
        self._forms = {form.spec.name: form for form in forms}
        self._types = {name: (leaf.dtype, leaf.shape) for name, leaf in tree.leaves.items()}
        self.tensors = tuple(form.spec for form in forms)

    @property
    def export_names(self) -> ExportNames:
        """Gives an export the leaves' shapes, unless they are renamed to suit a PyTorch model."""
        if any(form.name != name for name, form in self._forms.items()):
            return ExportNames()
        # A pytree has no tied names. Each recipe turns the run's tensor back into its leaf.
        return ExportNames(
            removed=[alias for spec in self.tensors for alias in spec.aliases],
            added={name: x.recipe for name, x in self._forms.items() if len(x.shape) > 1},
        )

    def check_leaves(self) -> None:
        """Raises ``LAYOUT_MISMATCH`` if a training step has changed a leaf's dtype or shape."""
        for name, leaf in self._tree.leaves.items():
            dtype, shape = self._types[name]
            if leaf.dtype != dtype or leaf.shape != shape:
                raise UsageError(
                    Reason.LAYOUT_MISMATCH,
                    f"parameter {name!r} has changed from {dtype} {shape} to {leaf.dtype} "
                    f"{leaf.shape}; a step must keep both, as optax.apply_updates does",
                    tensor=name,
                )

    def compile_copies(self, fragments: Sequence[Fragment]) -> None:
        """Makes JAX compile each distinct read and write, by running it and dropping the result."""
        seen = set()
        for fragment in fragments:
            scratch = torch.empty(fragment.num_elements, dtype=torch.float32, device="cpu")
            for form, box, [view] in self._split(fragment, scratch):
                leaf = self._tree.leaves[form.name]
                kind = (leaf.shape, leaf.dtype, leaf.format, leaf.committed, box, form.order)
                if kind in seen:
                    continue
                seen.add(kind)
                view.fill(0)
                list(start_reading(leaf, box, form.order, view))
                jax.block_until_ready(self._compute_write(form, box, view))
                jax.block_until_ready(self._compute_write(form, box, view, view))

    def read_fragment(self, fragment: Fragment, out: torch.Tensor) -> None:
        """Copies a fragment into ``out``, and waits for the devices."""
        self._start_reading(fragment, out)()

    def capture(self, fragment: Fragment, capture: HostCapture) -> None:
        """Starts to copy a fragment. Its vector is complete only after ``capture.wait()``."""
        capture.wait = self._start_reading(fragment, capture.vector)

    def write_fragment(self, fragment: Fragment, vector: torch.Tensor) -> None:
        """Replaces the fragment's leaves by ones that hold the vector's values."""
        self._write(fragment, vector)

    def write_keeping_steps(
        self, fragment: Fragment, published: torch.Tensor, pushed: torch.Tensor
    ) -> None:
        """Writes ``(now - pushed) + published``, which keeps the training since ``pushed``."""
        self._write(fragment, published, pushed)

    def local_view_of(self, fragment: Fragment, vector: torch.Tensor) -> torch.Tensor:
        """Returns a fragment's vector, rounded as the leaves' dtypes would hold it."""
        dtypes = [getattr(torch, self._forms[x.tensor].spec.dtype) for x in fragment.pieces]
        if all(dtype.itemsize >= 4 for dtype in dtypes):
            return vector
        rounded = vector.clone()
        parts = rounded.split_with_sizes([piece.num_elements for piece in fragment.pieces])
        for part, dtype in zip(parts, dtypes, strict=True):
            part.copy_(part.to(dtype))
        return rounded

    def _start_reading(self, fragment: Fragment, out: torch.Tensor) -> Callable[[], None]:
        """Returns a function that completes ``out``. Several pushes may call it at once."""
        lock = threading.Lock()
        pending = [
            transfer
            for form, box, [view] in self._split(fragment, out)
            for transfer in start_reading(self._tree.leaves[form.name], box, form.order, view)
        ]

        def finish() -> None:
            with lock:
                for view, copy in pending:
                    view[...] = np.asarray(copy)
                pending.clear()

        return finish

    def _write(self, fragment: Fragment, *vectors: torch.Tensor) -> None:
        for form, box, views in self._split(fragment, *vectors):
            leaf, anchors = self._compute_write(form, box, *views)
            is_first = not any(start for start, _ in box)
            with self._check.around_write(fragment.index, form.name if is_first else ""):
                self._tree.replace(form.name, leaf)
            for name, anchor in anchors.items():
                self._state.tree.replace(name, anchor)

    def _compute_write(
        self, form: LeafForm, box: Box, *views: Floats
    ) -> tuple[jax.Array, dict[str, jax.Array]]:
        """Returns a leaf after a write, and the optimizer's copies of it by name."""
        before = self._tree.leaves[form.name]
        after = write_box(before, box, form.order, *views)
        if self._is_replicated:
            after = place_like(after, _repeat_first(after))
        return after, self._state.shift_anchors(form.name, before, after)

    def _split(
        self, fragment: Fragment, *vectors: torch.Tensor
    ) -> Iterator[tuple[LeafForm, Box, list[Floats]]]:
        """Yields the boxes of a fragment, each with a view of its elements in every vector."""
        arrays = [vector.numpy() for vector in vectors]
        for piece, offset in zip(fragment.pieces, fragment.offsets, strict=True):
            form = self._forms[piece.tensor]
            # A piece may be cut along a later axis, as an embedding's is. Each box is then a range
            # of columns in all rows. Along the first axis, there is just one row.
            num_rows = prod(piece.shape[: piece.dim])
            parts = [x[offset : offset + piece.num_elements].reshape(num_rows, -1) for x in arrays]
            start = 0
            for box in form.cover(piece):
                shape = shape_of(tuple(box[axis] for axis in form.order))
                stop = start + prod(shape) // num_rows
                yield form, box, [x[:, start:stop].reshape(shape) for x in parts]
                start = stop


# Keeps the copies equal in a tree from ``flax.jax_utils.replicate``.
#
# Such a tree has one copy for each device along the first axis of every leaf. The run takes them
# for different weights, so its updates would move them apart, and ``pmap`` never compares them.


def are_replicated(leaves: Collection[jax.Array]) -> bool:
    """Whether every leaf stacks equal copies, one on each device. If so, it warns of the cost."""
    if not all(map(_is_stacked, leaves)):
        return False
    samples = [[read_sample(x.data) for x in leaf.addressable_shards] for leaf in leaves]
    are_equal = all(np.array_equal(first, x) for first, *others in samples for x in others)
    if is_replicated := are_equal and any(first.any() for first, *_ in samples):
        _LOG.warning(
            "params holds a replica for each device along its first axis, so the run stores and "
            "sends the model %d times, and each update sets all replicas to the first; to avoid "
            "that, pass one copy with a replicated sharding, and use in_axes=None or jax.shard_map",
            len(samples[0]),
        )
    return is_replicated


def _is_stacked(leaf: jax.Array) -> bool:
    num_devices = len(leaf.devices())
    has_row_each = num_devices > 1 and leaf.shape[:1] == (num_devices,)
    return bool(has_row_each and leaf.sharding.shard_shape(leaf.shape)[0] == 1)


@jax.jit  # type: ignore[untyped-decorator]
def _repeat_first(leaf: jax.Array) -> jax.Array:
    """Returns a leaf in which every copy has the values of the first."""
    return jnp.broadcast_to(leaf[:1], leaf.shape)
