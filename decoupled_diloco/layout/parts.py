"""The elements of a layout: tensors, their roles, pieces and fragments."""

from dataclasses import dataclass
from enum import StrEnum
from functools import cached_property
from itertools import accumulate
from math import prod
from typing import Final

from decoupled_diloco.errors import Reason, UsageError

DTYPE_BYTES: Final = {"float64": 8, "float32": 4, "bfloat16": 2, "float16": 2}
"""Bytes per element of every dtype that a layout accepts, by torch's name without ``torch.``."""

MAX_TENSORS: Final = 128_000
"""Limit on a model's parameter tensors. With AdamW's state, that many nearly fill the header of a
checkpoint, which safetensors limits to 100 MB."""


class Role(StrEnum):
    """Selects how a tensor is merged: embeddings are averaged, the body as the run says."""

    EMBEDDING = "embedding"
    BODY = "body"


class Strategy(StrEnum):
    """How the tensors are spread over the fragments (paper appendix C)."""

    LAYER = "layer"
    TENSOR = "tensor"
    BALANCED = "balanced"
    SUB_TENSOR = "sub-tensor"


AUTO: Final = "auto"
"""The ``strategy`` setting that leaves the choice to `layout_in`. No layout has this strategy."""


@dataclass(frozen=True, slots=True, kw_only=True)
class TensorSpec:
    """One trainable tensor of the model. Tied tensors are one spec; ``aliases`` are the rest.

    Attributes:
        name: dotted name of the parameter.
        shape: shape of the whole tensor; ``()`` for a scalar.
        dtype: a key of ``DTYPE_BYTES``.
        role: decides the fragment and the merge method.
        aliases: further names of the same tensor, kept sorted.

    Raises:
        UsageError: ``LAYOUT_IMPOSSIBLE``, naming the tensor, if a field is invalid.
    """

    name: str
    shape: tuple[int, ...]
    dtype: str
    role: Role = Role.BODY
    aliases: tuple[str, ...] = ()

    def __post_init__(self) -> None:
        object.__setattr__(self, "shape", tuple(self.shape))
        object.__setattr__(self, "aliases", tuple(sorted(self.aliases)))
        if not self.name or "" in self.aliases:
            raise impossible("a tensor has an empty name; give every parameter a name", self.name)
        if self.dtype not in DTYPE_BYTES:
            known = ", ".join(DTYPE_BYTES)
            raise impossible(
                f"tensor {self.name!r} has dtype {self.dtype!r}; only {known} can be merged, "
                "so convert it or exclude it from training",
                self.name,
            )
        if self.role not in tuple(Role):
            raise impossible(
                f"tensor {self.name!r} has role {self.role!r}; a role is one of {', '.join(Role)}",
                self.name,
            )
        if any(size < 1 for size in self.shape):
            raise impossible(
                f"tensor {self.name!r} of shape {self.shape} has no elements; "
                "remove it or exclude it from training",
                self.name,
            )

    @property
    def num_elements(self) -> int:
        """Number of elements of the whole tensor."""
        return prod(self.shape)

    @property
    def num_bytes(self) -> int:
        """Bytes of the whole tensor in its own dtype."""
        return self.num_elements * DTYPE_BYTES[self.dtype]


@dataclass(frozen=True, slots=True, kw_only=True)
class Piece:
    """The part of a tensor that lies in a fragment: ``tensor.narrow(dim, start, stop - start)``.

    Attributes:
        tensor: name of the tensor.
        dim: dimension along which the tensor is cut; 0 for a whole tensor.
        start: first index along ``dim``.
        stop: index after the last along ``dim``; 1 for a scalar.
        shape: shape of the piece; ``()`` for a scalar, which is taken whole.
    """

    tensor: str
    dim: int
    start: int
    stop: int
    shape: tuple[int, ...]

    @property
    def num_elements(self) -> int:
        """Number of elements of the piece."""
        return prod(self.shape)

    @property
    def rows(self) -> int:
        """Number of rows for norms by row: ``shape[0]`` from two dimensions on, else 1."""
        return self.shape[0] if len(self.shape) >= 2 else 1


@dataclass(frozen=True, kw_only=True)
class Fragment:
    """The unit of merging: pieces of one role, laid end to end as one flat fp32 vector.

    Attributes:
        index: p, from 0.
        role: role of every piece.
        pieces: in the order of the vector; each is flattened row-major.
    """

    index: int
    role: Role
    pieces: tuple[Piece, ...]

    @cached_property
    def num_elements(self) -> int:
        """Length of the fragment's vector."""
        return sum(piece.num_elements for piece in self.pieces)

    @property
    def offsets(self) -> tuple[int, ...]:
        """Element offset of each piece in the fragment's vector."""
        ends = accumulate((piece.num_elements for piece in self.pieces), initial=0)
        return tuple(ends)[:-1]


def check_num_tensors(count: int) -> None:
    """Raises UsageError ``LAYOUT_IMPOSSIBLE`` above `MAX_TENSORS`."""
    if count > MAX_TENSORS:
        raise impossible(
            f"the model has at least {count:,} parameter tensors; the limit is {MAX_TENSORS:,}. "
            "Stack those of one shape, such as a layer's experts, into one parameter"
        )


def impossible(message: str, tensor: str | None = None) -> UsageError:
    """The error for a model that cannot be laid out."""
    details = {} if tensor is None else {"tensor": tensor}
    return UsageError(Reason.LAYOUT_IMPOSSIBLE, message, **details)
