"""Recipes: how a tensor is cut from a model's parameters and buffers, as JSON values.

A recipe has one of four forms::

    "layer.weight"                                                the tensor of that name
    {"view": RECIPE, "shape": [...], "strides": [...], "offset": 0}    a view of its elements
    {"cat": [RECIPE, ...], "dim": 0}                              a concatenation
    {"cast": RECIPE, "dtype": "bfloat16"}                         a conversion

`RecipeRecorder` derives recipes by running code on tensors without values. `evaluate` follows them
without that code.
"""

import contextlib
from collections.abc import Callable, Sequence
from typing import Any, NamedTuple, TypeGuard

import torch
from torch import Tensor

from learner_client.model.tensors import leaves_of
from learner_client.private_names import private_name

type Recipe = str | dict[str, Any]

_aten = torch.ops.aten

Handler = Callable[[Any, tuple[Any, ...], dict[str, Any]], object]
"""Called with an operation and its positional and keyword arguments. Returns its result."""


def sources_of(recipe: Recipe) -> list[str]:
    """Returns the names of the tensors that a recipe reads.

    Raises:
        ValueError: it is not a recipe.
    """
    match recipe:
        case str():
            return [recipe]
        case {"view": inner} | {"cast": inner}:
            return sources_of(inner)
        case {"cat": [*parts]}:
            return [name for part in parts for name in sources_of(part)]
    raise ValueError(f"unknown recipe {str(recipe)[:80]}")


def evaluate(recipe: Recipe, load: Callable[[str], Tensor], *, casts: bool = True) -> Tensor:
    """Returns the contiguous tensor that a recipe describes.

    Args:
        recipe: the recipe.
        load: returns a source by name. Meta tensors give the result's shape and dtype.
        casts: False skips conversions between floating-point dtypes.

    Raises:
        ValueError, TypeError, IndexError, RuntimeError: the recipe does not fit its sources.
    """
    match recipe:
        case str():
            return load(recipe).contiguous()
        case {"view": inner, "shape": [*shape], "strides": [*strides], "offset": int(offset)}:
            whole = evaluate(inner, load, casts=casts)
            last = offset + sum((n - 1) * step for n, step in zip(shape, strides, strict=True))
            if all(shape) and last >= whole.numel():
                raise ValueError(f"a view reaches beyond {sources_of(inner)[0]}")
            view = whole.as_strided(shape, strides, whole.storage_offset() + offset)
            return view.clone(memory_format=torch.contiguous_format)
        case {"cat": [*parts], "dim": int(dim)}:
            return torch.cat([evaluate(part, load, casts=casts) for part in parts], dim)
        case {"cast": inner, "dtype": str(name)}:
            whole = evaluate(inner, load, casts=casts)
            dtype = vars(torch).get(name)
            if not isinstance(dtype, torch.dtype):
                raise TypeError(f"unknown dtype {name[:80]!r}")
            is_skipped = not casts and dtype.is_floating_point and whole.is_floating_point()
            return whole if is_skipped else whole.to(dtype)
    raise ValueError(f"unknown recipe {str(recipe)[:80]}")


class _Origin(NamedTuple):
    """The contents of a storage. ``recipe`` is None if they are the result of arithmetic."""

    tensor: Tensor
    recipe: Recipe | None
    sources: frozenset[str]


