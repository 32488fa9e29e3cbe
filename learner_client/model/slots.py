"""Converts one parameter's optimizer state to plain tensors and back, without a step.

A saved tensor is restored on its parameter's device, and as a DTensor if the parameter is one. An
int64, float64 or bool scalar is restored as a Python number. Item i of a list or dict is saved as
``KEY:i``. A *form* is recorded for each value that these rules would not restore exactly.
"""

from collections.abc import Mapping, Sequence
from typing import Any, Final, NamedTuple

import torch
from torch import Tensor
from torch.optim import Optimizer

from decoupled_diloco.errors import invalid
from learner_client.model.devices import DeviceOrder
from learner_client.model.optimizers import Slots
from learner_client.model.tensors import local_tensor
from learner_client.model.views import View

Forms = dict[str, dict[str, Any]]
"""JSON objects by key."""

_NUMBERS: Final = {bool: torch.bool, int: torch.int64, float: torch.float64}


class Stepped(NamedTuple):
    """A tensor that an optimizer steps, its parameter group there, and a view of part of it."""

    optimizer: Optimizer
    group: Mapping[str, Any]
    parameter: Tensor
    view: View | None = None


def flatten(slots: Slots, stepped: Stepped) -> tuple[dict[str, Tensor], Forms]:
    """Returns the tensors, which are not copied, and the forms.

    Raises:
        UsageError: ``CONFIG_INVALID`` for a value that only a pickle could hold.
    """
    tensors: dict[str, Tensor] = {}
    forms: Forms = {}

    def add(key: str, value: object) -> None:
        if isinstance(value, Tensor | int | float):
            dtype = next((x for kind, x in _NUMBERS.items() if isinstance(value, kind)), None)
            tensors[key] = torch.tensor(value, dtype=dtype, device="cpu") if dtype else value  # type: ignore[assignment]
            if form := _form_of(tensors[key], stepped, key, is_number=dtype is not None):
                forms[key] = form
        elif value is None or isinstance(value, str):
            forms[key] = {"value": value}
        elif isinstance(value, list | tuple):
            forms[key] = {"list" if isinstance(value, list) else "tuple": len(value)}
            for index, item in enumerate(value):
                add(f"{key}:{index}", item)
        elif isinstance(value, dict) and all(isinstance(x, str | int) for x in value):
            add(key, list(value.values()))
            forms[key] = {"dict": list(value)}
        else:
            raise invalid(
                f"the optimizer keeps a {type(value).__name__} as {key}, which only a pickle could "
                "hold; pass an inner_state of your own"
            )

    for key, value in slots.items():
        add(key, value)
    return tensors, forms


def unflatten(
    tensors: Mapping[str, Tensor], forms: Forms, stepped: Stepped, *, may_keep: bool = False
) -> tuple[Slots, list[tuple[Tensor, Tensor]]]:
    """Reverses `flatten`, and changes nothing yet.

    Tensors that the optimizer already has are used again, since CUDA graphs may refer to them.

    Args:
        tensors: of a DTensor, this rank's shard.
        forms: empty for state that was saved without them.
        stepped: the parameter.
        may_keep: whether ``tensors`` may become the state themselves.

    Returns:
        The slots, and each of their tensors with the values that are still to be written into it.
    """
    optimizer, _, parameter, _ = stepped
    live, live_forms = flatten(optimizer.state.get(parameter, {}), stepped)
    writes = []

    def build(key: str) -> object:
        form = forms.get(key) or (live_forms.get(key, {}) if key in tensors else {})
        match form:
            case {"value": value}:
                return value
            case {"list": length}:
                return [build(f"{key}:{index}") for index in range(length)]
            case {"tuple": length}:
                return tuple(build(f"{key}:{index}") for index in range(length))
            case {"dict": names}:
                return {name: build(f"{key}:{index}") for index, name in enumerate(names)}
        values = tensors[key]
        target = live.get(key)
        if form.get("number", seems_number(values, parameter)):
            return values.item()
        if target is None or kind_of(target) != kind_of(values):
            target = _blank(values, parameter, form, _device_for(key, form, stepped))
            # torchao's low-bit optimizers keep a tensor subclass, which only they can create.
            if hasattr(optimizer, "_new_buffer") and values.ndim:
                target = optimizer._new_buffer(parameter, key == "exp_avg")
            is_keepable = may_keep and type(target) is Tensor and target.device == values.device
            if is_keepable and target.stride() == values.stride():
                return values
        writes.append((target, values))
        return target

    keys = [key for key in {**tensors, **forms} if key.rpartition(":")[0] not in forms]
    return {key: build(key) for key in keys}, writes


