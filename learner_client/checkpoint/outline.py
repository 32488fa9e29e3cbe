"""Splits a nested state into tensors and a JSON *outline* that refers to them, without pickle."""

import json
from collections.abc import Mapping
from typing import Any

import numpy as np
import torch

from decoupled_diloco.errors import invalid

Tensors = dict[str, torch.Tensor]


def flatten(name: str, state: object) -> Tensors:
    """Returns a state's outline as ``name``, and its tensors, not copied, as ``name/PATH``.

    Raises:
        UsageError: ``CONFIG_INVALID`` for a value that only a pickle could hold.
    """
    tensors: Tensors = {}
    outline = _outline(state, name, tensors)
    return tensors | {name: json_tensor(outline)}


def unflatten(name: str, tensors: Mapping[str, torch.Tensor]) -> Any:  # noqa: ANN401 - any state
    """The inverse of `flatten`."""
    return _filled(json_from(tensors[name]), tensors)


def json_tensor(value: object) -> torch.Tensor:
    """Encodes a JSON value as a uint8 vector."""
    return torch.frombuffer(bytearray(json.dumps(value).encode()), dtype=torch.uint8)


def json_from(tensor: torch.Tensor) -> Any:  # noqa: ANN401 - any JSON value
    """The inverse of `json_tensor`."""
    return json.loads(tensor.cpu().numpy().tobytes())


def _outline(value: object, path: str, tensors: Tensors) -> object:
    match value.item() if isinstance(value, np.generic) else value:
        case None | int() | float() | str() as plain:
            return plain
        case torch.Tensor() as tensor if path not in tensors:
            tensors[path] = tensor.contiguous()
            return {"tensor": path}
        case np.ndarray() as array if array.dtype.kind in "biuf":
            return {"array": array.tolist(), "dtype": array.dtype.name}
        case list() as items:
            return [_outline(item, f"{path}/{i}", tensors) for i, item in enumerate(items)]
        case tuple() as row:
            return {"tuple": _outline(list(row), path, tensors)}
        case Mapping() as table if all(isinstance(key, str | int) for key in table):
            # As pairs: JSON would turn keys into strings.
            return {"dict": [[k, _outline(v, f"{path}/{k}", tensors)] for k, v in table.items()]}
    raise invalid(
        f"{path} is a {type(value).__name__} that only a pickle could hold; let state_dict return "
        "tensors, arrays, numbers, strings, None, lists, tuples and dicts"
    )


def _filled(outline: object, tensors: Mapping[str, torch.Tensor]) -> Any:  # noqa: ANN401
    match outline:
        case {"tensor": path}:
            return tensors[path]
        case {"array": values, "dtype": dtype}:
            return np.array(values, dtype=dtype)
        case {"tuple": items}:
            return tuple(_filled(items, tensors))
        case {"dict": pairs}:
            return {key: _filled(item, tensors) for key, item in pairs}
        case list():
            return [_filled(item, tensors) for item in outline]
    return outline