class RecipeRecorder:
    """Records operations on stand-ins as recipes.

    Views need no record, because their strides say which elements of a storage they hold. Only the
    operations that fill a new storage are recorded.
    """

    def __init__(self) -> None:
        self._origins: dict[torch.UntypedStorage, _Origin] = {}

    def stand_in(self, name: str, like: Tensor, shape: Sequence[int] | None = None) -> Tensor:
        """Returns a meta tensor for a source, by default in its shape; a DTensor's is whole."""
        return self._new(torch.Size(shape or like.shape), like.dtype, name, frozenset({name}))

    def recipe_of(self, tensor: Tensor) -> Recipe | None:
        """Returns the recipe of a result; None unless it only rearranges stand-ins."""
        origin = self._origin_of(tensor)
        if origin is None or origin.recipe is None or tensor.dtype != origin.tensor.dtype:
            return None
        offset = tensor.storage_offset()
        if tensor.shape == origin.tensor.shape and tensor.is_contiguous() and not offset:
            return origin.recipe
        shape = list(tensor.shape)
        strides = list(tensor.stride())
        return {"view": origin.recipe, "shape": shape, "strides": strides, "offset": offset}

    def sources_of(self, *values: object) -> frozenset[str]:
        """Returns the names of the stand-ins on which values depend."""
        origins = filter(None, map(self._origin_of, leaves_of(values)))
        return frozenset().union(*(origin.sources for origin in origins))

    def recording(self) -> contextlib.AbstractContextManager[object]:
        """Returns the context in which it records.

        Raises:
            NotImplementedError: this version of PyTorch lacks the means.
        """
        without = "exports have the parameters' names, and not those of state_dict() or PEFT"
        if (context := intercepting(self._run, without=without)) is None:
            raise NotImplementedError("this version of torch cannot record operations")
        return context

    def _run(self, func: Any, args: tuple[Any, ...], kwargs: dict[str, Any]) -> object:  # noqa: ANN401
        """Runs an operation, and records the origin of each storage that it writes."""
        if not (sources := self.sources_of(args, kwargs)):
            return func(*args, **kwargs)
        if func in (_aten.clone.default, _aten._to_copy.default):
            return self._copy(args[0], kwargs.get("dtype") or args[0].dtype, sources)
        result = func(*args, **kwargs)
        if func in (_aten.cat.default, _aten.stack.default):
            dim = args[1] if len(args) > 1 else 0
            parts = [x.unsqueeze(dim) if func is _aten.stack.default else x for x in args[0]]
            recipes = [self.recipe_of(part) for part in parts]
            recipe = None if None in recipes else {"cat": recipes, "dim": dim}
            return self._new(result.shape, result.dtype, recipe, sources)
        # In-place views, such as t_, change strides and leave the values alone.
        writes = func._schema.is_mutable and torch.Tag.inplace_view not in func.tags
        for tensor in leaves_of(result):
            if _is_meta(tensor) and (writes or self._origin_of(tensor) is None):
                self._origins[tensor.untyped_storage()] = _Origin(tensor, None, sources)
        return result

    def _copy(self, tensor: Tensor, dtype: torch.dtype, sources: frozenset[str]) -> Tensor:
        recipe = self.recipe_of(tensor)
        if recipe is not None and dtype != tensor.dtype:
            recipe = {"cast": recipe, "dtype": str(dtype).removeprefix("torch.")}
        return self._new(tensor.shape, dtype, recipe, sources)

    def _new(
        self, shape: torch.Size, dtype: torch.dtype, recipe: Recipe | None, sources: frozenset[str]
    ) -> Tensor:
        tensor = torch.empty(shape, dtype=dtype, device="meta")
        self._origins[tensor.untyped_storage()] = _Origin(tensor.detach(), recipe, sources)
        return tensor

    def _origin_of(self, value: object) -> _Origin | None:
        return self._origins.get(value.untyped_storage()) if _is_meta(value) else None


def _is_meta(value: object) -> TypeGuard[Tensor]:
    return isinstance(value, Tensor) and value.is_meta and value.layout is torch.strided


def intercepting(
    handler: Handler, *, without: str
) -> contextlib.AbstractContextManager[object] | None:
    """Returns a context in which a handler runs all operations of this thread.

    If PyTorch lacks the means, it warns of the consequence ``without`` and returns None.
    """
    base = private_name("torch.utils._python_dispatch:TorchDispatchMode", without=without)
    if base is None:
        return None

    class Mode(base):  # type: ignore[misc, valid-type]
        def __torch_dispatch__(
            self,
            func: object,
            types: object,
            args: tuple[Any, ...] = (),
            kwargs: dict[str, Any] | None = None,
        ) -> object:
            return handler(func, args, kwargs or {})

    return Mode()