def unflatten_views(
    states: Sequence[tuple[Stepped, Mapping[str, Tensor]]], forms: Forms
) -> tuple[Slots, list[tuple[Tensor, Tensor]]]:
    """Like `unflatten`, for the states of the views of one tensor. What no view has becomes 0."""
    stepped = states[0][0]
    whole = dict[str, Tensor]()
    uncut = {"step"}
    for (*_, view), own in states:
        whole |= own
        uncut |= {key for key, x in own.items() if view is None or x.shape != view.shape}
    cut_keys = whole.keys() - uncut
    for key in cut_keys:
        zero = whole[key].new_zeros(())
        whole[key] = zero.expand(local_tensor(stepped.parameter).shape)
    built, writes = unflatten(whole, forms, stepped)
    targets, _ = flatten(built, stepped)
    for (*_, view), own in states:
        assert view is not None
        writes += [(view.cut(targets[key]), own[key]) for key in cut_keys & own.keys()]
    return built, writes


def kind_of(tensor: Tensor) -> tuple[tuple[int, ...], torch.dtype]:
    """Returns the shape of a tensor, or of this rank's shard of it, and its dtype."""
    return tuple(local_tensor(tensor).shape), tensor.dtype


def seems_number(values: Tensor, parameter: Tensor) -> bool:
    """Whether a saved value without a form returns as a Python number."""
    return not values.ndim and values.dtype in _NUMBERS.values() and values.dtype != parameter.dtype


def _device_for(key: str, form: Mapping[str, Any], stepped: Stepped) -> torch.device:
    _, group, parameter, _ = stepped
    match form:
        case {"device": "parameter"}:
            return parameter.device
        case {"device": number}:
            return DeviceOrder([parameter]).device_of(number)
    # These options may change at a restart, and then move PyTorch's own scalars.
    steps_on_device = group.get("fused") or group.get("capturable")
    is_on_host = not steps_on_device and (key == "step" or "host" in form)
    return torch.device("cpu") if is_on_host else parameter.device


def _form_of(value: Tensor, stepped: Stepped, key: str, *, is_number: bool) -> dict[str, Any]:
    parameter = stepped.parameter
    form: dict[str, Any] = {}
    if is_number != seems_number(value, parameter):
        form["number"] = is_number
    if value.is_cpu and not parameter.is_cpu and not is_number and key != "step":
        form["host"] = True
    if not is_number and (device := value.device) != _device_for(key, form, stepped):
        is_beside = device == parameter.device
        form["device"] = "parameter" if is_beside else DeviceOrder([parameter]).number_of(device)
    ours, theirs = (getattr(x, "placements", None) for x in (value, parameter))
    if theirs is not None and ours is None and value.ndim:
        form["plain"] = True
    elif ours is not None and (ours, value.shape) != (theirs, parameter.shape):
        form |= {"shape": list(value.shape), "shards": [getattr(x, "dim", None) for x in ours]}
    return form


def _blank(values: Tensor, parameter: Any, form: Mapping[str, Any], device: torch.device) -> Tensor:  # noqa: ANN401 - any tensor
    """Returns uninitialized state. It runs no collective."""
    local = local_tensor(parameter)
    is_like_parameter = values.shape == local.shape
    if is_like_parameter and type(local) is Tensor:  # Fused steps need the parameter's strides.
        blank = torch.empty_like(local, dtype=values.dtype, device=device)
    else:
        blank = torch.empty_like(values, device=device)
    is_plain = "plain" in form or not (values.ndim or "shards" in form)
    if is_plain or not hasattr(parameter, "placements"):
        return blank
    from torch.distributed import tensor as dt  # noqa: PLC0415 - slow, and rarely needed

    mesh = parameter.device_mesh
    placements = parameter.placements
    whole = parameter
    if "shards" in form or not is_like_parameter:
        dims = form.get("shards", [None] * mesh.ndim)
        placements = [dt.Replicate() if dim is None else dt.Shard(dim) for dim in dims]
        whole = torch.empty(form.get("shape", values.shape), device="meta")
    spread = dt.DTensor.from_local(
        blank, mesh, placements, shape=whole.shape, stride=whole.stride()
    )
    return spread.to(device)  # from_local moves offloaded state to the mesh's device.
