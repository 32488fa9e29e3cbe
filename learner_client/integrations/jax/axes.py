"""Gives each leaf of a pytree the name and shape under which a run holds it.

The synchronizer treats a tensor with two axes as a matrix, and a tensor with three as a stack of
matrices. JAX models order and split their axes freely, so the run holds each leaf as PyTorch would:
a layer as ``[stack, out, in]``, a table as ``[stack, lookup, out]``, and anything else as a vector.

A piece refers to the axes of the run's tensor, and a box to the axes of the leaf.
"""

from collections.abc import Callable, Iterator, Mapping
from fnmatch import fnmatchcase
from math import prod
from typing import Final, NamedTuple

import jax

from decoupled_diloco.errors import UsageError, invalid
from decoupled_diloco.layout import Piece, Role, TensorSpec
from learner_client.errors import some_of
from learner_client.model.boxes import Box, boxes_between
from learner_client.model.recipes import Recipe

_VECTOR: Final = "vector"
_AXIS_KINDS: Final = ("stack", "lookup", "out", "in")
"""The kinds of axes, in the run's order."""
_FLAX_MATRICES: Final = {"kernel": "in out", "embedding": "lookup out"}
_FLAX_VECTORS: Final = ("bias", "scale")


class LeafForm(NamedTuple):
    """Relates a leaf to the run's tensor.

    Attributes:
        name: the leaf's dotted path.
        groups: for each axis of the run's tensor, the leaf's axes that it joins.
        spec: the run's tensor.
        is_known: False if it is a vector only because nothing says what its axes are.
    """

    name: str
    shape: tuple[int, ...]
    groups: tuple[tuple[int, ...], ...]
    spec: TensorSpec
    is_known: bool

    @property
    def order(self) -> tuple[int, ...]:
        """The leaf's axes in the run's order."""
        return tuple(axis for group in self.groups for axis in group)

    @property
    def recipe(self) -> Recipe:
        """The strided view that turns the run's tensor back into the leaf."""
        sizes = [self.shape[axis] for axis in self.order]
        strides = [prod(sizes[self.order.index(axis) + 1 :]) for axis in range(len(sizes))]
        return {"view": self.spec.name, "shape": list(self.shape), "strides": strides, "offset": 0}

    def cover(self, piece: Piece) -> Iterator[Box]:
        """Yields the boxes of the leaf whose elements, each box in `order`, make up a piece.

        They follow each other along ``piece.dim``.
        """
        cut = self.groups[piece.dim] if self.groups else ()  # A scalar has no axes.
        for bounds in boxes_between([self.shape[axis] for axis in cut], piece.start, piece.stop):
            narrowed = dict(zip(cut, bounds, strict=True))
            yield tuple(narrowed.get(axis, (0, size)) for axis, size in enumerate(self.shape))


def describe_leaves(
    leaves: Mapping[str, jax.Array],
    axes: Mapping[str, str] | None,
    tied: Mapping[str, str] | None,
    rename: Callable[[str], str] | None,
) -> list[LeafForm]:
    """Applies a script's declarations to its leaves. See ``JaxLearner`` for the arguments.

    Raises:
        UsageError: ``CONFIG_INVALID`` if a declaration does not fit, ``LAYOUT_IMPOSSIBLE`` if a
            leaf cannot be merged.
    """
    _check_leaves(leaves)
    axes = _check_declaration("axes", axes, list(leaves))
    tied = _check_declaration("tied", tied, list(leaves))
    forms = []
    owners: dict[str, str] = {}
    for name, leaf in leaves.items():
        text = next(_find_matches(name, axes), _default_axes(name, leaf.ndim))
        groups = _group_axes(name, leaf.shape, _VECTOR if text is None else text)
        spec = TensorSpec(
            name=name if rename is None else rename(name),
            shape=tuple(prod(leaf.shape[axis] for axis in group) for group in groups.values()),
            dtype=leaf.dtype.name,
            role=Role.EMBEDDING if "lookup" in groups else Role.BODY,
            aliases=tuple(_find_matches(name, tied)),
        )
        for called in (spec.name, *spec.aliases):
            if called in owners:
                raise _invalid(
                    f"{owners[called]!r} and {name!r} are both called {called!r} in the run; "
                    "rename and tied must give each name once"
                )
            owners[called] = name
        forms.append(LeafForm(name, leaf.shape, (*groups.values(),), spec, text is not None))
    return forms


def _check_leaves(leaves: Mapping[str, object]) -> None:
    if not leaves or "" in leaves:  # A bare array has the empty path.
        raise _invalid("params has no named arrays; pass a pytree, such as variables['params']")
    for name, leaf in leaves.items():
        if not isinstance(leaf, jax.Array):
            raise _invalid(
                f"params has a {type(leaf).__name__} at {name!r}; pass only the trained arrays, "
                "and convert those of NumPy with jax.device_put"
            )


def _check_declaration(
    argument: str, given: Mapping[str, str] | None, names: list[str]
) -> Mapping[str, str]:
    given = {} if given is None else given
    if not isinstance(given, Mapping) or not all(
        isinstance(text, str) for pair in given.items() for text in pair
    ):
        raise _invalid(f"{argument} is {given!r}; give a dict from patterns of names to strings")
    for pattern in given:
        if not any(fnmatchcase(name, pattern) for name in names):
            raise _invalid(
                f"{argument} has {pattern!r}, which matches no leaf; the names are {some_of(names)}"
            )
    return given


def _find_matches(name: str, declared: Mapping[str, str]) -> Iterator[str]:
    return (value for pattern, value in declared.items() if fnmatchcase(name, pattern))


def _default_axes(name: str, num_axes: int) -> str | None:
    """Returns the axes that Flax's name for a leaf implies, or None if they are unknown.

    Two axes alone do not make a matrix, because stacked norms and attention biases have two.
    """
    last = name.rpartition(".")[2]
    if num_axes < 2 or last in _FLAX_VECTORS:
        return _VECTOR
    return _FLAX_MATRICES.get(last) if num_axes == 2 else None


def _group_axes(name: str, shape: tuple[int, ...], text: str) -> dict[str, tuple[int, ...]]:
    """Returns a leaf's axes by their kind, in the run's order."""
    words = text.split()
    if words == [_VECTOR]:
        return {_VECTOR: tuple(range(len(shape)))} if shape else {}
    kinds = set(words) - {"stack"}
    if len(words) != len(shape) or kinds not in ({"in", "out"}, {"lookup", "out"}):
        raise _invalid(
            f"axes has {text!r} for {name!r} of shape {shape}; give one word for each axis, as in "
            "'stack in out out' or 'lookup out', or 'vector' for a leaf that holds no matrix"
        )
    return {
        kind: tuple(axis for axis, word in enumerate(words) if word == kind)
        for kind in _AXIS_KINDS
        if kind in words
    }


def _invalid(message: str) -> UsageError:
    return invalid(message)
